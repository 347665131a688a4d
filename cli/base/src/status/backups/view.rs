//! Repositories, backups and standbys, as `status`, the commands, the metrics and the API describe
//! them.

use std::collections::BTreeSet;

use proto_cluster::cluster::{
    self, BackupRecord, ClusterStatus, FailureKind, JobWork, ListedBackup, RepositoryInfo,
    VerificationPlan, VolumeInfo,
};
use proto_cluster::level::FeatureLevel;
use proto_cluster::wall_clock::age_ms;
use serde::Serialize;
use utoipa::ToSchema;

use super::obstacle;

/// A scheduled backup or verification is late once the last one is older than two intervals and this.
const LATE_MS: u64 = 60_000;

/// Whether periodic work is late, given when it last ended and when it was scheduled. A time in the
/// future is no evidence.
fn is_late(status: &ClusterStatus, times_unix_ms: [Option<u64>; 2], every_ms: u64) -> bool {
    let limit_ms = every_ms.saturating_mul(2).saturating_add(LATE_MS);
    let is_recent =
        |then: &u64| age_ms(status.now_unix_ms, *then).is_some_and(|age_ms| age_ms <= limit_ms);
    times_unix_ms != [None; 2] && !times_unix_ms.iter().flatten().any(is_recent)
}

/// A place that holds backups.
#[derive(Serialize, ToSchema)]
pub struct Repository {
    pub name: String,
    /// `s3://BUCKET/PREFIX`, or a directory on the gateways' hosts.
    pub location: String,
    pub encrypted: bool,
    /// The gateways that have its key and credentials.
    pub gateways: Vec<String>,
    pub pruned_unix_ms: Option<u64>,
    /// Why the last pruning has failed, or is being retried.
    pub pruning_failure: Option<String>,
    /// The ids of the backups in which a job of this cluster has found damage.
    pub damaged_backups: Vec<String>,
    /// A job has found no repository at the location, and none has seen the last backups since.
    pub missing: bool,
    /// It is null below feature level 5.
    pub verification: Option<Verification>,
}

/// When the cluster verifies its backups in a repository. A null interval is never.
#[derive(Serialize, ToSchema)]
pub struct Verification {
    /// The time between two checks of the structure.
    pub every_ms: Option<u64>,
    /// The time in which those checks read all data.
    pub read_all_every_ms: Option<u64>,
    /// The time between two restore drills of each volume.
    pub drill_every_ms: Option<u64>,
    /// Bytes per second.
    pub limit: u64,
    /// When the last verification of the whole repository ended.
    pub last_unix_ms: Option<u64>,
    /// Why the scheduled verification cannot run, has failed or is late.
    pub failure: Option<String>,
}

impl Repository {
    pub fn all(status: &ClusterStatus) -> Vec<Self> {
        status
            .view
            .backups
            .repositories
            .iter()
            .map(|(name, info)| Self::of(status, name, info))
            .collect()
    }

    fn of(status: &ClusterStatus, name: &str, info: &RepositoryInfo) -> Self {
        let view = &status.view;
        let marks = status.view.repository_marks(name);
        let prunes = |work: &JobWork| matches!(work, JobWork::Prune { cluster, delete: None, .. } if *cluster == view.id);
        let mut active = view
            .backups
            .active_jobs()
            .filter(|job| job.repository == name && prunes(&job.work));
        let retried = active.find_map(|job| job.failure.as_ref());
        let failure = retried.or(marks.pruning.as_ref().map(|(_, failure)| failure));
        let damaged: BTreeSet<String> = marks
            .damaged
            .iter()
            .map(|(id, _)| cluster::short_id(*id))
            .collect();
        let is_verified = view.feature_level >= FeatureLevel::BACKUP_VERIFICATION;
        Self {
            name: name.to_owned(),
            location: info.location.clone(),
            encrypted: info.key_id.is_some(),
            gateways: info.gateways.iter().cloned().collect(),
            pruned_unix_ms: info.pruned_unix_ms,
            pruning_failure: failure.map(|failure| failure.message.clone()),
            damaged_backups: damaged.into_iter().collect(),
            missing: view
                .backups
                .records
                .iter()
                .any(|it| it.repository == name && it.is_missing),
            verification: is_verified.then(|| Verification::of(status, name, info)),
        }
    }
}

