//! Holds and deletion (B5).
//!
//! A holder writes its hold, and then looks for the tombstone. Pruning sees the tombstone, and then looks for holds. At least
//! one of them therefore sees the other.

use proto::id::ClusterId;
use uuid::Uuid;

use crate::format::names::{HOLDS, Holder, Name};
use crate::{Backup, BackupId, Error, Repository};

impl Repository {
    /// Reads the marker of a backup that is not deleted. A hold that was written before this call protects the backup.
    pub(crate) async fn published(&self, cluster: ClusterId, id: BackupId) -> Result<Backup, Error> {
        // A tombstone outlives its marker, so the tombstone is read first.
        if self.exists(cluster, Name::Tombstone(id)).await? && !planted!(HoldIgnoresTombstone) {
            return Err(Error::UnknownBackup(id.to_string()));
        }
        self.marker(cluster, id).await.map_err(|error| unknown_if_missing(error, id))
    }

    /// Removes the hold of [`Self::reader`], if it exists.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn release(&self, cluster: ClusterId, id: BackupId, holder: Uuid) -> Result<(), Error> {
        self.store.delete(&Name::Hold(id, Holder::Reader(holder)).path(cluster)).await
    }

    /// Deletes a backup with all its volumes. [`Self::prune`] frees the space. Returns the number of readers whose holds keep
    /// the data for now. `force` removes those holds, so their reads may fail.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn delete(&self, cluster: ClusterId, id: BackupId, force: bool) -> Result<usize, Error> {
        self.put_flag(cluster, Name::Tombstone(id)).await?;
        let mut holds = self.objects(HOLDS, cluster).await?;
        holds.retain(|(name, _)| matches!(name, Name::Hold(held, Holder::Reader(_)) if *held == id));
        if !force {
            return Ok(holds.len());
        }
        for (_, hold) in holds {
            self.store.delete(&hold.path).await?;
        }
        Ok(0)
    }
}

pub(crate) fn unknown_if_missing(error: Error, id: BackupId) -> Error {
    match error {
        Error::Missing(_) => Error::UnknownBackup(id.to_string()),
        other => other,
    }
}
