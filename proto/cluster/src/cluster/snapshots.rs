//! Snapshots, clones and schedules: the summary that a view has of each volume, and the
//! administrative requests.
//!
//! A volume's [`Catalogue`](proto_base::catalogue::Catalogue) stays out of the view, which is sent
//! whole on every change.

use std::fmt;

use proto_base::catalogue::{BackupOrigin, Failure, Origin, Pending};
use proto_base::id::VolumeId;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{BadValue, Labels, OptionsChange, Refused, is_default};

/// Most frozen layers in a cluster. A further snapshot is refused.
pub const MAX_CLUSTER_SNAPSHOTS: usize = 32_768;
/// Most volumes that are snapshotted at one moment.
pub const MAX_GROUP_VOLUMES: usize = 32;
/// How long an owner holds replies for the rest of its group, unless the request says otherwise
/// (S4).
pub const DEFAULT_HOLD_MS: u32 = 40;
/// The longest hold that a request may ask for.
pub const MAX_HOLD_MS: u32 = 5_000;
/// The leader cancels a snapshot that has been pending for this long.
pub const PENDING_TIMEOUT_MS: u64 = 30_000;

/// A summary of a volume's catalogue, and its schedule. The default is that of a volume that has
/// never had either.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeSnapshots {
    /// The catalogue's version.
    pub catalogue: u64,
    /// The newest version that an owner has stored on the replicas.
    pub stored: u64,
    /// Snapshots that users see, without a pending one.
    pub count: u32,
    /// Those of them that a forced recovery has damaged.
    pub damaged: u32,
    /// Frozen layers, including a pending one and those of deleted snapshots that are still needed.
    /// While there is one, the replicas have snapshot areas.
    pub layers: u32,
    /// The volumes whose origin is one of its layers.
    pub clones: u32,
    pub origin: Option<Origin>,
    /// Set while the origin is a backup.
    pub restore: Option<Box<LiveRestore>>,
    /// A forced recovery has damaged the origin's layer.
    pub origin_damaged: bool,
    pub pending: Option<Pending>,
    /// The last pending change, if it was cancelled.
    pub failure: Option<CancelledChange>,
    pub schedule: Option<VolumeSchedule>,
}

impl VolumeSnapshots {
    /// Whether the volume has work that only a session's owner can do.
    pub fn needs_owner(&self) -> bool {
        self.pending.is_some() || self.stored < self.catalogue || self.is_flattening()
    }

    pub fn is_flattening(&self) -> bool {
        self.origin.is_some_and(|origin| origin.flatten)
    }

    /// Whether the volume is a clone that holds only its own writes. Only a thick pool charges its
    /// full size.
    pub fn is_sparse(&self) -> bool {
        self.origin.is_some_and(|origin| !origin.flatten)
    }
}

/// A volume that is in use while its owner fills it from a backup (B8).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveRestore {
    pub backup: BackupOrigin,
    /// The offset that the background copy had reached at the owner's last report.
    pub done_bytes: u64,
    /// Why the owner cannot read the backup, or a part of it. The owner keeps trying.
    pub failure: Option<String>,
}

/// A pending change that did not complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CancelledChange {
    /// [`Pending::version`].
    pub version: u64,
    pub cause: Failure,
    /// A disk error is the true cause, and `cause` is for older programs. From feature level 5.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_disk_error: bool,
}

impl fmt::Display for CancelledChange {
    /// Writes the cause.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_disk_error {
            f.write_str("a disk error kept a replica from creating its snapshot area")
        } else {
            write!(f, "{}", self.cause)
        }
    }
}

/// When snapshots are taken, and which of them are kept. A snapshot stays if any of the `keep_`
/// rules keeps it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    pub every_ms: u64,
    /// Keeps this many of the newest snapshots.
    pub keep_last: u32,
    /// Keeps the newest snapshot of each of this many hours that have one.
    pub keep_hourly: u32,
    /// The same for days, in UTC.
    pub keep_daily: u32,
    /// The same for weeks, which begin on Monday.
    pub keep_weekly: u32,
    pub when_full: WhenFull,
}

/// What a schedule does when its snapshots have no room.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum WhenFull {
    /// It takes no snapshot, and deletes none early.
    #[default]
    Refuse,
    /// It deletes its oldest unlocked snapshots, but never the newest.
    DeleteOldest,
}

impl fmt::Display for WhenFull {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Refuse => "refuse",
            Self::DeleteOldest => "delete-oldest",
        })
    }
}

impl Schedule {
    /// The shortest interval.
    pub const MIN_EVERY_MS: u64 = 10_000;
    /// The longest interval: 366 days.
    pub const MAX_EVERY_MS: u64 = 366 * 24 * 3_600_000;
    /// Most snapshots that the rules may keep together. The rest of a volume's limit is for the
    /// next one and for others.
    pub const MAX_KEPT: u64 = 1_000;

