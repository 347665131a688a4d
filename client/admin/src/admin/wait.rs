//! Waits until the daemons concerned have applied a change that raft has committed.
//!
//! The operations wait by themselves, unless their documentation names the [`Change`] to wait for.
//! Each condition is beside the operation that causes it.

use std::time::Duration;

use proto_base::id::{NodeId, VolumeId};
use proto_cluster::cluster::{ClusterStatus, VolumeInfo};
use tokio::time::Instant;

use super::{Admin, Estimator, Event, Jobs, Operation, Result, Step};

/// Interval between status requests while waiting.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A committed change, and what it means that it is applied.
#[derive(Clone, Copy)]
pub enum Change<'a> {
    /// The nodes have created the volume's replicas, except perhaps the nodes that are down.
    Created(VolumeId),
    /// The running nodes have deleted the volume's replicas, which frees their space. A volume that
    /// stays for its clones keeps them.
    Deleted(VolumeId),
    /// The volume's owner serves it to initiators, unless the volume is locked or withheld. That is
    /// `gateway`, or the gateway that has replaced it meanwhile, as a partner does by taking over.
    Exported { volume: &'a str, gateway: &'a str },
    /// The volume's floating address accepts connections, or its owner reports no problem with it.
    FloatingAddress { volume: &'a str },
    /// No gateway has the volume open, except for maintenance.
    Unexported(&'a VolumeInfo),
    /// The volume's owner has received the options of this revision.
    Options { volume: &'a str, revision: u64 },
    /// The volume's owner serves its present size.
    Resized { volume: &'a str },
    /// The volume's gateways enforce the access list of this revision.
    AccessList { volume: &'a str, revision: u64 },
    /// The jobs are complete. This wait has no time limit, and abandoning it does not stop them.
    Jobs(&'a Jobs, &'a dyn Estimator),
    /// Every mirror has the number of replicas that the volume asks for. This wait has no time
    /// limit either.
    ReplicaCount(&'a VolumeInfo, &'a dyn Estimator),
    /// The clone no longer has an origin. This wait has no time limit either.
    Flattened(&'a VolumeInfo),
    /// Another member has taken over the member's vote.
    MemberRemoved(NodeId),
    /// The node has reported the pool.
    PoolAdded { node: NodeId, pool: &'a str },
}

impl Admin {
    /// Waits until the daemons concerned have applied `change`, and returns the last status that it
    /// saw.
    pub fn wait_applied<'a>(&'a self, change: Change<'a>) -> Operation<'a, ClusterStatus> {
        let is_partial = matches!(
            change,
            Change::Created(_) | Change::Deleted(_) | Change::Exported { .. }
        );
        let waiting = self.applied(change);
        if !is_partial {
            return waiting;
        }
        Box::pin(async move {
            waiting.await?;
            self.status().await
        })
    }

    /// Like [`Self::wait_applied`], but the result may be a [`Self::volume_status`].
    pub(super) fn applied<'a>(&'a self, change: Change<'a>) -> Operation<'a, ClusterStatus> {
        match change {
            Change::Created(volume) => Box::pin(self.wait_created(volume)),
            Change::Deleted(volume) => Box::pin(self.wait_freed(volume)),
            Change::Exported { volume, gateway } => Box::pin(self.wait_served(volume, gateway)),
            Change::FloatingAddress { volume } => Box::pin(self.wait_floating(volume)),
            Change::Unexported(volume) => Box::pin(self.wait_closed(volume)),
            Change::Options { volume, revision } => Box::pin(self.wait_options(volume, revision)),
            Change::Resized { volume } => Box::pin(self.wait_size_served(volume)),
            Change::AccessList { volume, revision } => Box::pin(async move {
                self.enforced_sessions(volume, revision).await?;
                self.status().await
            }),
            Change::Jobs(jobs, estimator) => Box::pin(self.wait_jobs(jobs, estimator)),
            Change::ReplicaCount(volume, estimator) => {
                Box::pin(self.wait_replica_count(volume, estimator))
            }
            Change::Flattened(clone) => Box::pin(self.wait_flattened(clone)),
            Change::MemberRemoved(member) => Box::pin(self.wait_removed(member)),
            Change::PoolAdded { node, pool } => Box::pin(self.wait_pool(node, pool)),
        }
    }

    pub(super) fn poller(&self) -> Poller<'_> {
        self.volume_poller("")
    }

    /// Polls [`Self::volume_status`].
    pub(super) fn volume_poller(&self, name_or_id: impl std::fmt::Display) -> Poller<'_> {
        let progress = Progress::new(self);
        let only_volume = name_or_id.to_string();
        Poller {
            progress,
            only_volume,
            interval: POLL_INTERVAL,
            began: Instant::now(),
            waited: None,
        }
    }
}

/// Reports an operation's steps, and their end when it is dropped.
pub(super) struct Progress<'a> {
    admin: &'a Admin,
    has_reported: bool,
}

impl<'a> Progress<'a> {
    pub(super) fn new(admin: &'a Admin) -> Self {
        Self {
            admin,
            has_reported: false,
        }
    }

    pub(super) fn report(&mut self, subject: String, step: Step) {
        self.has_reported = true;
        self.admin.emit(Event::Progress { subject, step });
    }

    pub(super) fn report_volume(&mut self, name: &str, step: Step) {
        self.report(format!("volume {name}"), step);
    }

    pub(super) fn end(&mut self) {
        if std::mem::take(&mut self.has_reported) {
            self.admin.emit(Event::ProgressEnded);
        }
    }
}

impl Drop for Progress<'_> {
    fn drop(&mut self) {
        self.end();
    }
}

/// Reads the status again and again. Liveness and the owners' reports are not in raft, so they
/// cannot be watched.
pub(super) struct Poller<'a> {
    pub(super) progress: Progress<'a>,
    /// Empty for the whole status.
    only_volume: String,
    interval: Duration,
    began: Instant,
    waited: Option<Duration>,
}

impl Poller<'_> {
    pub(super) fn every(self, interval: Duration) -> Self {
        Self { interval, ..self }
    }

    /// The first call asks at once, and each later call after the interval.
    pub(super) async fn status(&mut self) -> Result<ClusterStatus> {
        if self.waited.is_some() {
            tokio::time::sleep(self.interval).await;
        }
        self.waited = Some(self.began.elapsed());
        let status = self.progress.admin.volume_status(&self.only_volume).await;
        // The read has changed nothing, but the request whose outcome is awaited may have.
        status.map_err(|error| match error.kind {
            super::ErrorKind::Unavailable => error.and(super::error::IN_DOUBT),
            _ => error,
        })
    }

    /// The time from the start of the wait to the latest request. The latest status is at least
    /// that much newer than the start.
    pub(super) fn waited(&self) -> Duration {
        self.waited.unwrap_or_default()
    }
}
