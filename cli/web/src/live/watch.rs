//! Polls the cluster. Each kind of request has a task of its own, so that a lost quorum delays no
//! sample.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use client_control::control::{ControlClient, ControlConfig};
use client_control::stats::Sampler;
use proto_cluster::cluster::{ClusterStatus, ClusterView, EventQuery};

use super::Snapshot;
use super::observed::Observed;
use crate::config::Cluster;
use crate::failure::{ErrorKind, Failure, Outcome};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A cluster with more volumes than this is polled half as often, because its answers are large.
const MANY_VOLUMES: usize = 100;
const EVENT_INTERVAL: Duration = Duration::from_secs(1);
const MAX_EVENTS: u64 = 200;
const SAMPLE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Long enough for an election, as in `status`.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(4);
/// Without a quorum, this many members are asked for their own state, after one more short wait for
/// a leader.
const STALE_SOURCES: usize = 3;
const LAST_QUORUM_TIMEOUT: Duration = Duration::from_millis(300);

/// A cluster under observation. Its tasks run until the process ends.
pub(crate) struct Watch {
    cluster: Cluster,
    sampler: Sampler,
    observed: Mutex<Observed>,
    is_paused: tokio::sync::watch::Sender<bool>,
    is_sparing: AtomicBool,
}

impl Watch {
    /// Rates cover at least a second, less the jitter of the polls.
    pub const ONE_SECOND: Duration = Duration::from_millis(900);

    /// Loads the cluster file. Rates will be measured over at least `min_window`.
    pub fn new(config: Option<&Path>, min_window: Duration) -> Outcome<Arc<Self>> {
        let cluster = Cluster::with_patience(config, QUORUM_TIMEOUT)?;
        let observed = Observed {
            name: cluster.config.name.clone(),
            min_window,
            ..Observed::default()
        };
        let sampler = Sampler::new(cluster.control.tls().clone());
        Ok(Arc::new(Self {
            cluster,
            sampler,
            observed: Mutex::new(observed),
            is_paused: Default::default(),
            is_sparing: false.into(),
        }))
    }

    /// Fetches the first status, and fails if no member answers.
    pub async fn connect(&self) -> Outcome<ClusterStatus> {
        let status = self.cluster.status(true).await?;
        self.observed()
            .record_status(Instant::now(), Ok(status.clone()));
        Ok(status)
    }

    pub fn follow_status(self: &Arc<Self>) {
        self.repeat(
            POLL_INTERVAL,
            |watch| async move { watch.poll_status().await },
        );
    }

    pub fn follow_samples(self: &Arc<Self>) {
        self.repeat(POLL_INTERVAL, |watch| async move {
            watch.sample_members().await
        });
        self.repeat(POLL_INTERVAL, |watch| async move {
            watch.sample_gateways().await
        });
    }

    pub fn follow_events(self: &Arc<Self>) {
        self.repeat(
            EVENT_INTERVAL,
            |watch| async move { watch.poll_events().await },
        );
    }

    /// Stops or resumes the periodic polls.
    pub fn set_paused(&self, is_paused: bool) {
        self.is_paused.send_replace(is_paused);
    }

    pub fn is_paused(&self) -> bool {
        *self.is_paused.borrow()
    }

    /// Polls everything once. It does not wait for a quorum that is slower than the samples may be.
    pub async fn refresh(self: &Arc<Self>) {
        // The task outlives the wait, so that it records the loss of the quorum.
        let watch = self.clone();
        let from_leader =
            tokio::spawn(async move { tokio::join!(watch.poll_status(), watch.poll_events()) });
        let _ = tokio::join!(
            tokio::time::timeout(SAMPLE_TIMEOUT, from_leader),
            self.sample()
        );
    }

    pub fn poll_sparingly(&self) {
        self.is_sparing.store(true, Ordering::Relaxed);
    }

    /// Whether the polls should pause while no client reads the figures.
    pub fn is_sparing(&self) -> bool {
        self.is_sparing.load(Ordering::Relaxed) || self.has_many_volumes()
    }

