//! What administrators ask, what gateways report, and what gateways answer about a repository.

use std::collections::{BTreeMap, BTreeSet};

use proto_base::id::{ClusterId, Generation, VolumeId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    BackupFinding, BackupRef, FollowedVolume, JobFailure, JobProgress, LastBackup, Lineage,
    Standby, VerificationPlan,
};
use crate::cluster::{SnapshotRef, VolumeSpec, is_default};
use crate::level::FeatureLevel;

/// An administrative request. Each is one raft entry, and changes nothing if it is refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum BackupRequest {
    /// Adds a repository, or adds gateways to the same repository.
    AddRepository {
        name: String,
        location: String,
        key_id: Option<String>,
        gateways: BTreeSet<String>,
    },
    RemoveRepository {
        name: String,
    },
    /// Changes a repository's location. These gateways have found the same repository there, and
    /// become its only ones.
    MoveRepository {
        name: String,
        location: String,
        gateways: BTreeSet<String>,
    },
    /// Backs up the volumes' scheduled snapshots to this repository and no other.
    SetSchedule {
        volumes: Vec<VolumeId>,
        repository: Option<String>,
        limit: Option<u64>,
    },
    Submit {
        job: Uuid,
        repository: String,
        limit: Option<u64>,
        task: JobTask,
    },
    Cancel {
        job: Uuid,
    },
    /// Keeps hosts from closed volumes, which become a standby group once their final backup is
    /// published (B10).
    Demote {
        volumes: Vec<VolumeId>,
        repository: String,
    },
    /// Returns a standby group to its snapshots of the backup `applied`, and publishes them with
    /// the counter `promotion` as the backup `job`. Without `applied`, it cancels an unfinished
    /// demotion.
    Promote {
        volume: VolumeId,
        applied: Option<Uuid>,
        promotion: u64,
        job: Uuid,
    },
    SetVerification {
        repository: String,
        plan: VerificationPlan,
    },
    /// A drill that a command has run found this backup equal to its snapshot.
    RecordDrill {
        volume: VolumeId,
        repository: String,
        backup: Uuid,
    },
    /// Sets the lag threshold of the volume's standby group.
    SetMaxLag {
        volume: VolumeId,
        max_lag_ms: Option<u64>,
    },
}

impl BackupRequest {
    /// The lowest feature level that understands this request.
    pub fn needed_level(&self) -> FeatureLevel {
        match self {
            Self::MoveRepository { .. } => FeatureLevel::REPOSITORY_EVIDENCE,
            Self::SetVerification { .. }
            | Self::RecordDrill { .. }
            | Self::SetMaxLag { .. }
            | Self::Submit {
                task:
                    JobTask::Backup {
                        keep_until_unix_ms: Some(_),
                        ..
                    }
                    | JobTask::VerifyRepository { .. },
                ..
            } => FeatureLevel::BACKUP_VERIFICATION,
            Self::AddRepository { .. }
            | Self::RemoveRepository { .. }
            | Self::SetSchedule { .. }
            | Self::Submit { .. }
            | Self::Cancel { .. }
            | Self::Demote { .. }
            | Self::Promote { .. } => FeatureLevel::BACKUPS,
        }
    }
}

/// The work of a new job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobTask {
    Backup {
        snapshots: Vec<SnapshotRef>,
        is_temporary: bool,
        is_final: bool,
        #[serde(default, skip_serializing_if = "is_default")]
        keep_until_unix_ms: Option<u64>,
    },
    /// Creates the volume together with the job. Its export takes effect at the end.
    Restore {
        backup: BackupRef,
        spec: Box<VolumeSpec>,
    },
    /// Makes closed volumes a standby group, or resumes the updates of one.
    Follow {
        sources: Vec<FollowedVolume>,
    },
    Verify {
        backup: BackupRef,
    },
    /// Checks the structure, and with `reads_data` also all data.
    VerifyRepository {
        reads_data: bool,
    },
    Prune {
        cluster: ClusterId,
        delete: Option<BackupRef>,
        force: bool,
    },
}

/// A gateway's report on the attempt `epoch` of a job. It is refused unless that is the job's
/// current epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JobReport {
    pub job: Uuid,
    pub gateway: String,
    pub epoch: u64,
    pub step: JobStep,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobStep {
    /// Supersedes the attempt, and begins the next epoch.
    Start,
    /// With a failure, the gateway is retrying.
    Progress {
        progress: JobProgress,
        failure: Option<JobFailure>,
    },
    /// Replaces the checkpoint, if the stored one is `previous` or `next`.
    Checkpoint {
        previous: Option<String>,
        next: String,
    },
    /// A follower is about to write these backups, one for each member of its group.
    Update(Vec<BackupRef>),
    /// A follower needs a larger volume.
    Grow {
        volume: VolumeId,
        size: u64,
    },
    /// A follower has written and flushed the update, and begins its snapshots.
    Snapshot,
    /// Those snapshots are complete (B9).
    Applied(Vec<ListedBackup>),
    /// Needs feature level 5. It may be repeated.
    Found(Vec<BackupFinding>),
    /// The store answers, and has no repository at its location. Needs feature level 6.
    RepositoryMissing,
    /// The job has deleted its backup. These are the newest remaining backups of the volumes whose
    /// last backup it was. Needs feature level 6.
    Deleted(Vec<LastBackup>),
    Done {
        progress: JobProgress,
        warning: Option<String>,
        /// The job has deleted expired backups, whose data is still to be pruned.
        #[serde(default, skip_serializing_if = "is_default")]
        has_expired: bool,
    },
    Failed(JobFailure),
}

/// One volume of a backup, as a gateway lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedBackup {
    pub backup: BackupRef,
    pub volume: VolumeId,
    pub lineage: Lineage,
    /// The name, geometry and key slots. The size is the snapshot's.
    pub spec: VolumeSpec,
    pub snapshot: String,
    pub layer: Generation,
    /// When the snapshot was taken.
    pub unix_ms: u64,
    /// The bytes that the whole group added to the repository.
    pub stored_bytes: u64,
    /// The number of volumes in the group.
    pub group_size: usize,
    pub scheduled: bool,
    pub is_final: bool,
}

/// Asks a gateway to record a promotion in the repository (B10). The answer is the new promotion
/// counter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromotionQuery {
    /// The group as the asker has read it from the leader.
    pub standby: Standby,
    /// For each member, [`Lineage::first`].
    pub lineages: Vec<VolumeId>,
    pub force: bool,
    /// Even with `force`, refuse while the repository has a newer backup.
    pub must_be_current: bool,
}

/// A gateway's answer about a repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupList {
    /// Oldest first.
    pub backups: Vec<ListedBackup>,
    /// The backups whose markers are damaged.
    pub unreadable: Vec<BackupRef>,
    /// The end of each backup's lock, which may have passed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub locks: BTreeMap<Uuid, u64>,
    /// In the answer about one backup, whether other volumes in the repository have its name.
    #[serde(default, skip_serializing_if = "is_default")]
    pub namesakes: Namesakes,
}

/// Whether a backup's volume shares its name with other volumes in the repository.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Namesakes {
    #[default]
    Unique,
    Shared,
    /// The volume is a provisioner's, and another owner in its cluster has used the name.
    OtherOwner,
}
