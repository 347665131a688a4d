//! Holds and deletion (B5).
//!
//! A holder writes its hold, and then looks for the tombstone. Pruning sees the tombstone, and then
//! looks for holds. At least one of them therefore sees the other. A reader that saw no tombstone
//! records that in a confirmation. Only a confirmed hold lets the reader's next attempt open a
//! backup that has been deleted since.

use std::collections::BTreeSet;

use proto_base::id::ClusterId;
use uuid::Uuid;

use crate::evidence::{Proof, pause, read_twice};
use crate::format::names::{HOLDS, Holder, Name};
use crate::listing::MAX_MARKER_BYTES;
use crate::{Backup, BackupId, Coordinator, Error, Reply, Repository};

/// A backup that a reader has opened.
pub(crate) struct OpenedBackup {
    pub backup: Backup,
    /// The reader has an effective hold, so pruning keeps the data.
    pub protected: bool,
}

impl Repository {
    /// Reads the marker of a backup that is not deleted. A hold that was written before this call
    /// protects the backup.
    pub(crate) async fn published(
        &self,
        cluster: ClusterId,
        id: BackupId,
    ) -> Result<Backup, Error> {
        // A tombstone outlives its marker, so the tombstone is read first.
        if self.exists(cluster, Name::Tombstone(id)).await? && !planted!(HoldIgnoresTombstone) {
            return Err(Error::UnknownBackup(id.to_string()));
        }
        self.unpruned(cluster, id).await
    }

    /// Reads the marker of a backup that may be deleted. Pruning removes a marker before its data.
    pub(crate) async fn unpruned(&self, cluster: ClusterId, id: BackupId) -> Result<Backup, Error> {
        let mut read = self.marker(cluster, id).await;
        if read.as_ref().is_err_and(Error::is_damage) {
            pause(self.reread_pause).await;
            read = self.marker(cluster, id).await;
        }
        match read {
            Err(Error::Missing(_)) => Err(Error::UnknownBackup(id.to_string())),
            read => read,
        }
    }

    /// Holds a backup for a reader.
    ///
    /// 1. If an earlier attempt has confirmed the hold, reads the marker and ignores a tombstone.
    /// 2. Otherwise writes the hold, unless it exists or the store cannot be written.
    /// 3. Looks for the tombstone, and reads the marker (B5).
    /// 4. Writes the confirmation.
    ///
    /// A crash between steps 2 and 4 leaves a hold that pruning may have missed. It has no
    /// confirmation, so the next attempt repeats step 3.
    pub(crate) async fn hold(
        &self,
        cluster: ClusterId,
        id: BackupId,
        holder: Uuid,
    ) -> Result<OpenedBackup, Error> {
        let hold = Name::Hold(id, Holder::Reader(holder));
        let confirmation = Name::Confirmation(id, holder);
        let is_resumed = self.exists(cluster, hold).await?;
        if is_resumed
            && (self.exists(cluster, confirmation).await? || planted!(UnconfirmedHoldTrusted))
        {
            return Ok(OpenedBackup {
                backup: self.unpruned(cluster, id).await?,
                protected: true,
            });
        }
        let protected = is_resumed || self.put_flag_if_writable(cluster, hold).await?;
        match self.published(cluster, id).await {
            Ok(backup) => {
                if protected {
                    self.put_flag_if_writable(cluster, confirmation).await?;
                }
                Ok(OpenedBackup { backup, protected })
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

    /// Renews a reader's hold. Pruning removes the hold on a deleted backup after 30 days without a
    /// renewal.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn renew(&self, cluster: ClusterId, id: BackupId, holder: Uuid) -> Result<(), Error> {
        let hold = Name::Hold(id, Holder::Reader(holder));
        if self.exists(cluster, Name::Tombstone(id)).await? && self.exists(cluster, hold).await? {
            self.put_flag(cluster, hold).await?;
        }
        Ok(())
    }

    /// Removes the hold of [`Self::reader`], if it exists.
    ///
    /// The confirmation goes first. A crash in between thus leaves no confirmation that would vouch
    /// for a later hold of the same reader (B5).
    ///
    /// # Errors
    /// Those of the store.
    pub async fn release(
        &self,
        cluster: ClusterId,
        id: BackupId,
        holder: Uuid,
    ) -> Result<(), Error> {
        self.store
            .delete(&Name::Confirmation(id, holder).path(cluster))
            .await?;
        self.store
            .delete(&Name::Hold(id, Holder::Reader(holder)).path(cluster))
            .await
    }

    /// Deletes a backup with all its volumes. [`Self::prune`] frees the space. Returns the number
    /// of readers whose holds keep the data for now. `force` removes those holds, so their reads
    /// may fail. The backup may be deleted already.
    ///
    /// # Errors
    /// [`Error::Locked`], even with `force`, and those of the store. [`Error::Full`] only if the
    /// store refuses every write, and the backup has a hold.
    pub async fn delete(
        &self,
        cluster: ClusterId,
        id: BackupId,
        force: bool,
    ) -> Result<usize, Error> {
        self.delete_in_job(cluster, id, force, None).await
    }

    /// Like [`Self::delete`]. With the `coordinator` of the backup's cluster, the holds of ended
    /// jobs do not count.
    ///
    /// 1. Refuses a locked backup (B13).
    /// 2. Writes the tombstone, which deletes the backup. In a full store, removes the marker.
    /// 3. With `force`, removes the readers' holds. After a crash before that, the backup is
    ///    deleted and its data is still held, and the call can be repeated (B5).
    ///
    /// # Errors
    /// As for [`Self::delete`], and those of the coordinator.
    pub fn delete_in_job<'a>(
        &'a self,
        cluster: ClusterId,
        id: BackupId,
        force: bool,
        coordinator: Option<&'a dyn Coordinator>,
    ) -> Reply<'a, usize> {
        Box::pin(async move {
            self.check_unlocked(cluster, id).await?;
            if !self.put_tombstone(cluster, id).await? {
                self.delete_marker(cluster, id, force, coordinator).await?;
            }
            let readers = self.readers(cluster, id).await?;
            if !force {
                return Ok(readers.len());
            }
            for reader in readers {
                self.release(cluster, id, reader).await?;
            }
            Ok(0)
        })
    }

