//! The names of a repository's objects. A name that does not parse belongs to another program, and
//! is left alone.

use proto_base::id::{ClusterId, VolumeId};
use uuid::Uuid;

use super::pack::PackId;
use crate::BackupId;

pub(crate) const CONFIG: &str = "config";
pub(crate) const BACKUPS: &str = "backups";
pub(crate) const PACKS: &str = "packs";
pub(crate) const COMPACTED: &str = "compacted";
pub(crate) const HOLDS: &str = "holds";
pub(crate) const DAMAGED: &str = "damaged";
const SENTINEL: &str = "/zz-sentinel.";

/// An object in one cluster's part of the repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Name {
    Marker(BackupId),
    /// The backup is deleted, even if its marker exists or arrives later.
    Tombstone(BackupId),
    /// The volume claims to be its lineage's primary (B10).
    Claim(Claim),
    Pack(PackId),
    /// A copy of a pack without its unused blobs. The number distinguishes copies.
    Compacted(PackId, u64),
    /// The file of a directory store that a crash has left before it became this pack.
    Partial(PackId, u64),
    /// Keeps the backup's data, even if the backup is deleted (B5).
    Hold(BackupId, Holder),
    /// The reader's hold was written before the backup was deleted, so it is effective (B5).
    Confirmation(BackupId, Uuid),
    /// The backup must not be deleted before this time, in Unix milliseconds (B13).
    Lock(BackupId, u64),
    /// Holds the time of the backup's newest lock, so that it is found without a listing (B14).
    LockPointer(BackupId),
    /// It is written only to read the store's clock from its date.
    Clock,
    /// New backups must not use the pack (B6).
    Damaged(PackId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Holder {
    /// A backup job of the owning cluster. Only pruning removes its holds.
    Job(BackupId),
    /// A reader anywhere, which removes its own hold.
    Reader(Uuid),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Claim {
    pub lineage: VolumeId,
    pub promotion: u64,
    pub volume: VolumeId,
}

/// One cluster's objects of one kind.
pub(crate) fn folder(kind: &str, cluster: ClusterId) -> String {
    format!("{kind}/{}", cluster.0.simple())
}

/// The compacted copies of one pack.
pub(crate) fn copies(cluster: ClusterId, pack: PackId) -> String {
    format!("{}/{pack}", folder(COMPACTED, cluster))
}

/// A sentinel sorts after every other object in its folder (B14).
pub(crate) fn sentinel(folder: &str, number: u64) -> String {
    format!("{folder}{SENTINEL}{number:016x}")
}

pub(crate) fn is_sentinel(path: &str) -> bool {
    path.contains(SENTINEL)
}

impl Name {
    pub fn path(self, cluster: ClusterId) -> String {
        let (kind, rest) = match self {
            Self::Marker(id) => (BACKUPS, id.0.simple().to_string()),
            Self::Tombstone(id) => (BACKUPS, format!("{}.deleted", id.0.simple())),
            Self::Claim(Claim {
                lineage,
                promotion,
                volume,
            }) => (
                BACKUPS,
                format!(
                    "{}.promoted.{promotion:016x}.{}",
                    lineage.0.simple(),
                    volume.0.simple()
                ),
            ),
            Self::Pack(pack) => (PACKS, pack.to_string()),
            Self::Compacted(pack, copy) => (COMPACTED, format!("{pack}/{copy:016x}")),
            Self::Partial(pack, number) => (PACKS, format!("{pack}.partial.{number:016x}")),
            Self::Hold(id, Holder::Job(job)) => {
                (HOLDS, format!("{}.job.{}", id.0.simple(), job.0.simple()))
            }
            Self::Hold(id, Holder::Reader(reader)) => (
                HOLDS,
                format!("{}.reader.{}", id.0.simple(), reader.simple()),
            ),
            Self::Confirmation(id, reader) => (
                HOLDS,
                format!("{}.confirmed.{}", id.0.simple(), reader.simple()),
            ),
            Self::Lock(id, until_unix_ms) => (
                HOLDS,
                format!("{}.locked.{until_unix_ms:016x}", id.0.simple()),
            ),
            Self::LockPointer(id) => (HOLDS, format!("{}.locked", id.0.simple())),
            Self::Clock => (HOLDS, "clock".to_owned()),
            Self::Damaged(pack) => (DAMAGED, pack.to_string()),
        };
        format!("{}/{rest}", folder(kind, cluster))
    }

    pub fn parse(path: &str) -> Option<(ClusterId, Self)> {
        let parts: Vec<&str> = path.split(['/', '.']).collect();
        let [kind, cluster, rest @ ..] = &parts[..] else {
            return None;
        };
        let uuid = |text: &str| Uuid::try_parse(text).ok();
        let id = |text: &str| uuid(text).map(BackupId);
        let number = |text: &str| u64::from_str_radix(text, 16).ok();
        let name = match (*kind, rest) {
            (BACKUPS, [backup]) => Self::Marker(id(backup)?),
            (BACKUPS, [backup, "deleted"]) => Self::Tombstone(id(backup)?),
            (BACKUPS, [lineage, "promoted", promotion, volume]) => Self::Claim(Claim {
                lineage: VolumeId(uuid(lineage)?),
                promotion: number(promotion)?,
                volume: VolumeId(uuid(volume)?),
            }),
            (PACKS, [pack]) => Self::Pack(PackId::parse(pack)?),
            (PACKS, [pack, "partial", file]) => Self::Partial(PackId::parse(pack)?, number(file)?),
            (COMPACTED, [pack, copy]) => Self::Compacted(PackId::parse(pack)?, number(copy)?),
            (HOLDS, [backup, "job", job]) => Self::Hold(id(backup)?, Holder::Job(id(job)?)),
            (HOLDS, [backup, "reader", reader]) => {
                Self::Hold(id(backup)?, Holder::Reader(uuid(reader)?))
            }
            (HOLDS, [backup, "confirmed", reader]) => {
                Self::Confirmation(id(backup)?, uuid(reader)?)
            }
            (HOLDS, [backup, "locked", until]) => Self::Lock(id(backup)?, number(until)?),
            (HOLDS, [backup, "locked"]) => Self::LockPointer(id(backup)?),
            (HOLDS, ["clock"]) => Self::Clock,
            (DAMAGED, [pack]) => Self::Damaged(PackId::parse(pack)?),
            _ => return None,
        };
        let cluster = ClusterId(uuid(cluster)?);
        (name.path(cluster) == path).then_some((cluster, name))
    }
}
