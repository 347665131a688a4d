//! Standby volumes, which follow another cluster's backups (B9 to B11).

use proto_base::id::{Generation, VolumeId};
use serde::{Deserialize, Serialize};

use super::{BackupRef, HeldSnapshot, short_id};
use crate::cluster::{Schedule, SessionState, VolumeInfo, is_default};

/// The identity under which a volume is published (B10).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// The id of the first primary.
    pub first: VolumeId,
    pub promotion: u64,
}

/// Volumes that hosts cannot use, and that are updated and promoted together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standby {
    pub repository: String,
    /// Never empty.
    pub members: Vec<StandbyVolume>,
    /// The volumes were primaries, and their final backup is not published yet.
    pub is_demoting: bool,
    /// What the volumes hold, apart from an unfinished update.
    pub base: StandbyBase,
    /// The volumes' schedule, which resumes with a promotion.
    pub schedule: Option<Schedule>,
    /// The bandwidth limit of that schedule's backups, in bytes per second.
    pub schedule_limit: Option<u64>,
    /// The highest acceptable lag. `None` derives it from the primary's backups. Needs feature
    /// level 5.
    #[serde(default, skip_serializing_if = "is_default")]
    pub max_lag_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StandbyBase {
    Zeroes,
    /// The applied backup.
    Applied,
    /// The next update must compare every segment.
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyVolume {
    pub volume: VolumeId,
    /// The primary's name.
    pub source: String,
    pub applied: Option<AppliedBackup>,
    /// The backup of an unfinished update.
    pub target: Option<BackupRef>,
}

/// The newest backup that a standby holds completely.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedBackup {
    pub backup: BackupRef,
    pub promotion: u64,
    /// The volume that was backed up, and the layer of its snapshot.
    pub primary: (VolumeId, Generation),
    /// The primary was demoted, so no write followed.
    pub is_final: bool,
    /// When the primary took its snapshot. The standby's lag counts from then.
    pub unix_ms: u64,
    /// The standby's own snapshot with the same contents.
    pub snapshot: HeldSnapshot,
}

/// A volume that is to become a standby.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowedVolume {
    pub volume: VolumeId,
    /// The primary's name.
    pub source: String,
    /// [`Lineage::first`].
    pub lineage: VolumeId,
}

impl Standby {
    pub fn volumes(&self) -> Vec<VolumeId> {
        self.members.iter().map(|member| member.volume).collect()
    }

    pub fn member(&self, volume: VolumeId) -> Option<&StandbyVolume> {
        self.members.iter().find(|member| member.volume == volume)
    }

    /// The first member's applied backup. All members apply the same one.
    pub fn applied(&self) -> Option<&AppliedBackup> {
        self.members.first()?.applied.as_ref()
    }

    /// The first member's target.
    pub fn target(&self) -> Option<&BackupRef> {
        self.members.first()?.target.as_ref()
    }

    /// The name of the snapshots that end the unfinished update.
    pub fn target_snapshot(&self) -> Option<String> {
        self.target()
            .map(|target| format!("standby-{}", short_id(target.id)))
    }
}

impl VolumeInfo {
    /// Whether the volume has neither been opened nor has an origin, and so reads as zeroes.
    #[doc(hidden)]
    pub fn is_blank(&self) -> bool {
        self.session.state == SessionState::Never && self.snapshots.catalogue == 0
    }
}

/// The name of the snapshots in which the promotion with this job keeps what it rolls back.
pub fn before_promotion(job: uuid::Uuid) -> String {
    format!("before-promotion-{}", short_id(job))
}
