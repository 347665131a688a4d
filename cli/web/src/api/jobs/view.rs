//! Derives jobs from the cluster's status. A job's id names its subject, so every server gives it the same id.

use std::fmt;

use client::admin::{Estimator, JobRequest, state};
use node::healing::progress::{self, Progress};
use node::healing::{Facts, jobs};
use proto::cluster::{self, ClusterStatus, ClusterView, Goal, VolumeInfo};
use serde::Serialize;
use utoipa::ToSchema;

use crate::admin::SchedulerEstimator;
use crate::status::backups;
use crate::status::healing::progress_words;

/// What a job works on. It is written `KIND:NAME`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::api) enum JobId {
    Drain {
        node: String,
        pool: Option<String>,
    },
    Rebalance,
    Move(String),
    Replicas(String),
    Flatten(String),
    /// A job on a backup repository, by its short id.
    Repository(String),
}

impl JobId {
    pub fn parse(text: &str) -> Option<Self> {
        Some(match text.split(':').collect::<Vec<_>>()[..] {
            ["drain", node] => Self::Drain { node: node.into(), pool: None },
            ["drain", node, pool] => Self::Drain { node: node.into(), pool: Some(pool.into()) },
            ["rebalance"] => Self::Rebalance,
            ["move", volume] => Self::Move(volume.into()),
            ["replicas", volume] => Self::Replicas(volume.into()),
            ["flatten", volume] => Self::Flatten(volume.into()),
            ["backup", id] => Self::Repository(id.into()),
            _ => return None,
        })
    }

    /// The jobs that the cluster has now.
    pub fn all(status: &ClusterStatus) -> Vec<Self> {
        let view = &status.view;
        let mut ids: Vec<Self> = view.healing.jobs.iter().filter_map(|job| Self::of_goal(view, &job.goal)).collect();
        for volume in view.volumes.iter().filter(|volume| !volume.is_deleted()) {
            if volume.snapshots.is_flattening() {
                ids.push(Self::Flatten(volume.name.clone()));
            }
            if volume
                .mirrors
                .iter()
                .any(|mirror| mirror.replicas.len() != volume.replicas as usize && !is_replacing(mirror))
                || volume.mirrors.iter().any(is_adding)
            {
                ids.push(Self::Replicas(volume.name.clone()));
            }
        }
        ids.extend(view.backups.active_jobs().map(|job| Self::Repository(cluster::short_id(job.id))));
        ids.sort();
        ids.dedup();
        ids
    }

    fn of_goal(view: &ClusterView, goal: &Goal) -> Option<Self> {
        Some(match goal {
            Goal::Drain { from, .. } => Self::Drain { node: state::name(view, from.node), pool: from.pool.clone() },
            Goal::Rebalance => Self::Rebalance,
            Goal::Move { .. } => Self::Move(jobs::subjects(view, goal).first()?.0.name.clone()),
        })
    }

    /// The request that cancels the job, if it can be cancelled.
    pub fn request(&self) -> Option<JobRequest> {
        match self.clone() {
            Self::Drain { node, pool: None } => Some(JobRequest::DrainNode { node }),
            Self::Drain { node, pool: Some(pool) } => Some(JobRequest::DrainPool { node, pool }),
            Self::Rebalance => Some(JobRequest::Rebalance),
            Self::Move(volume) => Some(JobRequest::MoveReplicas { volume, from: None, to: None, mirror: None }),
            Self::Replicas(_) | Self::Flatten(_) | Self::Repository(_) => None,
        }
    }

    pub fn volume(&self) -> Option<&str> {
        match self {
            Self::Move(volume) | Self::Replicas(volume) | Self::Flatten(volume) => Some(volume),
            Self::Drain { .. } | Self::Rebalance | Self::Repository(_) => None,
        }
    }

    fn kind(&self) -> &'static str {
        match self {
            Self::Drain { .. } => "drain",
            Self::Rebalance => "rebalance",
            Self::Move(_) => "move",
            Self::Replicas(_) => "replicas",
            Self::Flatten(_) => "flatten",
            Self::Repository(_) => "backup",
        }
    }

    fn title(&self) -> String {
        match self {
            Self::Drain { node, pool: None } => format!("the drain of {node}"),
            Self::Drain { node, pool: Some(pool) } => format!("the drain of {node}/{pool}"),
            Self::Rebalance => "the rebalance".to_owned(),
            Self::Move(volume) => format!("the move of volume {volume}"),
            Self::Replicas(volume) => format!("the change of the replica count of volume {volume}"),
            Self::Flatten(volume) => format!("the flattening of volume {volume}"),
            Self::Repository(id) => format!("job {id}"),
        }
    }
}

/// A mirror has one replica too many while a move replaces another.
fn is_replacing(mirror: &proto::cluster::MirrorInfo) -> bool {
    mirror.healing.change.is_some_and(|change| change.cause != proto::cluster::Cause::Count)
}

