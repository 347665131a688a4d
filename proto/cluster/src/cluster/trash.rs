//! The trash, which keeps deleted volumes for a time, and the protection of volumes. Both need
//! feature level 5.

use proto_base::id::VolumeId;
use serde::{Deserialize, Serialize};

use super::{ClusterView, Refused, VolumeInfo, VolumeIs, VolumeState};
use crate::level::FeatureLevel;

/// The key of the setting that holds [`ClusterView::trash_ms`].
pub const TRASH_SETTING: &str = "trash-ms";
/// What `cluster init` sets: one day.
pub const DEFAULT_TRASH_MS: u64 = 24 * 3_600_000;
/// The longest time in the trash: 366 days.
pub const MAX_TRASH_MS: u64 = 366 * DEFAULT_TRASH_MS;
/// Most volumes in one [`TrashRequest::Purge`], which keeps it within a log entry. Senders split a
/// longer list.
pub const MAX_PURGED: usize = 1024;

/// The CSI driver's mark on a volume that Kubernetes has deleted, and that remains for its
/// snapshots.
pub const CSI_DELETED_LABEL: &str = "csi/deleted";
/// The labels by which the Proxmox plugin finds a disk. Together they must be unique.
pub const PROXMOX_STORAGE_LABEL: &str = "proxmox/storage";
pub const PROXMOX_DISK_LABEL: &str = "proxmox/disk";
/// Marks a temporary clone through which Proxmox reads a snapshot.
const PROXMOX_VIEW_LABEL: &str = "proxmox/view-of";

/// What the trash records about a volume in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashEntry {
    /// The name that the volume had.
    pub name: String,
    /// The log index of the deletion, which orders the entries whatever the clocks did.
    pub sequence: u64,
    /// The leader's wall clock, for display only.
    pub deleted_unix_ms: u64,
    pub keep_ms: u64,
    /// When the entry expires, on the cluster clock.
    pub until_clock_ms: u64,
}

impl TrashEntry {
    /// When the entry expires, if the wall clock was right and the cluster has had a leader since
    /// the deletion.
    pub fn until_unix_ms(&self) -> u64 {
        self.deleted_unix_ms.saturating_add(self.keep_ms)
    }
}

/// A request about the trash or about a volume's protection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum TrashRequest {
    /// Moves a volume to the trash. It is deleted for good if [`ClusterView::trash_ms_of`] is 0.
    Delete {
        volume: VolumeId,
        with_snapshots: bool,
    },
    /// Takes a volume out of the trash, and gives it this name. A volume that CSI keeps for its
    /// snapshots keeps its name.
    Undelete { volume: VolumeId, name: String },
    /// Deletes those of the volumes that are in the trash for good. `needs_room` is the cause, for
    /// the event.
    ///
    /// It spares an entry whose sequence is above `through`: that volume was undeleted and deleted
    /// again meanwhile.
    Purge {
        volumes: Vec<VolumeId>,
        through: u64,
        needs_room: bool,
    },
    /// Sets the time for later deletions. 0 turns the trash off.
    SetTime { keep_ms: u64 },
    /// Turns a volume's protection on or off.
    Protect { volume: VolumeId, on: bool },
}

/// The entries among `volumes`, oldest first.
pub fn trash_among<'a>(
    volumes: impl IntoIterator<Item = &'a VolumeInfo>,
) -> Vec<(&'a VolumeInfo, &'a TrashEntry)> {
    let mut entries: Vec<(&VolumeInfo, &TrashEntry)> = volumes
        .into_iter()
        .filter_map(|volume| Some((volume, volume.lifecycle.trash.as_deref()?)))
        .collect();
    entries.sort_by_key(|(_, entry)| entry.sequence);
    entries
}

#[doc(hidden)]
impl ClusterView {
    /// How long the trash would keep the volume if it were deleted now.
    ///
    /// The trash takes no volume whose contents are unfinished. It takes no live restore either,
    /// which would lock its backup, and no view of Proxmox, which would only hold the space of its
    /// snapshot.
    pub fn trash_ms_of(&self, volume: &VolumeInfo) -> u64 {
        let is_unfinished = volume.state != VolumeState::Ready
            || volume.is_incomplete()
            || volume.snapshots.restore.is_some()
            || volume.labels().contains_key(PROXMOX_VIEW_LABEL)
            || self.backups.restore_of(volume.id).is_some()
            || self
                .backups
                .standby_of(volume.id)
                .is_some_and(|standby| standby.target().is_some());
        if self.feature_level < FeatureLevel::TRASH || volume.is_deleted() || is_unfinished {
            0
        } else {
            self.trash_ms
        }
    }
}

#[doc(hidden)]
impl VolumeInfo {
    /// The name that Proxmox or Kubernetes users know the volume by: its disk, or its claim as
    /// `NAMESPACE/NAME`.
    pub fn alias(&self) -> Option<String> {
        let labels = self.labels();
        if let Some(disk) = labels.get(PROXMOX_DISK_LABEL) {
            return Some(disk.clone());
        }
        Some(format!(
            "{}/{}",
            labels.get("kubernetes.io/namespace")?,
            labels.get("kubernetes.io/claim")?
        ))
    }

    /// Whether the volume is ready, and anything but the trash needs it.
    pub fn is_needed(&self) -> bool {
        self.state == VolumeState::Ready && !self.lifecycle.reclaimable
    }

    /// Whether Kubernetes has deleted the volume, which goes to the trash only with its last
    /// snapshot.
    pub fn is_kept_by_csi(&self) -> bool {
        !self.is_deleted() && self.labels().contains_key(CSI_DELETED_LABEL)
    }

    /// # Errors
    /// If the volume must not be deleted, rolled back or overwritten.
    pub fn check_unprotected(&self) -> Result<(), Refused> {
        if !self.lifecycle.protected {
            return Ok(());
        }
        Err(Refused::volume(&self.name, VolumeIs::Protected))
    }
}
