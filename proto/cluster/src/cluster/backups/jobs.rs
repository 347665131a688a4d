//! The jobs that gateways run on a repository.

use proto_base::id::{ClusterId, VolumeId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{BackupRef, HeldSnapshot, VerificationRound, short_id};
use crate::cluster::is_default;
use crate::level::FeatureLevel;

const JOB_CLIENT_PREFIX: &str = "md99-job.";

/// What a job does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobWork {
    /// Publishes the snapshots as one backup, whose id is the job's.
    Backup {
        snapshots: Vec<HeldSnapshot>,
        scheduled: bool,
        is_final: bool,
        /// The job locks the backup until then (B13).
        #[serde(default, skip_serializing_if = "is_default")]
        keep_until_unix_ms: Option<u64>,
    },
    /// Fills a new volume, which counts as incomplete until then, and exports it on `gateways`: the
    /// owner, then any partner.
    Restore {
        backup: BackupRef,
        volume: VolumeId,
        gateways: Vec<String>,
        /// In a scheduled drill, the snapshot to compare with. The job then finds the volume's
        /// position in the backup by itself, and its end deletes the new volume.
        #[serde(default, skip_serializing_if = "is_default")]
        drill: Option<HeldSnapshot>,
    },
    /// Applies each new backup to a standby group (B9). It runs until it is cancelled, or the group
    /// is promoted.
    Follow {
        volumes: Vec<VolumeId>,
    },
    Verify {
        backup: BackupRef,
    },
    /// Verifies all of the cluster's backups (B12).
    VerifyRepository {
        round: VerificationRound,
    },
    /// Deletes a backup if one is named, and then prunes the data of `cluster`.
    Prune {
        cluster: ClusterId,
        delete: Option<BackupRef>,
        force: bool,
    },
}

impl JobWork {
    /// The word for this kind of job.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Backup { .. } => "backup",
            Self::Restore { .. } => "restore",
            Self::Follow { .. } => "follow",
            Self::Verify { .. } => "verify",
            Self::VerifyRepository { .. } => "verify-repository",
            Self::Prune {
                delete: Some(_), ..
            } => "delete",
            Self::Prune { delete: None, .. } => "prune",
        }
    }

    /// The lowest feature level of a cluster that has this job, and of a gateway that runs it.
    pub fn needed_level(&self) -> FeatureLevel {
        match self {
            Self::Backup {
                keep_until_unix_ms: Some(_),
                ..
            }
            | Self::Restore { drill: Some(_), .. }
            | Self::VerifyRepository { .. } => FeatureLevel::BACKUP_VERIFICATION,
            _ => FeatureLevel::BACKUPS,
        }
    }

    /// The snapshot that a scheduled drill compares with.
    pub fn drill(&self) -> Option<&HeldSnapshot> {
        if let Self::Restore { drill, .. } = self {
            drill.as_ref()
        } else {
            None
        }
    }

    /// Whether this is a round of a repository's verification schedule.
    pub fn is_scheduled_round(&self) -> bool {
        matches!(self, Self::VerifyRepository { round } if round.scheduled)
    }

    /// The snapshots that the job backs up.
    pub fn snapshots(&self) -> &[HeldSnapshot] {
        if let Self::Backup { snapshots, .. } = self {
            snapshots
        } else {
            &[]
        }
    }

    /// The volumes that the job writes.
    pub fn targets(&self) -> &[VolumeId] {
        match self {
            Self::Restore { volume, .. } => std::slice::from_ref(volume),
            Self::Follow { volumes } => volumes,
            _ => &[],
        }
    }

    /// The volumes that the job reads or writes.
    pub fn volumes(&self) -> Vec<VolumeId> {
        self.snapshots()
            .iter()
            .map(|snapshot| snapshot.volume)
            .chain(self.targets().iter().copied())
            .collect()
    }

    /// The existing backup that the job is about.
    pub fn backup(&self) -> Option<&BackupRef> {
        match self {
            Self::Backup { .. } | Self::Follow { .. } | Self::VerifyRepository { .. } => None,
            Self::Restore { backup, .. } | Self::Verify { backup } => Some(backup),
            Self::Prune { delete, .. } => delete.as_ref(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupJob {
    /// Random.
    pub id: Uuid,
    pub repository: String,
    pub work: JobWork,
    /// Bytes per second to or from the repository.
    pub limit: Option<u64>,
    pub state: JobState,
    /// Rises whenever a gateway starts the job, which supersedes every earlier attempt (B2).
    pub epoch: u64,
    /// The gateway of the latest attempt.
    pub gateway: Option<String>,
    /// Where another attempt resumes.
    pub checkpoint: Option<String>,
    pub progress: JobProgress,
    /// Why the job has failed, or why it is being retried.
    pub failure: Option<JobFailure>,
    /// What a job that has succeeded leaves to be done.
    pub warning: Option<String>,
    pub created_unix_ms: u64,
    /// The time of the last report, or of the end.
    pub updated_unix_ms: u64,
}

impl BackupJob {
    /// The name under which the current attempt uses volumes, as a library client.
    pub fn client_name(&self) -> String {
        format!(
            "{JOB_CLIENT_PREFIX}{}.{}@{}",
            short_id(self.id),
            self.epoch,
            self.gateway.as_deref().unwrap_or_default()
        )
    }
}

/// The gateway that runs the job with this [client name](BackupJob::client_name).
pub fn gateway_of_job_client(name: &str) -> Option<&str> {
    Some(name.strip_prefix(JOB_CLIENT_PREFIX)?.split_once('@')?.1)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobState {
    Waiting,
    Running,
    Done,
    Failed,
    Cancelled,
}

impl JobState {
    pub fn is_active(self) -> bool {
        matches!(self, Self::Waiting | Self::Running)
    }

    pub fn word(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Running => "running",
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobProgress {
    pub total_bytes: u64,
    /// The part of the total that is finished or needs no work.
    pub done_bytes: u64,
    /// Bytes sent to or read from the repository. For pruning, the bytes freed.
    pub transferred_bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobFailure {
    pub kind: FailureKind,
    pub message: String,
}

/// The causes of a failure, by what the user does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FailureKind {
    /// The gateway retries by itself.
    Unavailable,
    Denied,
    NoSpace,
    NotFound,
    Damaged,
    NeedsUpgrade,
    /// Another cluster has promoted the volume (B10).
    Promoted,
    /// The standby has not applied the newest backup yet.
    Behind,
    /// The primary has not been demoted, so a promotion may lose writes (B10).
    NotDemoted,
    Failed,
}