impl Verification {
    fn of(status: &ClusterStatus, name: &str, info: &RepositoryInfo) -> Self {
        let state = &info.verification;
        let VerificationPlan {
            every_ms,
            read_all_every_ms,
            drill_every_ms,
            limit,
        } = state.plan;
        let job = status
            .view
            .backups
            .active_jobs()
            .find(|job| job.repository == name && job.work.is_scheduled_round());
        let times = [state.done_unix_ms, state.since_unix_ms];
        let is_late = every_ms.is_some_and(|every_ms| is_late(status, times, every_ms));
        let failure = job
            .and_then(|job| obstacle(status, job))
            .or_else(|| {
                state
                    .failure
                    .as_ref()
                    .map(|failure| failure.message.clone())
            })
            .or_else(|| is_late.then(|| "none has ended for more than two intervals".to_owned()));
        Self {
            every_ms,
            read_all_every_ms,
            drill_every_ms,
            limit,
            last_unix_ms: state.done_unix_ms,
            failure,
        }
    }
}

/// One volume of a backup.
#[derive(Serialize, ToSchema)]
pub struct Backup {
    /// `VOLUME@ID`.
    pub name: String,
    /// The volumes of a group have the same id.
    pub id: String,
    pub volume: String,
    /// The id of the cluster that made it.
    pub cluster: String,
    pub snapshot: String,
    /// When its snapshot was taken.
    pub unix_ms: u64,
    pub size_bytes: u64,
    /// The bytes that its group added to the repository.
    pub added_bytes: u64,
    /// The number of volumes in its group.
    pub group_size: usize,
    /// A schedule made it, and may delete it.
    pub scheduled: bool,
    /// A demotion made it, so no write followed.
    #[serde(rename = "final")]
    pub is_final: bool,
    /// The volume is encrypted, and its restored copy needs the volume's secret.
    pub encrypted: bool,
}

impl From<&ListedBackup> for Backup {
    fn from(listed: &ListedBackup) -> Self {
        Self {
            name: listed.backup.name.clone(),
            id: cluster::short_id(listed.backup.id),
            volume: listed.spec.name.clone(),
            cluster: listed.backup.cluster.0.to_string(),
            snapshot: listed.snapshot.clone(),
            unix_ms: listed.unix_ms,
            size_bytes: listed.spec.size,
            added_bytes: listed.stored_bytes,
            group_size: listed.group_size,
            scheduled: listed.scheduled,
            is_final: listed.is_final,
            encrypted: listed.spec.options.encryption.is_encrypted(),
        }
    }
}

/// The state of one volume's backups in one repository.
#[derive(Serialize, ToSchema)]
pub struct BackupState {
    pub volume: String,
    pub repository: String,
    pub scheduled: bool,
    /// The id of the last good backup.
    pub last_id: Option<String>,
    /// When that backup's snapshot was taken.
    pub last_unix_ms: Option<u64>,
    /// The time since then. It is null if that time is in the future.
    pub age_ms: Option<u64>,
    /// The schedule has made no backup for more than two intervals.
    pub late: bool,
    /// Why the last attempt failed, if none has succeeded since. Otherwise it repeats `damage`.
    pub failure: Option<String>,
    /// Says that a verification or a restore has found damage in the last backup, which then does not count as good.
    pub damage: Option<String>,
    /// The last backup or its whole repository has vanished, so it does not count as good.
    pub missing: bool,
    /// When a verification, a restore or a drill last found all data of one of its backups intact.
    pub proven_unix_ms: Option<u64>,
    /// The time since then.
    pub proven_age_ms: Option<u64>,
    /// Why its scheduled restore drill has failed or could not begin.
    pub drill_failure: Option<String>,
    /// Another cluster has promoted its copy, so this volume is no longer backed up.
    pub superseded: bool,
}

impl BackupState {
    /// Empty for a standby, which makes no backups.
    pub fn of_volume(status: &ClusterStatus, volume: &VolumeInfo) -> Vec<Self> {
        let backups = &status.view.backups;
        if backups.standby_of(volume.id).is_some() || volume.is_deleted() {
            return Vec::new();
        }
        backups
            .records_of(volume.id)
            .map(|record| Self::of(status, volume, record))
            .collect()
    }

