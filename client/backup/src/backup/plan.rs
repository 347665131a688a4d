//! Chooses and holds the backups that a new job builds on.

use std::collections::{BTreeMap, BTreeSet};

use super::{BackupRequest, Checkpoint, Parent, changes};
use crate::blobs::Blobs;
use crate::format::names::{Holder, Name};
use crate::format::page::Pointer;
use crate::{Backup, BackupId, Error, VolumeRecord, tree};

/// A full backup also deduplicates against the newest backups of this many other volumes.
const OTHER_VOLUMES: usize = 4;

/// The state of a job that has copied nothing.
///
/// 1. Refuses the volumes of a former primary (B10).
/// 2. Writes the job's own hold, before any pack.
/// 3. Holds each of this cluster's backups that the job will refer to (B3).
///
/// Nothing is saved here. After a crash, the next attempt plans again, and pruning removes the
/// holds of both attempts once the job has ended.
pub(super) async fn plan(request: &BackupRequest, blobs: &Blobs) -> Result<Checkpoint, Error> {
    let repository = &blobs.repository;
    let mut volumes: Vec<VolumeRecord> = request
        .volumes
        .iter()
        .map(|(record, _)| record.clone())
        .collect();
    if volumes.is_empty()
        || volumes
            .iter()
            .any(|it| it.spec.size > tree::max_volume_bytes(repository.geometry))
    {
        return Err(Error::Invalid(
            "a backup needs at least one volume, and none above 256 PiB".into(),
        ));
    }
    let listing = repository.list().await?;
    for volume in volumes.iter_mut() {
        listing.identify_primary(volume);
    }
    volumes
        .iter()
        .try_for_each(|volume| listing.check_primary(volume))?;
    // This hold tells pruning that the job may publish a marker.
    repository
        .put_flag(
            request.cluster,
            Name::Hold(request.id, Holder::Job(request.id)),
        )
        .await?;

    let mut holds = Holds {
        request,
        blobs,
        outcomes: BTreeMap::new(),
    };
    let mut own: Vec<_> = listing.volumes().rev().collect();
    own.retain(|(backup, _, _)| backup.cluster == request.cluster);
    let mut parents = Vec::new();
    for (volume, source) in &request.volumes {
        let newest = own
            .iter()
            .find(|(_, _, earlier)| earlier.id == volume.id)
            .copied();
        let mut parent = None;
        if let Some((backup, position, earlier)) = newest
            && holds.take(backup.id).await?
        {
            let root = backup.roots[position];
            let window = changes::window(0, volume.spec.size, repository.geometry);
            let incremental = earlier.spec.size <= volume.spec.size
                && source.changes(Some(earlier), window).await?.is_some();
            parent = Some(Parent {
                root,
                since: incremental.then(|| earlier.clone()),
                foreign: None,
            });
        } else if let Some((backup, position)) = listing.latest(volume.lineage)
            && backup.cluster != request.cluster
        {
            parent = Some(Parent {
                root: backup.roots[position],
                since: None,
                foreign: Some(backup.cluster),
            });
        }
        parents.push(parent);
    }

    let own_parents = parents
        .iter()
        .flatten()
        .filter(|parent| parent.foreign.is_none());
    let mut held: Vec<Pointer> = own_parents.filter_map(|parent| parent.root).collect();
    if parents.iter().any(Option::is_none) {
        let mut seen: BTreeSet<_> = volumes.iter().map(|volume| volume.id).collect();
        own.retain(|(_, _, other)| seen.insert(other.id));
        own.truncate(OTHER_VOLUMES);
        for (backup, position, _) in own {
            if holds.take(backup.id).await? {
                held.extend(backup.roots[position]);
            }
        }
    }

    let base = |parent: &Option<Parent>| {
        parent
            .as_ref()
            .filter(|parent| parent.since.is_some())?
            .root
    };
    let marker = Backup {
        id: request.id,
        cluster: request.cluster,
        sequence: listing
            .backups
            .last()
            .map_or(0, |newest| newest.sequence)
            .saturating_add(1),
        is_final: request.is_final,
        scheduled: request.scheduled,
        read_bytes: 0,
        stored_bytes: 0,
        volumes,
        roots: parents.iter().map(base).collect(),
    };
    Ok(Checkpoint {
        marker,
        parents,
        held,
        volume: 0,
        segment: 0,
    })
}

struct Holds<'a> {
    request: &'a BackupRequest,
    blobs: &'a Blobs,
    outcomes: BTreeMap<BackupId, bool>,
}

impl Holds<'_> {
    /// Holds a backup until the job has ended. Returns false if the backup was deleted first (B5).
    ///
    /// The hold is written before the tombstone is looked for. If a deletion races with this call,
    /// either the job sees the tombstone or pruning sees the hold.
    async fn take(&mut self, id: BackupId) -> Result<bool, Error> {
        if let Some(held) = self.outcomes.get(&id) {
            return Ok(*held);
        }
        let repository = &self.blobs.repository;
        let cluster = self.request.cluster;
        repository
            .put_flag(cluster, Name::Hold(id, Holder::Job(self.request.id)))
            .await?;
        let held = match repository.published(cluster, id).await {
            Ok(_) => true,
            Err(Error::UnknownBackup(_) | Error::Damaged { .. }) => false,
            Err(error) => return Err(error),
        };
        self.outcomes.insert(id, held);
        Ok(held)
    }
}
