//! Holds and deletion (B5).
//!
//! A holder writes its hold, and then looks for the tombstone. Pruning sees the tombstone, and then looks for holds. At least
//! one of them therefore sees the other. A reader that saw no tombstone records that in a confirmation. Only a confirmed
//! hold lets the reader's next attempt open a backup that has been deleted since.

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

    /// Holds a backup for a reader. Returns the marker, and whether the hold is effective.
    pub(crate) async fn hold(&self, cluster: ClusterId, id: BackupId, holder: Uuid) -> Result<(Backup, bool), Error> {
        let (hold, confirmation) = (Name::Hold(id, Holder::Reader(holder)), Name::Confirmation(id, holder));
        let is_resumed = self.exists(cluster, hold).await?;
        if is_resumed && (self.exists(cluster, confirmation).await? || planted!(UnconfirmedHoldTrusted)) {
            return Ok((self.marker(cluster, id).await.map_err(|error| unknown_if_missing(error, id))?, true));
        }
        let protected = is_resumed || self.put_flag_if_writable(cluster, hold).await?;
        match self.published(cluster, id).await {
            Ok(backup) => {
                if protected {
                    self.put_flag_if_writable(cluster, confirmation).await?;
                }
                Ok((backup, protected))
            }
            Err(error) => {
                // An earlier attempt's hold stays, because its confirmation may still arrive.
                if protected && !is_resumed && !error.is_transient() {
                    self.release(cluster, id, holder).await?;
                }
                Err(error)
            }
        }
    }

    /// Returns false if the store is read-only or full.
    async fn put_flag_if_writable(&self, cluster: ClusterId, name: Name) -> Result<bool, Error> {
        match self.put_flag(cluster, name).await {
            Err(Error::Denied(_) | Error::Full(_)) => Ok(false),
            written => written.map(|()| true),
        }
    }

    /// Removes the hold of [`Self::reader`], if it exists.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn release(&self, cluster: ClusterId, id: BackupId, holder: Uuid) -> Result<(), Error> {
        self.store.delete(&Name::Confirmation(id, holder).path(cluster)).await?;
        self.store.delete(&Name::Hold(id, Holder::Reader(holder)).path(cluster)).await
    }

    /// Deletes a backup with all its volumes. [`Self::prune`] frees the space. Returns the number of readers whose holds keep
    /// the data for now. `force` removes those holds, so their reads may fail.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn delete(&self, cluster: ClusterId, id: BackupId, force: bool) -> Result<usize, Error> {
        self.put_flag(cluster, Name::Tombstone(id)).await?;
        let reader = |(name, _)| match name {
            Name::Hold(held, Holder::Reader(reader)) if held == id => Some(reader),
            _ => None,
        };
        let readers: Vec<Uuid> = self.objects(HOLDS, cluster).await?.into_iter().filter_map(reader).collect();
        if !force {
            return Ok(readers.len());
        }
        for reader in readers {
            self.release(cluster, id, reader).await?;
        }
        Ok(0)
    }
}

fn unknown_if_missing(error: Error, id: BackupId) -> Error {
    match error {
        Error::Missing(_) => Error::UnknownBackup(id.to_string()),
        other => other,
    }
}