    /// # Errors
    /// If the interval is out of range, or the rules keep nothing or too much.
    pub fn check(&self) -> Result<(), Refused> {
        if !(Self::MIN_EVERY_MS..=Self::MAX_EVERY_MS).contains(&self.every_ms) {
            return Err(BadValue::ScheduleInterval.into());
        }
        let rules = [
            self.keep_last,
            self.keep_hourly,
            self.keep_daily,
            self.keep_weekly,
        ];

        match rules.into_iter().map(u64::from).sum::<u64>() {
            0 => Err(BadValue::KeepsNothing.into()),
            kept if kept > Self::MAX_KEPT => Err(BadValue::KeepsTooMany { kept }.into()),
            _ => Ok(()),
        }
    }
}

/// The longest lock: 100 years. A lock cannot be undone, so a longer one is taken for a mistake.
const MAX_LOCK_MS: u64 = 36_525 * 24 * 3_600_000;

/// Checks the end of a snapshot's or a backup's lock against the leader's clock.
///
/// # Errors
/// It has passed, or is too far away.
pub fn check_lock_time(until_unix_ms: u64, now_unix_ms: u64) -> Result<(), Refused> {
    if (1..=MAX_LOCK_MS).contains(&until_unix_ms.saturating_sub(now_unix_ms)) {
        return Ok(());
    }

    Err(BadValue::LockEnd { now_unix_ms }.into())
}

/// A volume's schedule and its progress. All times are the leader's wall clock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSchedule {
    /// Volumes with the same id are snapshotted as one group.
    pub id: Uuid,
    pub plan: Schedule,
    /// The latest scheduled time that has come. The first is when the schedule was set.
    pub slot_unix_ms: u64,
    /// The snapshot for that time is complete.
    pub is_taken: bool,
    /// When the schedule's last complete snapshot was taken.
    pub last_unix_ms: Option<u64>,
    /// Why the last attempt failed, if none has succeeded since. The leader keeps retrying.
    pub failure: Option<String>,
    /// Scheduled times that have passed without a snapshot.
    pub missed: u64,
    /// The latest of them.
    pub last_miss: Option<Miss>,
}

/// A scheduled time that has passed without a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Miss {
    pub unix_ms: u64,
    pub cause: String,
}

/// A snapshot as users name it: `VOLUME@NAME`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SnapshotRef {
    pub volume: VolumeId,
    pub name: String,
}

/// A snapshot to take of one volume, or of several at one moment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotSpec {
    pub volumes: Vec<VolumeId>,
    pub name: String,
    /// Locks the snapshot until then.
    pub keep_until_unix_ms: Option<u64>,
    /// See [`DEFAULT_HOLD_MS`]. A single volume holds nothing.
    pub hold_ms: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    pub labels: Labels,
}

impl SnapshotSpec {
    /// An unlocked snapshot with the default hold.
    pub fn new(volumes: Vec<VolumeId>, name: impl Into<String>) -> Self {
        Self {
            volumes,
            name: name.into(),
            keep_until_unix_ms: None,
            hold_ms: DEFAULT_HOLD_MS,
            labels: Labels::new(),
        }
    }
}

/// The parameters of a clone. `None` takes the value of the snapshot or of its volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloneSpec {
    pub name: String,
    /// Bytes, at least the snapshot's size.
    pub size: Option<u64>,
    pub replicas: Option<u32>,
    /// `None` is one mirror, or as few as can hold the size.
    pub stripes: Option<u32>,
    pub chunk_size: Option<u32>,
    pub min_in_sync: Option<u32>,
    pub write_cache: Option<bool>,
    /// The gateway that is to serve the clone. `None` leaves it unexported.
    pub export: Option<String>,
    /// Changes of the inherited options, which are applied in the same step.
    #[serde(default, skip_serializing_if = "is_default")]
    pub options: OptionsChange,
}

/// An administrative request. Each is one raft entry, and changes nothing if it is refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(clippy::large_enum_variant, reason = "control requests are rare")]
pub enum SnapshotRequest {
    /// Begins a snapshot, which is pending until the owners have sealed it (S3).
    Create(SnapshotSpec),
    Delete(Vec<SnapshotRef>),
    /// Sets or extends a snapshot's lock.
    Lock {
        snapshot: SnapshotRef,
        keep_until_unix_ms: u64,
    },
    /// Returns a closed volume to `target`, and keeps its current state as the snapshot `keep_as`
    /// (S10).
    Rollback {
        target: SnapshotRef,
        keep_as: String,
    },
    Clone {
        origin: SnapshotRef,
        spec: CloneSpec,
    },
    /// Creates a volume whose origin is a backup of `spec.size` bytes (B8).
    Restore {
        backup: Box<BackupOrigin>,
        spec: Box<super::VolumeSpec>,
    },
    /// Has the owner of a clone copy the origin's blocks (S11).
    Flatten {
        volume: VolumeId,
    },
    /// The trash, and protection. Needs feature level 5.
    Trash(super::TrashRequest),
    /// Deletes a volume together with its snapshots.
    DeleteVolume {
        volume: VolumeId,
    },
    /// Makes the volumes one group with this schedule, or removes their schedules.
    SetSchedule {
        volumes: Vec<VolumeId>,
        schedule: Option<Schedule>,
    },
}
