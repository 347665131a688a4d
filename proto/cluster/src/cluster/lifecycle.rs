//! What has happened to a volume since its creation, apart from its data.

use super::TrashEntry;

/// Whether a volume is protected, deleted, borrowed or partly imported. The default is none of
/// these.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lifecycle {
    /// Its user has deleted the volume, and it stays in the trash or for its clones (S9). It was
    /// renamed, which freed its name.
    pub hidden: bool,
    /// Set while the hidden volume is in the trash.
    pub trash: Option<Box<TrashEntry>>,
    /// The volume would be gone without the trash, so it counts against no pool and no quota. Its
    /// tombstone keeps the mark.
    pub reclaimable: bool,
    /// It was purged from the trash early, to make room.
    pub evicted: bool,
    /// It cannot be deleted, rolled back or overwritten.
    pub protected: bool,
    /// See [`VolumeInfo::borrower`](super::VolumeInfo::borrower).
    pub claim: Option<String>,
    /// An import has begun to write and has not finished.
    pub import_incomplete: bool,
}

impl Lifecycle {
    /// Whether the volume is deleted for good, and stays only because clones read from it.
    pub fn is_only_for_clones(&self) -> bool {
        self.hidden && self.trash.is_none()
    }
}
