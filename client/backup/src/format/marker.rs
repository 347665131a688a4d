//! The marker: the object that publishes a backup of one volume, or of a consistency group.

use std::fmt;

use proto_base::id::{ClusterId, Generation, VolumeId};
use proto_cluster::cluster::VolumeSpec;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::page::Pointer;

/// The hexadecimal digits of an id that a backup's name shows.
const SHORT_ID_DIGITS: usize = 12;

/// A backup, and the job that makes it. It must be a random UUID, because names show only its first
/// digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct BackupId(pub Uuid);

/// A published backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    pub id: BackupId,
    /// The cluster that made it.
    pub cluster: ClusterId,
    /// Higher than that of every backup that existed when the job began. It orders backups without
    /// a clock.
    pub sequence: u64,
    /// The volumes were demoted, so no write follows this backup.
    #[serde(rename = "final")]
    pub is_final: bool,
    /// A schedule made it, and may delete it.
    pub scheduled: bool,
    /// The bytes that the job read from the snapshots.
    pub read_bytes: u64,
    /// The bytes that the job added to the repository.
    pub stored_bytes: u64,
    pub volumes: Vec<VolumeRecord>,
    /// The root page of each volume's tree; `None` for a volume of zeroes.
    pub(crate) roots: Vec<Option<Pointer>>,
}

/// One volume of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    pub id: VolumeId,
    /// The id of the first primary. A standby inherits it, and any other volume has its own id
    /// here.
    pub lineage: VolumeId,
    /// The number of promotions in the lineage.
    pub promotion: u64,
    /// The name of the provisioner that owned the volume. md99 0.5.0 and earlier record none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The name, geometry and key slots. The size is the snapshot's.
    pub spec: VolumeSpec,
    pub snapshot: SnapshotRecord,
}

/// The snapshot that a backup copies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotRecord {
    pub name: String,
    pub layer: Generation,
    /// When the snapshot was taken.
    pub unix_ms: u64,
}

impl fmt::Display for BackupId {
    /// The short form, as in a backup's name.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.simple().to_string()[..SHORT_ID_DIGITS])
    }
}

/// Whether `text` is the short form of a backup's or a volume's id, the whole id or anything in
/// between.
pub fn abbreviates(text: &str, id: Uuid) -> bool {
    let digits = text.replace('-', "").to_ascii_lowercase();
    digits.len() >= SHORT_ID_DIGITS && id.simple().to_string().starts_with(&digits)
}

impl VolumeRecord {
    /// Whether `text` is the id of the volume or of its lineage.
    pub(crate) fn has_id(&self, text: &str) -> bool {
        abbreviates(text, self.id.0) || abbreviates(text, self.lineage.0)
    }
}

impl BackupId {
    /// Whether `text` is the short form, the whole id or anything in between.
    pub(crate) fn matches(self, text: &str) -> bool {
        abbreviates(text, self.0)
    }
}

impl Backup {
    /// `VOLUME@ID`, by which users name one volume of the backup.
    pub fn name(&self, volume: usize) -> String {
        format!(
            "{}@{}",
            proto_base::text::printable(&self.volumes[volume].spec.name),
            self.id
        )
    }

    /// The position of the volume with this name in [`Self::volumes`].
    pub fn position(&self, name: &str) -> Option<usize> {
        self.volumes
            .iter()
            .position(|volume| volume.spec.name == name)
    }
}
