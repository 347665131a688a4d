//! Released names that the product no longer uses. Each forwards to the item that replaced it.

use crate::data::plane::{creation_mode, holds_no_replica};
use crate::replica::layout::MapPage;
use crate::replica::{Create, DiskData, DiskError, DiskIo, OpenError};
use crate::store::{Engine, Found, MemFiles, ReplicaFiles};

/// Identifies a page-cache generation.
pub type Era = [u8; 16];

/// How to create a replica that has no metadata. Existing data is kept, but not trusted.
pub fn made_as(found: Found, otherwise: Create) -> Create {
    creation_mode(found, otherwise)
}

/// Whether the files hold no replica, or only remains that are safe to overwrite.
pub fn is_unmade(error: &OpenError) -> bool {
    holds_no_replica(error)
}

impl MapPage {
    /// Marks block `i` as unverified.
    pub fn distrust(&mut self, i: usize) {
        self.mark_unverified(i);
    }

    /// Marks block `i` as bad. It is unverified, and its contents must never be accepted.
    pub fn disown(&mut self, i: usize) {
        self.mark_bad(i);
    }
}

impl ReplicaFiles {
    /// The current page-cache generation, for a core that is about to open.
    pub fn era(&self) -> Era {
        self.cache_generation()
    }

    /// Ends the page-cache generation, because a failed sync may have dropped writes.
    pub fn end_era(&self) {
        self.end_cache_generation();
    }
}

impl MemFiles {
    /// The current page-cache generation.
    pub fn era(&self) -> Era {
        self.cache_generation()
    }

    /// Ends the page-cache generation.
    pub fn end_era(&self) {
        self.end_cache_generation();
    }
}

impl Engine {
    /// Executes the operation inline if it is unlikely to block. Otherwise returns `None`.
    pub fn in_place(
        &mut self,
        files: &ReplicaFiles,
        io: &DiskIo,
    ) -> Option<Result<DiskData, DiskError>> {
        self.run_inline(files, io)
    }
}
