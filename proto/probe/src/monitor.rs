//! Probes every port of the other daemons for as long as this daemon runs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use proto_cluster::cluster::{ClusterView, Principal};
use proto_cluster::level::FeatureLevel;
use proto_cluster::network::{Endpoint, FailingProbe, LinkFault};
use proto_placement::hosts::Hosts;
use proto_tls::tls::Tls;
use tokio::sync::{Notify, watch};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};

use crate::Prober;
use crate::loss::{Losses, is_excessive};
use crate::pace::{Pace, Speed};
use crate::path::{Path, burst};
use crate::reporter::Reporter;
use crate::traffic::{Sample, Traffic};

/// The time between two reports, and between two probes of a working port.
const INTERVAL: Duration = Duration::from_secs(2);
/// A round probes at most this many working ports, so they take turns in a large cluster.
const PORTS_PER_ROUND: usize = 16;
/// The pause after a failed probe, and the shortest time between two samples of the traffic.
const RETRY: Duration = Duration::from_secs(1);
/// Changes within this time share a report.
const GATHER: Duration = Duration::from_millis(50);
/// A report waits this long for the list of the volumes in use.
const IN_USE_TIMEOUT: Duration = Duration::from_millis(200);
/// One in this many probes looks up the host name again, and so does a probe after a failed
/// connection.
const RESOLVE_EVERY: u64 = 32;

/// The traffic to each host between the last two samples.
type TrafficByHost = BTreeMap<IpAddr, Traffic>;

#[derive(Clone, Copy)]
struct Failure {
    fault: LinkFault,
    first: Instant,
    last: Instant,
}

/// What is wrong with one port. A single failed probe proves nothing, so it hides no impairment.
#[derive(Clone, Copy, Default)]
struct Faults {
    failure: Option<Failure>,
    /// [`LinkFault::Slow`] or [`LinkFault::Lossy`].
    impairment: Option<LinkFault>,
}

/// The task that probes one port.
struct Watcher {
    due: Arc<Notify>,
    faults: watch::Receiver<Faults>,
    task: JoinHandle<()>,
}

impl Watcher {
    /// With `traffic`, it also measures the link to the port's host.
    fn start(
        to: Endpoint,
        traffic: Option<watch::Receiver<TrafficByHost>>,
        changed: Arc<Notify>,
    ) -> Self {
        let due = Arc::new(Notify::new());
        let (sender, faults) = watch::channel(Faults::default());
        let quality = Quality {
            traffic,
            ..Quality::default()
        };
        let task = tokio::spawn(watch_port(to, quality, due.clone(), sender, changed));
        Self { due, faults, task }
    }

    fn failing(&self, to: &Endpoint) -> impl Iterator<Item = FailingProbe> {
        let faults = *self.faults.borrow();
        let impairment = faults.impairment.map(|fault| Failure {
            fault,
            first: Instant::now(),
            last: Instant::now(),
        });
        let all = faults.failure.into_iter().chain(impairment);
        all.map(|failure| FailingProbe {
            to: to.daemon.clone(),
            port: to.port,
            fault: failure.fault,
            first_age_ms: failure.first.elapsed().as_millis() as u64,
            last_age_ms: failure.last.elapsed().as_millis() as u64,
        })
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Samples this host's data connections.
#[derive(Default)]
struct Meter {
    last: Option<(Instant, Sample)>,
    traffic: watch::Sender<TrafficByHost>,
}

impl Meter {
    async fn sample(&mut self, view: &ClusterView) {
        let is_recent = |(at, _): &(Instant, Sample)| at.elapsed() < RETRY;
        if self.traffic.is_closed() || self.last.as_ref().is_some_and(is_recent) {
            return;
        }
        let addresses = view.members.iter().map(|it| &it.data_addr);
        let ports: BTreeSet<u16> = addresses
            .filter_map(|addr| addr.rsplit_once(':')?.1.parse().ok())
            .collect();
        let read = spawn_blocking(move || Sample::read(&ports).map(|it| (Instant::now(), it)));
        // Without the kernel's counters, the bursts still measure the links.
        let Ok(Ok((now, sample))) = read.await else {
            return;
        };
        if let Some((at, earlier)) = &self.last {
            self.traffic.send_replace(sample.since(earlier, now - *at));
        }
        self.last = Some((now, sample));
    }
}

/// The ports at which `own` measures its host's links. Each host's first daemon stands for it, with
/// its data port if it has one.
fn measured_ports(view: &ClusterView, own: &Principal) -> Vec<Endpoint> {
    let hosts = Hosts::of(view);
    let ends = hosts.list.iter().filter(|host| host.moves_data());
    let mut ends: Vec<&Endpoint> = ends.map(|host| &host.daemons[0]).collect();
    ends.retain(|end| !end.is_loopback());
    if ends.iter().all(|end| end.daemon != *own) {
        return Vec::new();
    }
    let probed = Endpoint::probed_by(view, own);
    let last_port = |end: &Endpoint| probed.iter().rfind(|it| it.daemon == end.daemon).cloned();
    ends.into_iter().filter_map(last_port).collect()
}

impl Prober {
    /// Probes and reports until the future is dropped.
    pub fn monitor(self, tls: Tls) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let changed = Arc::new(Notify::new());
            let mut reporter = Reporter::new(self.own.clone(), tls);
            let mut meter = Meter::default();
            let mut watchers = BTreeMap::<(Endpoint, bool), Watcher>::new();
            for round in 0..=usize::MAX {
                // An older daemon would log each probe and each report as an error.
                if let Some(view) = (self.view)()
                    && view.feature_level >= FeatureLevel::LINK_HEALTH
                {
                    let measured = measured_ports(&view, &self.own);
                    let mut old = std::mem::take(&mut watchers);
                    for to in Endpoint::probed_by(&view, &self.own) {
                        let is_measured = measured.contains(&to);
                        let key = (to, is_measured);
                        let watcher = old.remove(&key).unwrap_or_else(|| {
                            let traffic = is_measured.then(|| meter.traffic.subscribe());
                            Watcher::start(key.0.clone(), traffic, changed.clone())
                        });
                        watchers.insert(key, watcher);
                    }
                    meter.sample(&view).await;
                    let turns = watchers.len().div_ceil(PORTS_PER_ROUND).max(1);
                    for watcher in watchers.values().skip(round % turns).step_by(turns) {
                        watcher.due.notify_one();
                    }
                    let mut in_use = None;
                    if let Some(list) = &self.in_use {
                        in_use = timeout(IN_USE_TIMEOUT, list()).await.ok();
                    }
                    let failing = || {
                        watchers
                            .iter()
                            .flat_map(|((to, _), it)| it.failing(to))
                            .collect()
                    };
                    let logins = self.logins.as_ref().map(|list| list(&view));
                    reporter.report(&view, round, failing, in_use, logins).await;
                }
                if timeout(INTERVAL, changed.notified()).await.is_ok() {
                    sleep(GATHER).await;
                }
            }
        })
    }
}

