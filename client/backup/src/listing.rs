//! Reads markers, and finds backups by name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::{FutureExt, StreamExt, stream};
use proto_base::id::{ClusterId, VolumeId};
use proto_base::text::printable;

use crate::evidence::{Proof, read_twice};
use crate::format::names::{BACKUPS, Claim, Name};
use crate::format::pack::MAX_BLOB_BYTES;
use crate::identity::{Entry, lineage_of};
use crate::repository::{Identified, Markers};
use crate::{Backup, BackupId, Error, PARALLEL_REQUESTS, Reply, Repository, VolumeRecord, tree};

/// No more of a marker is read.
pub(crate) const MAX_MARKER_BYTES: u64 = 2 * MAX_BLOB_BYTES as u64;

/// The backups of every cluster in a repository.
#[derive(Clone, Debug, Default)]
pub struct Listing {
    /// Oldest first.
    pub backups: Vec<Arc<Backup>>,
    /// Backups whose markers are damaged. They can only be deleted.
    pub unreadable: Vec<(ClusterId, BackupId)>,
    pub(crate) claims: Vec<(ClusterId, Claim)>,
    /// What the checkpoints say about the unreadable backups.
    identified: Identified,
    /// Deleted backups that still have their markers. `None` stands for a damaged marker.
    deleted: Identified,
}

