//! Backup repositories, the jobs that gateways run on them, and each volume's last good backup.
//!
//! The cluster knows where a repository is, but has neither its key nor its credentials (B7). The
//! repository's markers are the list of backups.

mod jobs;
mod requests;
mod standby;
mod verification;

use std::collections::{BTreeMap, BTreeSet};

use proto_base::id::{ClusterId, Generation, VolumeId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::jobs::*;
pub use self::requests::*;
pub use self::standby::*;
pub use self::verification::*;
use super::{
    ClusterView, Conflict, ObjectKind, OverLimit, Refusal, Refused, Schedule, SnapshotRef,
    is_default,
};
use crate::level::FeatureLevel;

/// Most repositories. A further one is refused.
pub const MAX_REPOSITORIES: usize = 16;
/// Most jobs that have not ended. A further one is refused.
pub const MAX_ACTIVE_JOBS: usize = 256;
/// Ended jobs that the cluster remembers. The oldest is forgotten.
pub const MAX_ENDED_JOBS: usize = 32;
/// Most bytes of a location, a checkpoint or a message. A longer message is cut, and the others are
/// refused.
pub const MAX_BACKUP_TEXT: usize = 1024;
/// The lowest bandwidth limit, in bytes per second.
pub const MIN_JOB_LIMIT: u64 = 64 << 10;

/// This part of the metadata. It is also part of every view.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Backups {
    pub repositories: BTreeMap<String, RepositoryInfo>,
    /// In the order of their submission.
    pub jobs: Vec<BackupJob>,
    /// One for each volume and repository that have a backup or a schedule.
    pub records: Vec<BackupRecord>,
    pub standbys: Vec<Standby>,
    /// The volumes that are or were standbys. See [`Self::lineage`].
    pub lineages: BTreeMap<VolumeId, Lineage>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryInfo {
    /// `s3://BUCKET/PREFIX`, or a directory on the gateways' hosts.
    pub location: String,
    /// Identifies the repository's key, if it has one.
    pub key_id: Option<String>,
    /// The gateways that have the key and the credentials.
    pub gateways: BTreeSet<String>,
    /// When the last pruning job ended.
    pub pruned_unix_ms: Option<u64>,
    /// Needs feature level 5, like the next field.
    #[serde(default, skip_serializing_if = "is_default")]
    pub verification: VerificationState,
    /// [`ClusterView::repository_marks`] works at every level.
    #[serde(default, skip_serializing_if = "is_default")]
    pub marks: RepositoryMarks,
}

/// The state of one volume's backups in one repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRecord {
    pub volume: VolumeId,
    pub repository: String,
    /// Set if the volume's scheduled snapshots are backed up there.
    pub schedule: Option<BackupSchedule>,
    pub last: Option<LastBackup>,
    /// Why the last attempt failed, if none has succeeded since.
    pub failure: Option<JobFailure>,
    /// The rules at the time of the last scheduled backup. They apply while the volume has no
    /// backup schedule. Needs feature level 5, like the next fields.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rules: Option<Schedule>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub proof: Option<RestoreProof>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub drill: Option<LastDrill>,
    /// A job has found no repository at its location, and no job has seen the last backup since.
    /// Needs feature level 6.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_missing: bool,
}

impl BackupRecord {
    /// The record of a volume without a backup or a schedule.
    pub fn new(volume: VolumeId, repository: String) -> Self {
        Self {
            volume,
            repository,
            schedule: None,
            last: None,
            failure: None,
            rules: None,
            proof: None,
            drill: None,
            is_missing: false,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSchedule {
    pub since_unix_ms: u64,
    /// Bytes per second.
    pub limit: Option<u64>,
}

/// A volume's newest published backup. Its snapshot is kept, so that the next backup reads only the
/// changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastBackup {
    pub id: Uuid,
    pub snapshot: HeldSnapshot,
}

/// A snapshot that a job or the next backup needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldSnapshot {
    pub volume: VolumeId,
    pub name: String,
    /// Tells the snapshot from a later one of the same name.
    pub layer: Generation,
    pub size: u64,
    /// When it was taken.
    pub unix_ms: u64,
    /// It was taken only for a backup, and is deleted once nothing holds it.
    pub is_temporary: bool,
}

impl HeldSnapshot {
    pub fn reference(&self) -> SnapshotRef {
        SnapshotRef {
            volume: self.volume,
            name: self.name.clone(),
        }
    }
}

/// A published backup, or one volume of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRef {
    /// The cluster that made it.
    pub cluster: ClusterId,
    pub id: Uuid,
    /// The volume's position in its group.
    pub index: usize,
    /// `VOLUME@ID`, for messages.
    pub name: String,
}