/// How well a working link carries data.
#[derive(Default)]
struct Quality {
    /// `None` if only the probes' own losses count at this port.
    traffic: Option<watch::Receiver<TrafficByHost>>,
    losses: Losses,
    speed: Speed,
}

impl Quality {
    /// Takes in a probe that has succeeded, and sends a burst if one is due.
    async fn update(&mut self, path: Path) {
        let mut has_lost = path.lost_packets() > 0;
        if let Some(by_host) = &mut self.traffic {
            let mut traffic = Traffic::default();
            if by_host.has_changed().unwrap_or_default()
                && let Some(new) = by_host.borrow_and_update().get(&path.peer.ip())
            {
                traffic = *new;
            }
            let mut pace = self.speed.observe(path.round_trip_us(), &traffic);
            let tests_losses = self.losses.is_in_doubt() && !self.speed.is_slow();
            if (pace.is_none() || tests_losses)
                && let Some(burst) = burst(path.peer).await
            {
                pace = pace.or(Some(burst.pace));
                traffic.sent_packets += burst.sent_packets;
                traffic.lost_packets += burst.lost_packets;
            }
            self.speed.record(pace.unwrap_or(Pace::Unknown));
            has_lost |= is_excessive(traffic.lost_packets, traffic.sent_packets);
        }
        self.losses.record(has_lost);
    }

    /// Each of the two faults can cause the other, so `known` stays for as long as either holds.
    fn impairment(&self, known: Option<LinkFault>) -> Option<LinkFault> {
        let slow = self.speed.is_slow().then_some(LinkFault::Slow);
        let lossy = self.losses.is_lossy().then_some(LinkFault::Lossy);
        slow.or(lossy).map(|found| known.unwrap_or(found))
    }
}

async fn watch_port(
    to: Endpoint,
    mut quality: Quality,
    due: Arc<Notify>,
    faults: watch::Sender<Faults>,
    changed: Arc<Notify>,
) {
    let mut resolved = None;
    for count in 0..=u64::MAX {
        let before = *faults.borrow();
        let known = before.failure.map(|failure| failure.fault);
        let began = Instant::now();
        if count.is_multiple_of(RESOLVE_EVERY) {
            resolved = None;
        }
        let probed = async {
            let mut path = Path::open(&to.addr, resolved.take()).await?;
            resolved = Some(path.peer);
            path.check_size(known).await.map(|_| path)
        };
        let probed = probed.await;
        let fault = probed.as_ref().err().copied();
        // A lack of sockets on this host says nothing about the link.
        if fault != Some(LinkFault::Other) {
            let failure = fault.map(|fault| Failure {
                fault,
                first: before.failure.map_or(began, |failure| failure.first),
                last: Instant::now(),
            });
            faults.send_modify(|it| it.failure = failure);
            if fault != known {
                tracing::debug!(to = %to.daemon, addr = %to.addr, ?fault, "probe result changed");
                changed.notify_one();
            }
        }
        if let Ok(path) = probed {
            quality.update(path).await;
        }
        let impairment = quality.impairment(before.impairment);
        if impairment != before.impairment {
            tracing::debug!(to = %to.daemon, addr = %to.addr, ?impairment, "link quality changed");
            faults.send_modify(|it| it.impairment = impairment);
            changed.notify_one();
        }
        if fault.or(impairment).is_some() {
            sleep(RETRY.saturating_sub(began.elapsed())).await;
        } else {
            due.notified().await;
        }
    }
}