    fn has_many_volumes(&self) -> bool {
        self.observed()
            .status
            .as_ref()
            .is_some_and(|(status, _)| status.view.volumes.len() > MANY_VOLUMES)
    }

    /// Samples every daemon once.
    pub async fn sample(&self) {
        tokio::join!(self.sample_members(), self.sample_gateways());
    }

    /// Takes the first samples, and fails if the daemons refuse to give this host any.
    pub async fn check_access(&self) -> Outcome {
        self.sample().await;
        match self.observed().denial() {
            Some(why) => Err(
                Failure::new(format!("access to the statistics is denied: {why}"))
                    .of_kind(ErrorKind::Denied)
                    .next(super::IF_DENIED),
            ),
            None => Ok(()),
        }
    }

    pub fn snapshot(&self) -> Snapshot {
        let unix_ms = SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_millis() as u64;
        self.observed().snapshot(Instant::now(), unix_ms)
    }

    fn observed(&self) -> MutexGuard<'_, Observed> {
        self.observed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn repeat<F>(
        self: &Arc<Self>,
        interval: Duration,
        poll: impl Fn(Arc<Self>) -> F + Send + 'static,
    ) where
        F: Future<Output = ()> + Send,
    {
        let watch = self.clone();
        tokio::spawn(async move {
            loop {
                drop(
                    watch
                        .is_paused
                        .subscribe()
                        .wait_for(|is_paused| !is_paused)
                        .await,
                );
                let pause = tokio::time::sleep(if watch.has_many_volumes() {
                    2 * interval
                } else {
                    interval
                });
                poll(watch.clone()).await;
                pause.await;
            }
        });
    }

    /// The part of the last view that names the daemons.
    fn daemons(&self) -> ClusterView {
        let observed = self.observed();
        let Some((ClusterStatus { view, .. }, _)) = &observed.status else {
            return ClusterView::default();
        };
        ClusterView {
            id: view.id,
            members: view.members.clone(),
            gateways: view.gateways.clone(),
            ..Default::default()
        }
    }

    async fn poll_status(&self) {
        let answer = self.fetch_status().await;
        self.observed().record_status(Instant::now(), answer);
    }

    async fn poll_events(&self) {
        // The findings explain a failure, and the known events stay.
        if let Ok(page) = self
            .cluster
            .control
            .events(EventQuery {
                after: 0,
                limit: MAX_EVENTS,
            })
            .await
        {
            self.observed().events = page.events;
        }
    }

    async fn sample_members(&self) {
        let answers = self
            .sampler
            .try_members(&self.daemons(), SAMPLE_TIMEOUT)
            .await;
        self.observed().record_members(Instant::now(), answers);
    }

    async fn sample_gateways(&self) {
        let answers = self
            .sampler
            .try_gateways(&self.daemons(), SAMPLE_TIMEOUT)
            .await;
        self.observed().record_gateways(Instant::now(), answers);
    }

    /// Without a quorum, asks members that are known to answer. Each dead host would cost a
    /// timeout.
    async fn fetch_status(&self) -> Outcome<ClusterStatus> {
        let failure = match self.cluster.status(false).await {
            Ok(status) => return Ok(status),
            Err(failure) => failure,
        };
        let Cluster {
            path,
            config,
            control,
        } = &self.cluster;
        let answers = |id| {
            self.observed()
                .members
                .get(&id)
                .is_some_and(|daemon| daemon.answer().is_some())
        };
        let members = self
            .daemons()
            .members
            .into_iter()
            .filter(|member| answers(member.id));
        let addrs: Vec<String> = members
            .map(|member| member.control_addr)
            .take(STALE_SOURCES)
            .collect();
        let defaults = ControlConfig::new(if addrs.is_empty() {
            control.members()
        } else {
            addrs
        });
        let control = ControlClient::new(ControlConfig {
            deadline: LAST_QUORUM_TIMEOUT,
            tls: control.tls().clone(),
            ..defaults
        });
        Cluster {
            path: path.clone(),
            config: config.clone(),
            control,
        }
        .status(true)
        .await
        .map_err(|_| failure)
    }
}