impl Backups {
    /// The lowest feature level that has every field that is set.
    pub fn needed_level(&self) -> FeatureLevel {
        let Self {
            repositories,
            jobs,
            records,
            standbys,
            lineages: _,
        } = self;
        if records.iter().any(|it| it.is_missing) {
            return FeatureLevel::REPOSITORY_EVIDENCE;
        }
        if repositories
            .values()
            .any(|it| !is_default(&it.verification) || !is_default(&it.marks))
            || records
                .iter()
                .any(|it| it.rules.is_some() || it.proof.is_some() || it.drill.is_some())
            || standbys.iter().any(|it| it.max_lag_ms.is_some())
        {
            return FeatureLevel::BACKUP_VERIFICATION;
        }
        let least = if is_default(self) {
            FeatureLevel::BASE
        } else {
            FeatureLevel::BACKUPS
        };
        jobs.iter()
            .map(|job| job.work.needed_level())
            .fold(least, FeatureLevel::max)
    }

    /// Checks that a repository is new and allowed, or the one that is known by this name.
    ///
    /// # Errors
    /// The name or the location belongs to another repository, or there are too many.
    pub fn check_repository(&self, name: &str, location: &str) -> Result<(), Refused> {
        match self
            .repositories
            .iter()
            .find(|(known, it)| (*known == name) != (it.location == location))
        {
            Some((known, _)) if known == name => Err(Refusal::AlreadyExists {
                kind: ObjectKind::Repository,
                name: name.into(),
            }
            .into()),
            // Pruning under one name would not see the jobs of the other (B3).
            Some((known, _)) => Err(Conflict::LocationIsRepository {
                location: location.to_owned(),
                repository: known.clone(),
            }
            .into()),
            None if self.repositories.len() >= MAX_REPOSITORIES
                && !self.repositories.contains_key(name) =>
            {
                Err(OverLimit::Repositories {
                    most: MAX_REPOSITORIES,
                }
                .into())
            }
            None => Ok(()),
        }
    }

    /// Checks that a repository may move to `location`.
    ///
    /// # Errors
    /// The repository is unknown, or the location belongs to another one.
    pub fn check_move(&self, name: &str, location: &str) -> Result<(), Refused> {
        if !self.repositories.contains_key(name) {
            return Err(Refused::not_found(ObjectKind::Repository, name));
        }
        let mut others = self.repositories.iter().filter(|(other, _)| *other != name);
        match others.find(|(_, it)| it.location == location) {
            Some((other, _)) => Err(Conflict::LocationIsRepository {
                location: location.to_owned(),
                repository: other.clone(),
            }
            .into()),
            None => Ok(()),
        }
    }

    /// The ids of the volumes' last backups in a repository.
    pub fn last_backups(&self, repository: &str) -> Vec<Uuid> {
        let records = self
            .records
            .iter()
            .filter(|record| record.repository == repository);
        records
            .filter_map(|record| Some(record.last.as_ref()?.id))
            .collect()
    }

    pub fn job(&self, id: Uuid) -> Option<&BackupJob> {
        self.jobs.iter().find(|job| job.id == id)
    }

    pub fn active_jobs(&self) -> impl Iterator<Item = &BackupJob> {
        self.jobs.iter().filter(|job| job.state.is_active())
    }

    pub fn records_of(&self, volume: VolumeId) -> impl Iterator<Item = &BackupRecord> {
        self.records
            .iter()
            .filter(move |record| record.volume == volume)
    }

    pub fn record_of(&self, volume: VolumeId, repository: &str) -> Option<&BackupRecord> {
        self.records_of(volume)
            .find(|record| record.repository == repository)
    }

    /// The job that is filling this volume.
    pub fn restore_of(&self, volume: VolumeId) -> Option<&BackupJob> {
        self.active_jobs().find(
            |job| matches!(job.work, JobWork::Restore { volume: target, .. } if target == volume),
        )
    }