impl Repository {
    /// Lists the markers, and reads those that this handle has not seen yet.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn list(&self) -> Result<Listing, Error> {
        self.read_listing(self.marker_names(Proof::Unneeded, &[]).await?)
            .await
    }

    /// Like [`Self::list`], but also asks by name for those `known` backups that the store's
    /// listing omits (B14).
    ///
    /// # Errors
    /// Those of the store.
    pub fn list_with<'a>(&'a self, known: &'a [(ClusterId, BackupId)]) -> Reply<'a, Listing> {
        Box::pin(async move {
            self.read_listing(self.marker_names(Proof::Unneeded, known).await?)
                .await
        })
    }

    /// Like [`Self::list`], for a caller that deletes or promotes (B14).
    ///
    /// # Errors
    /// [`Error::UnreliableListing`], and those of the store.
    pub fn list_proven(&self) -> Reply<'_, Listing> {
        Box::pin(async move {
            self.read_listing(self.marker_names(Proof::Required, &[]).await?)
                .await
        })
    }

    /// Like [`Listing::find`], but `VOLUME@ID` reads only the marker of that backup. Only the
    /// markers say which volumes they hold, so `VOLUME@latest` reads them all.
    ///
    /// # Errors
    /// Those of [`Listing::find`], and those of the store.
    #[doc(hidden)]
    pub fn find<'a>(&'a self, name: &'a str) -> Reply<'a, (Arc<Backup>, usize)> {
        Box::pin(async move {
            let mut names = self.marker_names(Proof::Unneeded, &[]).await?;
            if let Some((_, id)) = name.rsplit_once('@')
                && id != "latest"
            {
                names.retain(|(_, name)| {
                    matches!(name, Name::Marker(it) | Name::Tombstone(it) if it.matches(id))
                });
            }
            self.read_listing(names).await?.find(name)
        })
    }

    /// The markers, tombstones and claims of every cluster.
    pub(crate) async fn marker_names(
        &self,
        proof: Proof,
        known: &[(ClusterId, BackupId)],
    ) -> Result<BTreeSet<(ClusterId, Name)>, Error> {
        let objects = self.list_folder(BACKUPS, proof).await?;
        let mut names: BTreeSet<_> = objects
            .iter()
            .filter_map(|object| Name::parse(&object.path))
            .collect();
        let mut unlisted: BTreeMap<ClusterId, BTreeSet<Name>> = BTreeMap::new();
        for &(cluster, id) in known {
            if !names.contains(&(cluster, Name::Marker(id))) {
                unlisted
                    .entry(cluster)
                    .or_default()
                    .extend([Name::Marker(id), Name::Tombstone(id)]);
            }
        }
        for (cluster, wanted) in unlisted {
            let found = self.existing(cluster, wanted).await?;
            names.extend(found.into_iter().map(|name| (cluster, name)));
        }
        Ok(names)
    }

    async fn read_listing(&self, names: BTreeSet<(ClusterId, Name)>) -> Result<Listing, Error> {
        let cached = self
            .markers
            .lock()
            .expect("no holder of the lock panics")
            .clone();
        let mut reads = Vec::new();
        let mut markers = Markers::new();
        let mut claims = Vec::new();
        for &(cluster, name) in &names {
            if let Name::Claim(claim) = name {
                claims.push((cluster, claim));
            }
            let Name::Marker(id) = name else { continue };
            match cached.get(&(cluster, id)) {
                Some(backup) => _ = markers.insert((cluster, id), backup.clone()),
                None => reads
                    .push(async move { ((cluster, id), self.marker(cluster, id).await) }.boxed()),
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
        let is_deleted = |&(cluster, id): &(ClusterId, BackupId)| {
            names.contains(&(cluster, Name::Tombstone(id)))
        };
        let mut deleted: Identified = unreadable
            .iter()
            .copied()
            .filter(is_deleted)
            .map(|key| (key, None))
            .collect();
        unreadable.retain(|key| !is_deleted(key));
        let mut backups = Vec::new();
        for (key, backup) in &markers {
            if is_deleted(key) {
                deleted.insert(*key, Some(backup.clone()));
            } else {
                backups.push(backup.clone());
            }
        }
        backups.sort_by_key(|backup| (backup.sequence, backup.volumes[0].snapshot.unix_ms));
        *self.markers.lock().expect("no holder of the lock panics") = markers;
        // With a wrong key, every marker is unreadable, and so is every checkpoint.
        let identified = if backups.is_empty() {
            Identified::new()
        } else {
            self.identify_all(&unreadable).await?
        };
        Ok(Listing {
            backups,
            unreadable,
            claims,
            identified,
            deleted,
        })
    }

    async fn identify_all(
        &self,
        unreadable: &[(ClusterId, BackupId)],
    ) -> Result<Identified, Error> {
        let mut cached = self
            .identified
            .lock()
            .expect("no holder of the lock panics")
            .clone();
        let mut identified = Identified::new();
        for &(cluster, id) in unreadable {
            let backup = match cached.remove(&(cluster, id)) {
                Some(backup) => backup,
                None => self.identify(cluster, id).boxed().await?.map(Arc::new),
            };
            identified.insert((cluster, id), backup);
        }
        self.identified
            .lock()
            .expect("no holder of the lock panics")
            .clone_from(&identified);
        Ok(identified)
    }

    /// Reads a marker, whether or not the backup is deleted.
    pub(crate) async fn marker(&self, cluster: ClusterId, id: BackupId) -> Result<Backup, Error> {
        read_twice(|| self.read_marker(cluster, id)).await
    }

    async fn read_marker(&self, cluster: ClusterId, id: BackupId) -> Result<Backup, Error> {
        let path = Name::Marker(id).path(cluster);
        let sealed = self.store.get(&path, 0..MAX_MARKER_BYTES).await?;
        let json = self
            .keys
            .open_marker(&sealed)
            .ok_or_else(|| Error::damaged(&path, "it fails authentication"))?;
        let backup: Backup = serde_json::from_slice(&json)
            .map_err(|_| Error::damaged(&path, "it is not a marker"))?;
        if (backup.cluster, backup.id) != (cluster, id) {
            return Err(Error::damaged(path, "it is the marker of another backup"));
        }
        let fits =
            |volume: &VolumeRecord| volume.spec.size <= tree::max_volume_bytes(self.geometry);
        if backup.volumes.is_empty()
            || backup.volumes.len() != backup.roots.len()
            || !backup.volumes.iter().all(fits)
        {
            return Err(Error::damaged(path, "its list of volumes is invalid"));
        }
        Ok(backup)
    }
}

impl Listing {
    /// Finds `VOLUME@ID` or `VOLUME@latest`. Returns the backup, and the volume's position in it.
    /// An id also finds a deleted backup that has not been pruned, which only a reader without a
    /// hold can open. `VOLUME` is a name or an id.
    ///
    /// # Errors
    /// [`Error::UnknownBackup`], or [`Error::Damaged`] if a damaged marker may be the one that is
    /// meant. [`Error::Invalid`] if the latest backup is unknown, or the name fits several volumes.
    pub fn find(&self, name: &str) -> Result<(Arc<Backup>, usize), Error> {
        let unknown = || Error::UnknownBackup(printable(name));
        let (volume, id) = name.rsplit_once('@').ok_or_else(unknown)?;
        if id == "latest" {
            return self.find_latest(volume);
        }
        if let Some(&(cluster, id)) = self.unreadable.iter().find(|(_, other)| other.matches(id)) {
            return Err(Error::damaged(
                Name::Marker(id).path(cluster),
                "it is not a valid marker",
            ));
        }
        let backups = self.backups.iter().chain(self.deleted.values().flatten());
        let mut named = backups.filter(|backup| backup.id.matches(id));
        let position = |backup: &Backup| {
            backup.position(volume).or_else(|| {
                backup
                    .volumes
                    .iter()
                    .position(|record| record.has_id(volume))
            })
        };
        named
            .find_map(|backup| Some((backup.clone(), position(backup)?)))
            .ok_or_else(unknown)
    }

    fn find_latest(&self, volume: &str) -> Result<(Arc<Backup>, usize), Error> {
        // A volume also counts if all its markers are damaged.
        let mut known: Vec<Entry<'_>> = self.volumes().collect();
        for backup in self.identified.values().flatten() {
            known.extend(
                backup
                    .volumes
                    .iter()
                    .enumerate()
                    .map(|(at, record)| (backup, at, record)),
            );
        }
        known.sort_by_key(|entry| entry.0.sequence);
        let is_name = known.iter().any(|entry| entry.2.spec.name == volume);
        let lineage = if is_name {
            known.retain(|entry| entry.2.spec.name == volume);
            lineage_of(volume, &known)?
        } else {
            known
                .iter()
                .rfind(|entry| entry.2.has_id(volume))
                .map(|entry| entry.2.lineage)
        };
        let fits = |record: &VolumeRecord| {
            Some(record.lineage) == lineage && (!is_name || record.spec.name == volume)
        };
        let found = lineage
            .and_then(|lineage| newest(self.volumes().filter(|entry| fits(entry.2)), lineage));
        let may_be_newer = |key: &&(ClusterId, BackupId)| {
            let Some(Some(damaged)) = self.identified.get(*key) else {
                return true;
            };
            let Some(position) = damaged.volumes.iter().position(fits) else {
                return false;
            };
            let Some((found, at)) = &found else {
                return true;
            };
            damaged.applied(position).rank() > found.applied(*at).rank()
                || is_dated_later(&damaged.volumes[position], &found.volumes[*at])
        };
        let shown = printable(volume);
        if let Some((_, id)) = self.unreadable.iter().find(may_be_newer) {
            let example = found.as_ref().map_or(String::new(), |(backup, at)| {
                format!(" such as {}", backup.name(*at))
            });
            return Err(Error::Invalid(format!(
                "the marker of backup {id} is damaged, so the latest backup is unknown; name a backup by its \
                 id{example}, or delete {shown}@{id}"
            )));
        }
        found.ok_or_else(|| {
            let deleted = self
                .deleted
                .values()
                .flatten()
                .filter(|backup| backup.position(volume).is_some());
            Error::UnknownBackup(
                match deleted
                    .max_by_key(|backup| backup.sequence)
                    .map(|backup| backup.id)
                {
                    Some(id) => {
                        format!(
                            "{shown}@latest ({shown}@{id} is deleted; `cluster read-backup` can \
                             still read it)"
                        )
                    }
                    None => format!("{shown}@latest"),
                },
            )
        })
    }

    /// Like [`Self::find`], but also finds a backup whose marker is damaged.
    ///
    /// # Errors
    /// [`Error::UnknownBackup`].
    pub fn find_id(&self, name: &str) -> Result<(ClusterId, BackupId), Error> {
        let id = name.rsplit_once('@').map_or(name, |(_, id)| id);
        match self
            .unreadable
            .iter()
            .chain(self.deleted.keys())
            .find(|(_, other)| other.matches(id))
        {
            Some(found) => Ok(*found),
            None => self
                .find(name)
                .map(|(backup, _)| (backup.cluster, backup.id)),
        }
    }

    /// Whether a backup that [`Self::find`] or [`Self::find_id`] has returned is deleted.
    pub fn is_deleted(&self, cluster: ClusterId, id: BackupId) -> bool {
        self.deleted.contains_key(&(cluster, id))
    }

    /// The number of deleted backups that still have their markers.
    /// [`Past::WithDeleted`](crate::Past) offers them.
    pub fn deleted_count(&self) -> usize {
        self.deleted.len()
    }

    /// The backup of the newest snapshot of a lineage's current primary (B9). A former primary's
    /// later backups do not count.
    pub fn latest(&self, lineage: VolumeId) -> Option<(Arc<Backup>, usize)> {
        newest(self.volumes(), lineage)
    }

    /// Every volume of every backup, oldest first, with its position in the backup.
    pub fn volumes(&self) -> impl DoubleEndedIterator<Item = (&Arc<Backup>, usize, &VolumeRecord)> {
        self.backups.iter().flat_map(|backup| {
            backup
                .volumes
                .iter()
                .enumerate()
                .map(move |(at, it)| (backup, at, it))
        })
    }
}

/// `volumes` is in the order of upload. A later upload loses to an earlier one only if its layer
/// and its date are both older.
fn newest<'a>(
    volumes: impl Iterator<Item = (&'a Arc<Backup>, usize, &'a VolumeRecord)>,
    lineage: VolumeId,
) -> Option<(Arc<Backup>, usize)> {
    let volumes = volumes.filter(|(_, _, record)| record.lineage == lineage);
    let newest = volumes.reduce(|earlier, later| {
        let is_ranked_later =
            later.0.applied(later.1).rank() >= earlier.0.applied(earlier.1).rank();
        if is_ranked_later || is_dated_later(later.2, earlier.2) {
            later
        } else {
            earlier
        }
    });
    newest.map(|(backup, position, _)| (backup.clone(), position))
}

/// Compares two snapshots of one primary. Their layers do not suffice, because a recovery from
/// stale replicas reuses layers.
fn is_dated_later(record: &VolumeRecord, other: &VolumeRecord) -> bool {
    (record.promotion, record.id) == (other.promotion, other.id)
        && record.snapshot.unix_ms > other.snapshot.unix_ms
}
