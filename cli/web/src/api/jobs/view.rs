//! Jobs as the API shows them.

use client::admin::{JobId, ListedJob};
use proto::cluster::{self, ClusterStatus};
use serde::Serialize;
use utoipa::ToSchema;

use crate::admin::SchedulerEstimator;
use crate::api::advice;

/// `waiting`: something is in the way, and `summary` says what. `done`: no work is left. Only a job on a repository
/// can be `failed` or `cancelled`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
enum JobState {
    Running,
    Waiting,
    Done,
    Failed,
    Cancelled,
}

/// Long-running work.
#[derive(Serialize, ToSchema)]
pub(in crate::api) struct Job {
    /// Such as `drain:node-4` or `flatten:db`.
    id: String,
    /// `drain`, `rebalance`, `move`, `replicas`, `flatten`, `import` or `enable-tls`; on a repository `backup`, `restore`,
    /// `follow`, `verify`, `verify-repository`, `delete` or `prune`.
    kind: &'static str,
    title: String,
    volume: Option<String>,
    state: JobState,
    /// The completed part from 0 to 1, if it is known.
    progress: Option<f64>,
    /// The estimated time left.
    eta_ms: Option<u64>,
    /// The progress in words.
    summary: String,
    cancellable: bool,
}

impl Job {
    /// See [`ListedJob::of`].
    pub(super) fn of(status: &ClusterStatus, id: &JobId) -> Option<Self> {
        let job = ListedJob::of(status, id, &SchedulerEstimator)?;
        let summary = job.summary_in(advice::words);
        let ListedJob {
            id,
            kind,
            title,
            volume,
            state,
            progress,
            eta_ms,
            summary: _,
            step: _,
            cancellable,
            started_unix_ms: _,
            record: _,
        } = job;
        let state = match state {
            cluster::JobState::Running => JobState::Running,
            cluster::JobState::Waiting => JobState::Waiting,
            cluster::JobState::Done => JobState::Done,
            cluster::JobState::Failed => JobState::Failed,
            cluster::JobState::Cancelled => JobState::Cancelled,
        };
        let (id, title) = (id.to_string(), format!("the {title}"));
        Some(Self { id, kind, title, volume, state, progress, eta_ms, summary, cancellable })
    }
}
