//! The states of volumes, snapshots, jobs and repositories that do not allow a request.

use uuid::Uuid;

use super::Explanation;
use super::RefusalCode::*;
use crate::cluster::{JobState, NextStep, ObjectKind, RequestSetting, VolumeState, short_id};
use crate::wall_clock::utc;

/// The state of a volume that does not allow a request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub enum VolumeIs {
    // Its life cycle.
    In(VolumeState),
    InTrash,
    NotInTrash,
    KeptForClones,
    Protected,
    Importing,
    Incomplete,
    NotAwaitingReplica,
    NotStartable,

    // Its session and its hosts.
    NotOpen,
    NotAssigned { gateway: String },
    Sanitizing,
    Granted { initiator: String },

    // Its snapshots and its origin.
    ChangingLayers,
    SnapshottingOrRollingBack,
    SnapshottingOrVerifying,
    NoLongerSnapshotting,
    OutOfGenerations,
    NotAClone,
    CloneOfDamagedSnapshot,

    // Backup jobs.
    RestoredByJob { job: Uuid },
    RestoredLive { backup: String },
    UsedByJob { job: Uuid },
    NotWrittenByJob,

    // Standbys.
    Standby,
    UnprotectableStandby,
    UpdatingStandby,
    AlreadyStandby,
    StandbyOfOtherVolume,
    InStandbyGroup { names: String, repository: String },
    NotStandby,
    Demoting,
    NotDemoting,
    AtOtherBackup,
}

impl VolumeIs {
    pub(super) fn explain(self, name: &str) -> Explanation {
        let is = |code, state: &str| Explanation::state(code, ObjectKind::Volume, name, state);
        let volume = name.to_owned();
        match self {
            Self::In(state) => is(WrongState, &state.to_string()),
            Self::InTrash => is(WrongState, "in the trash"),
            Self::NotInTrash => is(WrongState, "not in the trash"),
            Self::KeptForClones => is(WrongState, "deleted, and stays only for its clones"),
            Self::Protected => is(
                Protected,
                "protected from deletion, rollback and overwriting",
            )
            .step(NextStep::Unprotect { volume }),
            Self::Importing => is(Incomplete, "incomplete, because an import has not finished")
                .step(NextStep::CompleteVolume),
            Self::Incomplete => is(Incomplete, "not completely imported or restored"),
            Self::NotAwaitingReplica => is(Outdated, "not waiting for this replica"),
            Self::NotStartable => is(Outdated, "not a new volume with enough replicas"),
            Self::NotOpen => is(WrongState, "not open at any gateway, so that nothing waits"),
            Self::NotAssigned { gateway } => is(
                WrongState,
                &format!("not assigned to {gateway} for maintenance"),
            ),
            Self::Sanitizing => is(WrongState, "in a sanitize operation that has not succeeded"),
            Self::Granted { initiator } => {
                is(AlreadyGranted, &format!("already granted to {initiator}"))
                    .step(NextStep::RevokeInitiator { initiator })
            }
            Self::ChangingLayers => {
                is(Busy, "busy with a snapshot, a rollback or a flattening").step(NextStep::Retry)
            }
            Self::SnapshottingOrRollingBack => {
                is(Busy, "busy with a snapshot or a rollback").step(NextStep::Retry)
            }
            Self::SnapshottingOrVerifying => {
                is(Busy, "busy with a snapshot or a verify").step(NextStep::Retry)
            }
            Self::NoLongerSnapshotting => is(Outdated, "no longer taking that snapshot"),
            Self::OutOfGenerations => is(
                LimitReached,
                "out of generation numbers; clone a snapshot, and flatten the clone",
            ),
            Self::NotAClone => is(WrongState, "not a clone"),
            Self::CloneOfDamagedSnapshot => is(
                SnapshotDamaged,
                "a clone of a damaged snapshot, whose blocks cannot be copied",
            ),
            Self::RestoredByJob { job } => {
                is(Incomplete, "being restored").step(NextStep::AwaitJob { job })
            }
            Self::RestoredLive { backup } => {
                is(Incomplete, &format!("still being restored from {backup}"))
                    .step(NextStep::AwaitRestore { volume })
            }
            Self::UsedByJob { job } => is(StillNeeded, &format!("in use by job {}", short_id(job)))
                .step(NextStep::AwaitJob { job }),
            Self::NotWrittenByJob => is(Outdated, "not written by this job"),
            Self::Standby => is(Standby, "a standby").step(NextStep::Promote { volume }),
            Self::UnprotectableStandby => is(Standby, "a standby, which every update overwrites")
                .step(NextStep::Promote { volume }),
            Self::UpdatingStandby => is(
                Standby,
                "a standby with an unfinished update; use its last snapshot instead",
            ),
            Self::AlreadyStandby => is(Standby, "already a standby"),
            Self::StandbyOfOtherVolume => is(Standby, "the standby of another volume"),
            Self::InStandbyGroup { names, repository } => is(
                Standby,
                &format!(
                    "in the standby group {names} of repository {repository}; name that group"
                ),
            ),
            Self::NotStandby => is(WrongState, "not a standby"),
            Self::Demoting => {
                is(Standby, "being demoted").step(NextStep::FinishDemotion { volume })
            }
            Self::NotDemoting => is(WrongState, "not being demoted"),
            Self::AtOtherBackup => is(Outdated, "at another backup than the promotion expects"),
        }
    }
}