    /// Deletes a backup in a store that has no room for its tombstone. A hold protects nothing
    /// without the marker, so the backup must have no holder.
    ///
    /// 1. Refuses if another job that may be running holds the backup, or a reader without `force`.
    /// 2. Reads the marker, and removes it.
    /// 3. Tries the tombstone again. If it fits now, and a new hold or a lock has appeared since
    ///    step 1, writes the marker back so that pruning keeps the data (B5).
    ///
    /// A crash after step 2 leaves the backup deleted without its marker. A reader that arrived in
    /// between may then get errors, but never wrong data (B6).
    async fn delete_marker(
        &self,
        cluster: ClusterId,
        id: BackupId,
        force: bool,
        coordinator: Option<&dyn Coordinator>,
    ) -> Result<(), Error> {
        let holders = self.holders(cluster, id).await?;
        let running = match coordinator {
            Some(coordinator) => Some(coordinator.running().await?),
            None => None,
        };
        for holder in &holders {
            let cause = match holder {
                Holder::Reader(_) if !force => {
                    "a reader holds it (a forced deletion removes that hold)"
                }
                Holder::Job(job)
                    if *job != id
                        && running.as_ref().is_none_or(|running| running.contains(job)) =>
                {
                    "a backup job holds it (end that job, and prune in its cluster)"
                }
                _ => continue,
            };
            return Err(Error::Full(format!(
                "backup {id} cannot be deleted while {cause}"
            )));
        }
        let path = Name::Marker(id).path(cluster);
        let marker = match read_twice(|| self.store.get(&path, 0..MAX_MARKER_BYTES)).await {
            Err(Error::Missing(_)) => return Ok(()),
            read => read?,
        };
        self.store.delete(&path).await?;
        // If the store has gained room meanwhile, a new holder or a lock may have read the marker.
        if !self.put_tombstone(cluster, id).await? {
            return Ok(());
        }
        let has_new_holder = !self.holders(cluster, id).await?.is_subset(&holders);
        if has_new_holder || self.check_unlocked(cluster, id).await.is_err() {
            self.store.put(&path, marker).await?;
        }
        Ok(())
    }

    /// Checks that a forced deletion of a deleted backup has a hold to remove.
    ///
    /// # Errors
    /// [`Error::UnknownBackup`], and those of the store.
    pub async fn check_held(&self, cluster: ClusterId, id: BackupId) -> Result<(), Error> {
        if self.readers(cluster, id).await?.is_empty() {
            return Err(Error::UnknownBackup(format!(
                "{id} (it is deleted; `cluster read-backup` can still read it)"
            )));
        }
        Ok(())
    }

    async fn holders(&self, cluster: ClusterId, id: BackupId) -> Result<BTreeSet<Holder>, Error> {
        let holder = |(name, _)| match name {
            Name::Hold(held, holder) if held == id => Some(holder),
            _ => None,
        };
        Ok(self
            .proven_objects(HOLDS, cluster, Proof::IfWritable)
            .await?
            .into_iter()
            .filter_map(holder)
            .collect())
    }

    async fn readers(&self, cluster: ClusterId, id: BackupId) -> Result<Vec<Uuid>, Error> {
        let reader = |holder| match holder {
            Holder::Reader(reader) => Some(reader),
            Holder::Job(_) => None,
        };
        Ok(self
            .holders(cluster, id)
            .await?
            .into_iter()
            .filter_map(reader)
            .collect())
    }
}
