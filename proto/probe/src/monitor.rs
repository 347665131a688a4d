//! Probes every port of the other daemons for as long as this daemon runs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use proto_cluster::level::FeatureLevel;
use proto_cluster::network::{Endpoint, FailingProbe, LinkFault};
use proto_tls::tls::Tls;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::Prober;
use crate::loss::Losses;
use crate::path::Path;
use crate::reporter::Reporter;

/// The time between two reports, and between two probes of a working port.
const INTERVAL: Duration = Duration::from_secs(2);
/// A round probes at most this many working ports, so they take turns in a large cluster.
const PORTS_PER_ROUND: usize = 16;
/// The pause after a failed probe.
const RETRY: Duration = Duration::from_secs(1);
/// Changes within this time share a report.
const GATHER: Duration = Duration::from_millis(50);
/// One in this many probes looks up the host name again, and so does a probe after a failed
/// connection.
const RESOLVE_EVERY: u64 = 32;

#[derive(Clone, Copy)]
struct Failure {
    fault: LinkFault,
    first: Instant,
    last: Instant,
}

/// The task that probes one port.
struct Watcher {
    due: Arc<Notify>,
    failure: watch::Receiver<Option<Failure>>,
    task: JoinHandle<()>,
}

impl Watcher {
    fn start(to: Endpoint, changed: Arc<Notify>) -> Self {
        let due = Arc::new(Notify::new());
        let (sender, failure) = watch::channel(None);
        let task = tokio::spawn(watch_port(to, due.clone(), sender, changed));
        Self { due, failure, task }
    }

    fn failing(&self, to: &Endpoint) -> Option<FailingProbe> {
        let failure = (*self.failure.borrow())?;
        Some(FailingProbe {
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

impl Prober {
    /// Probes and reports until the future is dropped.
    pub fn monitor(self, tls: Tls) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let changed = Arc::new(Notify::new());
            let mut reporter = Reporter::new(self.own.clone(), tls);
            let mut watchers = BTreeMap::<Endpoint, Watcher>::new();
            for round in 0_usize.. {
                // An older daemon would log each probe and each report as an error.
                if let Some(view) = (self.view)()
                    && view.feature_level >= FeatureLevel::LINK_HEALTH
                {
                    let mut old = std::mem::take(&mut watchers);
                    for to in Endpoint::probed_by(&view, &self.own) {
                        let start = || Watcher::start(to.clone(), changed.clone());
                        let watcher = old.remove(&to).unwrap_or_else(start);
                        watchers.insert(to, watcher);
                    }
                    let turns = watchers.len().div_ceil(PORTS_PER_ROUND).max(1);
                    for watcher in watchers.values().skip(round % turns).step_by(turns) {
                        watcher.due.notify_one();
                    }
                    let failing = || {
                        watchers
                            .iter()
                            .filter_map(|(to, it)| it.failing(to))
                            .collect()
                    };
                    reporter.report(&view, round, failing).await;
                }
                if timeout(INTERVAL, changed.notified()).await.is_ok() {
                    sleep(GATHER).await;
                }
            }
        })
    }
}

async fn watch_port(
    to: Endpoint,
    due: Arc<Notify>,
    failure: watch::Sender<Option<Failure>>,
    changed: Arc<Notify>,
) {
    let mut resolved = None;
    let mut losses = Losses::default();
    for count in 0_u64.. {
        let before = *failure.borrow();
        let known = before.map(|failure| failure.fault);
        let began = Instant::now();
        if count.is_multiple_of(RESOLVE_EVERY) {
            resolved = None;
        }
        let fault = match Path::open(&to.addr, resolved.take()).await {
            Ok(mut path) => {
                resolved = Some(path.peer);
                match path.check_size(known).await {
                    Ok(_) => {
                        losses.record(path.lost_packets());
                        losses.is_lossy().then_some(LinkFault::Lossy)
                    }
                    Err(fault) => Some(fault),
                }
            }
            Err(fault) => Some(fault),
        };
        // A lack of sockets on this host says nothing about the link.
        if fault != Some(LinkFault::Other) {
            // The probes of a lossy link have succeeded, so they begin no series of failures.
            let before = before.filter(|failure| failure.fault != LinkFault::Lossy);
            failure.send_replace(fault.map(|fault| Failure {
                fault,
                first: before.map_or(began, |failure| failure.first),
                last: Instant::now(),
            }));
            if fault != known {
                tracing::debug!(to = %to.daemon, addr = %to.addr, ?fault, "probe result changed");
                changed.notify_one();
            }
        }
        if fault.is_some() {
            sleep(RETRY.saturating_sub(began.elapsed())).await;
        } else {
            due.notified().await;
        }
    }
}