    fn of(status: &ClusterStatus, volume: &VolumeInfo, record: &BackupRecord) -> Self {
        let mut jobs = status
            .view
            .backups
            .active_jobs()
            .filter(|job| job.repository == record.repository);
        let job = jobs.find(|job| {
            job.work
                .snapshots()
                .iter()
                .any(|snapshot| snapshot.volume == volume.id)
        });
        let failure = job
            .and_then(|job| obstacle(status, job))
            .or(record.failure.as_ref().map(|it| it.message.clone()));
        let last_unix_ms = record.last.as_ref().map(|last| last.snapshot.unix_ms);
        let is_overdue = record
            .schedule
            .zip(volume.snapshots.schedule.as_ref())
            .is_some_and(|(backups, snapshots)| {
                is_late(
                    status,
                    [last_unix_ms, Some(backups.since_unix_ms)],
                    snapshots.plan.every_ms,
                )
            });
        // The first backup copies everything, and may take many intervals.
        let is_seeding = last_unix_ms.is_none() && job.is_some() && failure.is_none();
        let damaged = record.last.as_ref().filter(|last| {
            status
                .view
                .repository_marks(&record.repository)
                .is_damaged(last.id)
        });
        let damage = damaged.map(|last| {
            format!(
                "backup {}@{} is damaged",
                volume.name,
                cluster::short_id(last.id)
            )
        });
        let age_ms = |then: u64| age_ms(status.now_unix_ms, then);
        let has_vanished = record.last.is_none()
            && record
                .failure
                .as_ref()
                .is_some_and(|it| it.kind == FailureKind::NotFound);
        let absence = record.is_missing.then(|| {
            format!(
                "a job has found no repository at the location of {}",
                record.repository
            )
        });
        let proof = record
            .proof
            .filter(|proof| record.last.is_some() && age_ms(proof.unix_ms).is_some());
        let proven_unix_ms = proof.map(|proof| proof.unix_ms);
        let good = if damage.is_none() && !record.is_missing {
            record.last.as_ref()
        } else {
            None
        };
        let last_unix_ms = good.map(|last| last.snapshot.unix_ms);
        Self {
            volume: volume.name.clone(),
            repository: record.repository.clone(),
            scheduled: record.schedule.is_some(),
            last_id: good.map(|last| cluster::short_id(last.id)),
            last_unix_ms,
            age_ms: last_unix_ms.and_then(age_ms),
            late: is_overdue && !is_seeding,
            failure: failure.or(absence).or_else(|| damage.clone()),
            missing: record.is_missing || has_vanished,
            damage,
            proven_unix_ms,
            proven_age_ms: proven_unix_ms.and_then(age_ms),
            drill_failure: record
                .drill
                .as_ref()
                .and_then(|drill| drill.failure.clone()),
            superseded: record
                .failure
                .as_ref()
                .is_some_and(|failure| failure.kind == FailureKind::Promoted),
        }
    }
}

/// `demoting`: its final backup is not published yet. `stopped`: no job updates it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum StandbyPhase {
    Following,
    Updating,
    Demoting,
    Stopped,
}

/// A volume that follows another cluster's backups.
#[derive(Serialize, ToSchema)]
pub struct Standby {
    pub volume: String,
    pub repository: String,
    /// The primary's name.
    pub source: String,
    pub state: StandbyPhase,
    /// The backup that a promotion would give, as `VOLUME@ID`.
    pub backup: Option<String>,
    /// The time since that backup's snapshot. It is 0 for a final backup, because no write followed.
    pub lag_ms: Option<u64>,
    /// The highest acceptable lag. If it is null, the standby derives that from its primary's backups.
    pub max_lag_ms: Option<u64>,
    /// That backup is the final one of a demoted primary.
    #[serde(rename = "final")]
    pub is_final: bool,
    /// Why it is not being updated, or why its demotion does not finish.
    pub failure: Option<String>,
}

impl Standby {
    pub fn of(status: &ClusterStatus, volume: &VolumeInfo) -> Option<Self> {
        let backups = &status.view.backups;
        let group = backups.standby_of(volume.id)?;
        let member = group.member(volume.id)?;
        let job = backups
            .active_jobs()
            .find(|job| job.work.volumes().contains(&volume.id));
        let state = match job {
            _ if group.is_demoting => StandbyPhase::Demoting,
            None => StandbyPhase::Stopped,
            Some(_) if member.target.is_some() => StandbyPhase::Updating,
            Some(_) => StandbyPhase::Following,
        };
        let failure = match job {
            Some(job) => obstacle(status, job),
            None if group.is_demoting => Some("its final backup is not published".to_owned()),
            None => Some("no job updates it".to_owned()),
        };
        let applied = member.applied.as_ref();
        let lag_ms = applied.and_then(|it| {
            if it.is_final {
                Some(0)
            } else {
                age_ms(status.now_unix_ms, it.unix_ms)
            }
        });
        let undated = (applied.is_some() && lag_ms.is_none()).then(|| "its backup is dated in the future, so its lag is unknown; check both clusters' clocks".to_owned());
        Some(Self {
            volume: volume.name.clone(),
            repository: group.repository.clone(),
            source: member.source.clone(),
            state,
            backup: applied.map(|applied| applied.backup.name.clone()),
            lag_ms,
            max_lag_ms: group.max_lag_ms,
            is_final: applied.is_some_and(|applied| applied.is_final),
            failure: failure.or(undated),
        })
    }
}