    /// The restore or the follower that may write to this volume.
    pub fn writer_of(&self, volume: VolumeId) -> Option<&BackupJob> {
        self.active_jobs()
            .find(|job| job.work.targets().contains(&volume))
    }

    /// The standby group that this volume belongs to.
    pub fn standby_of(&self, volume: VolumeId) -> Option<&Standby> {
        self.standbys
            .iter()
            .find(|standby| standby.member(volume).is_some())
    }

    /// The identity under which the volume is published.
    pub fn lineage(&self, volume: VolumeId) -> Lineage {
        self.lineages.get(&volume).copied().unwrap_or(Lineage {
            first: volume,
            promotion: 0,
        })
    }

    /// The job that reads this snapshot.
    pub fn reader_of(&self, volume: VolumeId, layer: Generation) -> Option<&BackupJob> {
        let reads = |job: &&BackupJob| {
            job.work
                .snapshots()
                .iter()
                .any(|it| (it.volume, it.layer) == (volume, layer))
        };
        self.active_jobs().find(reads)
    }

    /// Whether a job, a standby or the next backup needs this snapshot.
    pub fn holds(&self, volume: VolumeId, layer: Generation) -> bool {
        let mut parents = self
            .records_of(volume)
            .filter_map(|record| record.last.as_ref());
        let mut drills = self.active_jobs().filter_map(|job| job.work.drill());
        self.reader_of(volume, layer).is_some()
            || drills.any(|snapshot| (snapshot.volume, snapshot.layer) == (volume, layer))
            || self.is_applied(volume, layer)
            || parents.any(|last| last.snapshot.layer == layer)
    }

    /// Whether a promotion of the volume would return to this snapshot.
    pub fn is_applied(&self, volume: VolumeId, layer: Generation) -> bool {
        let applied = self
            .standby_of(volume)
            .and_then(|standby| standby.member(volume)?.applied.as_ref());
        applied.is_some_and(|applied| applied.snapshot.layer == layer)
    }

    /// The earlier job that must end before `job` starts. A repository has one pruning job at a
    /// time (B3), and a volume's backups to it are made in order.
    pub fn predecessor(&self, job: &BackupJob) -> Option<&BackupJob> {
        let conflicts = |other: &&BackupJob| match (&other.work, &job.work) {
            _ if other.repository != job.repository => false,
            (JobWork::Prune { .. }, JobWork::Prune { .. }) => true,
            (JobWork::Backup { snapshots, .. }, JobWork::Backup { .. }) => snapshots
                .iter()
                .any(|snapshot| job.work.volumes().contains(&snapshot.volume)),
            _ => false,
        };
        self.active_jobs()
            .take_while(|other| other.id != job.id)
            .find(conflicts)
    }
}

#[doc(hidden)]
impl ClusterView {
    /// The volumes' names, separated by commas.
    pub fn volume_names(&self, volumes: &[VolumeId]) -> String {
        let name = |id: &VolumeId| {
            self.volume(*id)
                .map_or("a deleted volume", |volume| &volume.name)
        };
        volumes.iter().map(name).collect::<Vec<_>>().join(", ")
    }

    /// A job in words, such as `backup of db to offsite`.
    pub fn job_title(&self, job: &BackupJob) -> String {
        let repository = &job.repository;
        let volumes = self.volume_names(&job.work.volumes());
        match &job.work {
            JobWork::Backup { .. } => format!("backup of {volumes} to {repository}"),
            JobWork::Restore {
                backup,
                drill: Some(_),
                ..
            } => format!("restore drill of {repository}/{}", backup.name),
            JobWork::Restore { backup, .. } => {
                format!("restore of {repository}/{} as {volumes}", backup.name)
            }
            JobWork::Follow { .. } => format!("update of standby {volumes} from {repository}"),
            JobWork::Verify { backup } => format!("verification of {repository}/{}", backup.name),
            JobWork::VerifyRepository { .. } => format!("verification of {repository}"),
            JobWork::Prune {
                delete: Some(backup),
                ..
            } => format!("deletion of {repository}/{}", backup.name),
            JobWork::Prune { delete: None, .. } => format!("pruning of {repository}"),
        }
    }
}

/// The form of a job's or a backup's id that users see.
pub fn short_id(id: Uuid) -> String {
    id.simple().to_string()[..12].to_owned()
}