fn is_adding(mirror: &proto::cluster::MirrorInfo) -> bool {
    mirror.healing.change.is_some() && !is_replacing(mirror)
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind())?;
        match self {
            Self::Drain { node, pool: None } => write!(f, ":{node}"),
            Self::Drain { node, pool: Some(pool) } => write!(f, ":{node}:{pool}"),
            Self::Repository(id) => write!(f, ":{id}"),
            _ => self.volume().map_or(Ok(()), |volume| write!(f, ":{volume}")),
        }
    }
}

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

/// Work that the cluster carries on by itself.
#[derive(Serialize, ToSchema)]
pub(in crate::api) struct Job {
    /// Such as `drain:node-4` or `flatten:db`.
    id: String,
    /// `drain`, `rebalance`, `move`, `replicas` or `flatten`; on a repository `backup`, `restore`, `follow`, `verify`,
    /// `delete` or `prune`.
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
    /// `None` if the job's volume does not exist, or for a drain or a flattening that was never started.
    pub(super) fn of(status: &ClusterStatus, id: &JobId) -> Option<Self> {
        let done = Self {
            id: id.to_string(),
            kind: id.kind(),
            title: id.title(),
            volume: id.volume().map(str::to_owned),
            state: JobState::Done,
            progress: Some(1.0),
            eta_ms: None,
            summary: "no work is left".to_owned(),
            cancellable: false,
        };
        match id {
            JobId::Replicas(name) => Some(done.of_replica_count(status, status.view.volume_named(name)?)),
            JobId::Flatten(name) => done.of_flattening(status, status.view.volume_named(name)?),
            JobId::Repository(id) => done.of_repository(status, id),
            _ => done.of_scheduler(status, id),
        }
    }

    fn of_scheduler(self, status: &ClusterStatus, id: &JobId) -> Option<Self> {
        let (view, facts) = (&status.view, Facts::of(status));
        let jobs = view.healing.jobs.iter().filter(|job| JobId::of_goal(view, &job.goal).as_ref() == Some(id));
        let parts: Vec<Progress> = jobs.map(|job| progress::of_job(status, &facts, job)).collect();
        if parts.is_empty() {
            let has_subject = id.volume().map_or(*id == JobId::Rebalance, |name| view.volume_named(name).is_some());
            return has_subject.then_some(self);
        }
        let progress = Progress::of_parts(&parts, parts.len());
        if progress.replicas_left == 0 {
            return Some(Self { cancellable: true, ..self });
        }
        Some(Self {
            state: if progress.waits.is_some() { JobState::Waiting } else { JobState::Running },
            progress: Some(progress.done),
            eta_ms: progress.eta_ms,
            summary: progress_words(&progress),
            cancellable: true,
            ..self
        })
    }

    fn of_replica_count(self, status: &ClusterStatus, volume: &VolumeInfo) -> Self {
        let left = SchedulerEstimator.of_replica_count(status, volume);
        if left.replicas == 0 {
            return self;
        }
        Self { state: JobState::Running, progress: Some(left.done), summary: left.summary, ..self }
    }

    fn of_repository(self, status: &ClusterStatus, id: &str) -> Option<Self> {
        let view = &status.view;
        let job = client::admin::find_job(view, id).ok()?;
        let state = match job.state {
            cluster::JobState::Running if backups::obstacle(status, job).is_none() => JobState::Running,
            cluster::JobState::Running | cluster::JobState::Waiting => JobState::Waiting,
            cluster::JobState::Done => JobState::Done,
            cluster::JobState::Failed => JobState::Failed,
            cluster::JobState::Cancelled => JobState::Cancelled,
        };
        let cluster::JobProgress { done_bytes, total_bytes, .. } = job.progress;
        let progress = (total_bytes > 0).then(|| done_bytes as f64 / total_bytes as f64);
        Some(Self {
            kind: job.work.kind(),
            title: format!("the {}", view.job_title(job)),
            volume: job.work.volumes().first().and_then(|id| view.volume(*id)).map(|volume| volume.name.clone()),
            state,
            progress: if state == JobState::Done { self.progress } else { progress },
            summary: backups::job_words(status, job),
            cancellable: job.state.is_active(),
            ..self
        })
    }

    fn of_flattening(self, status: &ClusterStatus, volume: &VolumeInfo) -> Option<Self> {
        if let Some((restore, origin)) = volume.snapshots.restore.as_ref().zip(volume.snapshots.origin) {
            return Some(Self {
                title: format!("the live restore of volume {}", volume.name),
                state: if restore.failure.is_some() { JobState::Waiting } else { JobState::Running },
                progress: Some(restore.done_bytes as f64 / origin.size.max(1) as f64),
                summary: restore.failure.clone().or_else(|| backups::restore_words(status, volume))?,
                ..self
            });
        }
        if !volume.snapshots.is_flattening() {
            return volume.snapshots.origin.is_none().then_some(self);
        }
        let summary = "copying the blocks of its origin".to_owned();
        Some(Self { state: JobState::Running, progress: None, summary, ..self })
    }
}
