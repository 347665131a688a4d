//! Reads markers, and finds backups by name.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::{FutureExt, StreamExt, stream};
use proto::id::{ClusterId, VolumeId};
use proto::text::printable;

use crate::format::names::{BACKUPS, Claim, Name};
use crate::format::pack::MAX_BLOB_BYTES;
use crate::repository::Markers;
use crate::{Backup, BackupId, Error, PARALLEL_REQUESTS, Repository, VolumeRecord, tree};

/// The backups of every cluster in a repository.
#[derive(Clone, Debug, Default)]
pub struct Listing {
    /// Oldest first.
    pub backups: Vec<Arc<Backup>>,
    /// Backups whose markers are damaged. They can only be deleted.
    pub unreadable: Vec<(ClusterId, BackupId)>,
    pub(crate) claims: Vec<(ClusterId, Claim)>,
}

impl Repository {
    /// Lists the markers, and reads those that this handle has not seen yet.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn list(&self) -> Result<Listing, Error> {
        let objects = self.store.list(BACKUPS).await?;
        let names: BTreeSet<_> = objects.iter().filter_map(|object| Name::parse(&object.path)).collect();
        let cached = self.markers.lock().expect("no holder of the lock panics").clone();
        let mut reads = Vec::new();
        let mut markers = Markers::new();
        let mut claims = Vec::new();
        for &(cluster, name) in &names {
            if let Name::Claim(claim) = name {
                claims.push((cluster, claim));
            }
            let Name::Marker(id) = name else { continue };
            if names.contains(&(cluster, Name::Tombstone(id))) {
                continue;
            }
            match cached.get(&(cluster, id)) {
                Some(backup) => _ = markers.insert((cluster, id), backup.clone()),
                None => reads.push(async move { ((cluster, id), self.marker(cluster, id).await) }.boxed()),
            }
        }
        let mut unreadable = Vec::new();
        let mut reads = stream::iter(reads).buffered(PARALLEL_REQUESTS);
        while let Some((key, read)) = reads.next().await {
            match read {
                Ok(backup) => _ = markers.insert(key, Arc::new(backup)),
                // It was deleted and pruned meanwhile.
                Err(Error::Missing(_)) => {}
                Err(Error::Damaged { .. }) => unreadable.push(key),
                Err(error) => return Err(error),
            }
        }
        let mut backups: Vec<_> = markers.values().cloned().collect();
        backups.sort_by_key(|backup| (backup.sequence, backup.volumes[0].snapshot.unix_ms));
        *self.markers.lock().expect("no holder of the lock panics") = markers;
        Ok(Listing { backups, unreadable, claims })
    }

    /// Reads a marker, whether or not the backup is deleted.
    pub(crate) async fn marker(&self, cluster: ClusterId, id: BackupId) -> Result<Backup, Error> {
        let path = Name::Marker(id).path(cluster);
        let sealed = self.store.get(&path, 0..2 * MAX_BLOB_BYTES as u64).await?;
        let json = self.keys.open_marker(&sealed).ok_or_else(|| Error::damaged(&path, "it fails authentication"))?;
        let backup: Backup = serde_json::from_slice(&json).map_err(|_| Error::damaged(&path, "it is not a marker"))?;
        if (backup.cluster, backup.id) != (cluster, id) {
            return Err(Error::damaged(path, "it is the marker of another backup"));
        }
        let fits = |volume: &VolumeRecord| volume.spec.size <= tree::max_volume_bytes(self.geometry);
        if backup.volumes.is_empty() || backup.volumes.len() != backup.roots.len() || !backup.volumes.iter().all(fits) {
            return Err(Error::damaged(path, "its list of volumes is invalid"));
        }
        Ok(backup)
    }
}

impl Listing {
    /// Finds `VOLUME@ID` or `VOLUME@latest`. Returns the backup, and the volume's position in it.
    ///
    /// # Errors
    /// [`Error::UnknownBackup`], or [`Error::Damaged`] if a damaged marker may be the one that is meant.
    pub fn find(&self, name: &str) -> Result<(Arc<Backup>, usize), Error> {
        let unknown = || Error::UnknownBackup(printable(name));
        let (volume, id) = name.rsplit_once('@').ok_or_else(unknown)?;
        if id == "latest" {
            if let Some((_, id)) = self.unreadable.first() {
                return Err(Error::Invalid(format!(
                    "the marker of backup {id} is damaged, so the latest backup is unknown; name a backup by its id, or \
                     delete {}@{id}",
                    printable(volume)
                )));
            }
            let named = self.volumes().filter(|(_, _, record)| record.spec.name == volume);
            let named: Vec<_> = named.collect();
            let lineage = named.last().ok_or_else(unknown)?.2.lineage;
            return newest(named.into_iter(), lineage).ok_or_else(unknown);
        }
        if let Some(&(cluster, id)) = self.unreadable.iter().find(|(_, other)| other.matches(id)) {
            return Err(Error::damaged(Name::Marker(id).path(cluster), "it is not a valid marker"));
        }
        let found = self.volumes().find(|(backup, _, record)| backup.id.matches(id) && record.spec.name == volume);
        found.map(|(backup, position, _)| (backup.clone(), position)).ok_or_else(unknown)
    }

    /// Like [`Self::find`], but also finds a backup whose marker is damaged.
    ///
    /// # Errors
    /// [`Error::UnknownBackup`].
    pub fn find_id(&self, name: &str) -> Result<(ClusterId, BackupId), Error> {
        let id = name.rsplit_once('@').map_or(name, |(_, id)| id);
        match self.unreadable.iter().find(|(_, other)| other.matches(id)) {
            Some(found) => Ok(*found),
            None => self.find(name).map(|(backup, _)| (backup.cluster, backup.id)),
        }
    }

    /// The newest backup of a lineage's current primary. A former primary's later backups do not count.
    pub fn latest(&self, lineage: VolumeId) -> Option<(Arc<Backup>, usize)> {
        newest(self.volumes(), lineage)
    }

    /// Every volume of every backup, oldest first, with its position in the backup.
    pub fn volumes(&self) -> impl DoubleEndedIterator<Item = (&Arc<Backup>, usize, &VolumeRecord)> {
        self.backups.iter().flat_map(|backup| backup.volumes.iter().enumerate().map(move |(at, it)| (backup, at, it)))
    }
}

fn newest<'a>(
    volumes: impl Iterator<Item = (&'a Arc<Backup>, usize, &'a VolumeRecord)>,
    lineage: VolumeId,
) -> Option<(Arc<Backup>, usize)> {
    let newest =
        volumes.filter(|(_, _, record)| record.lineage == lineage).max_by_key(|(_, _, it)| (it.promotion, it.id));
    newest.map(|(backup, position, _)| (backup.clone(), position))
}