/// The state of a snapshot that does not allow a request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub enum SnapshotIs {
    Pending,
    Damaged,
    Locked { until_unix_ms: u64 },
    /// The wall clock has passed the end of the lock, but the cluster has not run for that long.
    StillLocked { until_unix_ms: u64, left_ms: u64 },
    /// The request would shorten the lock.
    LockedForLonger { until_unix_ms: u64 },
    ReadByJob { job: Uuid },
    BaseOfStandby,
}

impl SnapshotIs {
    pub(super) fn explain(self, name: &str) -> Explanation {
        let is = |code, state: &str| Explanation::state(code, ObjectKind::Snapshot, name, state);
        match self {
            Self::Pending => is(Busy, "still being taken").step(NextStep::Retry),
            Self::Damaged => {
                is(SnapshotDamaged, "damaged by a forced recovery").step(NextStep::ChooseSnapshot)
            }
            Self::Locked { until_unix_ms } => is(
                SnapshotLocked,
                &format!("locked until {}", utc(until_unix_ms)),
            )
            .step(NextStep::AwaitLock),
            Self::StillLocked {
                until_unix_ms,
                left_ms,
            } => {
                let state = format!(
                    "locked for another {} s: its lock was to end at {}, but the cluster was stopped or a clock has jumped",
                    left_ms.div_ceil(1_000),
                    utc(until_unix_ms)
                );
                is(SnapshotLocked, &state).step(NextStep::AwaitLock)
            }
            Self::LockedForLonger { until_unix_ms } => {
                let state = format!(
                    "locked until {}, and a lock can only be extended",
                    utc(until_unix_ms)
                );
                let setting = RequestSetting::LockEnd;
                is(SnapshotLocked, &state).step(NextStep::CorrectSetting { setting })
            }
            Self::ReadByJob { job } => {
                is(StillNeeded, "being backed up").step(NextStep::AwaitJob { job })
            }
            Self::BaseOfStandby => is(StillNeeded, "what a promotion of the standby returns to"),
        }
    }
}

/// The state of a backup job that does not allow a request or a gateway's report.
#[derive(Clone, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub enum JobIs {
    Ended(JobState),
    AtEpoch(u64),
    AtOtherCheckpoint,
    ForOtherRepository,
    Waiting { predecessor: Uuid },
}

impl JobIs {
    pub(super) fn explain(self, id: Uuid) -> Explanation {
        let is =
            |code, state: &str| Explanation::state(code, ObjectKind::Job, &short_id(id), state);
        match self {
            Self::Ended(state) => is(WrongState, &format!("already {}", state.word())),
            Self::AtEpoch(epoch) => is(Outdated, &format!("at epoch {epoch}")),
            Self::AtOtherCheckpoint => is(Outdated, "at another checkpoint"),
            Self::ForOtherRepository => is(
                WrongState,
                "for a repository that this gateway does not have",
            ),
            Self::Waiting { predecessor } => {
                is(Busy, &format!("waiting for job {}", short_id(predecessor)))
                    .step(NextStep::Retry)
            }
        }
    }
}

/// Why a repository cannot be removed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub enum RepositoryIs {
    UsedByJob { job: Uuid },
    Source { volume: String },
    Scheduled { volume: String },
}

impl RepositoryIs {
    pub(super) fn explain(self, name: &str) -> Explanation {
        let is =
            |state: String| Explanation::state(StillNeeded, ObjectKind::Repository, name, &state);
        match self {
            Self::UsedByJob { job } => {
                is(format!("in use by job {}", short_id(job))).step(NextStep::AwaitJob { job })
            }
            Self::Source { volume } => is(format!("the source of volume {volume}")),
            Self::Scheduled { volume } => is(format!("in the schedule of volume {volume}"))
                .step(NextStep::ChangeSchedule { volume }),
        }
    }
}
