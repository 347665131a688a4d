//! A backup job (B2).
//!
//! The job copies changed segments in batches. Each batch ends with a checkpoint: a blob with the unfinished marker, whose
//! pointer the cluster stores. The last checkpoint commits the backup, and any attempt can then write the marker.
//!
//! - `plan`: chooses the parents, and the backups to deduplicate against;
//! - `changes`: turns the source's changed ranges into batches;
//! - `batch`: reads, deduplicates and compresses segments;
//! - `adopt`: copies the packs of a former primary;
//! - `packer`: fills and uploads packs, and rewrites the tree.

mod adopt;
mod batch;
mod changes;
mod packer;
mod plan;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use futures::{FutureExt, future};
use proto::id::ClusterId;
use serde::{Deserialize, Serialize};

use self::adopt::Adopter;
use self::batch::{Copier, Known};
use self::changes::Changes;
use self::packer::Packer;
use crate::Reply;
use crate::blobs::Blobs;
use crate::format::names::{Holder, Name};
use crate::format::pack::{MAX_BLOB_BYTES, PackId};
use crate::format::page::Pointer;
use crate::tree::Tree;
use crate::{Backup, BackupId, Coordinator, Error, Progress, Repository, Source, VolumeRecord};

/// What to back up. An attempt that resumes uses the records of the first attempt.
#[derive(Clone)]
pub struct BackupRequest {
    /// The cluster must list this job as running before the first attempt.
    pub id: BackupId,
    pub cluster: ClusterId,
    pub is_final: bool,
    pub scheduled: bool,
    /// One volume, or the volumes of a consistency group.
    pub volumes: Vec<(VolumeRecord, Arc<dyn Source>)>,
}

/// A job's state between two batches.
#[derive(Serialize, Deserialize)]
struct Checkpoint {
    /// The trees of unfinished volumes are correct only below `segment`.
    marker: Backup,
    /// For each volume, the earlier backup to compare with.
    parents: Vec<Option<Parent>>,
    /// The trees of the held backups, most promising first.
    held: Vec<Pointer>,
    /// The position of the volume in progress. The backup is committed once no volume is left.
    volume: usize,
    /// The first segment that has not been copied.
    segment: u64,
}

#[derive(Clone, Serialize, Deserialize)]
struct Parent {
    root: Option<Pointer>,
    /// Set if the new tree starts as the parent's, so that only the changes since this snapshot are read.
    since: Option<VolumeRecord>,
    /// The cluster that made the backup, if it is a former primary. Such a parent is not held, and has no `since`.
    foreign: Option<ClusterId>,
}

/// One attempt of a job.
struct Job<'a> {
    request: &'a BackupRequest,
    blobs: &'a Blobs,
    coordinator: &'a dyn Coordinator,
    progress: &'a Progress,
    damaged: BTreeSet<PackId>,
    state: Checkpoint,
    /// The checkpoint that the cluster has.
    saved: Option<String>,
}

impl Repository {
    /// Makes and publishes a backup, or resumes it from the coordinator's checkpoint.
    ///
    /// # Errors
    /// [`Error::Promoted`], and those of the store, the sources and the coordinator. Damage to the parent fails this job, and
    /// is recorded so that the next job does not depend on it.
    pub fn backup<'a>(
        &'a self,
        request: BackupRequest,
        coordinator: &'a dyn Coordinator,
        progress: &'a Progress,
    ) -> Reply<'a, Backup> {
        Box::pin(async move {
            let blobs = Blobs::new(self, request.cluster);
            let result = async { Job::start(&request, &blobs, coordinator, progress).await?.run().await }.boxed().await;
            if let Err(error) = &result {
                blobs.record_damage(error).await;
            }
            result
        })
    }
}

impl<'a> Job<'a> {
    async fn start(
        request: &'a BackupRequest,
        blobs: &'a Blobs,
        coordinator: &'a dyn Coordinator,
        progress: &'a Progress,
    ) -> Result<Self, Error> {
        let damaged = blobs.damaged_packs().await?;
        let saved = coordinator.load().await?;
        let state = match &saved {
            Some(saved) => resume(request, blobs, saved).await?,
            None => plan::plan(request, blobs, &damaged).await?,
        };
        Ok(Self { request, blobs, coordinator, progress, damaged, state, saved })
    }

    async fn run(mut self) -> Result<Backup, Error> {
        let sizes: Vec<u64> = self.state.marker.volumes.iter().map(|volume| volume.spec.size).collect();
        let segment_bytes = self.blobs.repository.geometry.segment_bytes;
        let mut known = Known::new(self.state.held.clone());
        self.progress.start(0, sizes.iter().sum());
        while let Some(&size) = sizes.get(self.state.volume) {
            let volume = self.state.volume;
            let earlier_bytes: u64 = sizes[..volume].iter().sum();
            let source = &*self.request.volumes[volume].1;
            let parent = self.state.parents[volume].clone();
            let since = parent.as_ref().and_then(|parent| parent.since.as_ref());
            let mut changes = Changes::new(source, since, size, self.blobs.repository.geometry, self.state.segment);
            let adopter = match parent.as_ref().and_then(|parent| parent.foreign) {
                Some(foreign) => Some(Adopter::new(self.blobs, foreign, self.request.id).await?),
                None => None,
            };
            let blobs = adopter.as_ref().map_or(self.blobs, |adopter| &adopter.foreign);
            let copier = Copier {
                source,
                size,
                parent: Tree { blobs, root: parent.as_ref().and_then(|parent| parent.root) },
                adopter: adopter.as_ref(),
                damaged: &self.damaged.clone(),
                progress: self.progress,
                earlier_bytes,
            };
            while self.state.volume == volume {
                self.progress.reach(earlier_bytes + size.min(self.state.segment * segment_bytes));
                let batch = changes.next_batch().await?;
                known.load(self.blobs, &self.damaged, &batch).await?;
                self.copy(&copier, &known, batch, changes.position()).await?;
            }
        }
        self.progress.reach(sizes.iter().sum());

        assert!(self.saved.is_some(), "only a saved checkpoint is published (B2)");
        let (repository, marker) = (&self.blobs.repository, self.state.marker);
        let listing = repository.list().await?;
        marker.volumes.iter().try_for_each(|volume| listing.check_primary(volume))?;
        let json = serde_json::to_vec(&marker).map_err(Error::permanent)?;
        repository
            .store
            .put(&Name::Marker(marker.id).path(marker.cluster), repository.keys.seal_marker(json).into())
            .await?;
        Ok(marker)
    }

    /// Copies one batch, and saves a checkpoint. `next` is the segment after the batch, or `None` at the volume's end.
    async fn copy(
        &mut self,
        copier: &Copier<'_>,
        known: &Known,
        batch: Vec<Range<u64>>,
        next: Option<u64>,
    ) -> Result<(), Error> {
        let ahead = self.state.segment..next.unwrap_or(u64::MAX);
        let is_ahead = |range: &Range<u64>| ahead.start <= range.start && range.end <= ahead.end;
        assert!(batch.iter().all(is_ahead), "a batch must lie between its two checkpoints (B2)");
        let (mut packer, uploads) = Packer::new(self.blobs, self.request.id, self.progress);
        let state = &mut self.state;
        let fill = async move {
            let (edits, read_bytes) = copier.copy(batch, known, &mut packer).await?;
            let root = &mut state.marker.roots[state.volume];
            *root = packer.edit_tree(*root, &edits).await?;
            state.marker.read_bytes += read_bytes;
            state.marker.stored_bytes += packer.stored_bytes();
            state.volume += usize::from(next.is_none());
            state.segment = next.unwrap_or(0);
            let json = serde_json::to_vec(state).map_err(Error::permanent)?;
            if json.len() > MAX_BLOB_BYTES {
                return Err(Error::Invalid("the group has too many volumes for one backup; split it".into()));
            }
            let checkpoint = packer.add_plaintext(&json).await?;
            packer.finish().await?;
            Ok(checkpoint)
        };
        let (checkpoint, ()) = future::try_join(fill.boxed(), uploads).await?;
        let checkpoint = String::from(checkpoint);
        self.coordinator.save(self.saved.as_deref(), &checkpoint).await?;
        self.saved = Some(checkpoint);
        Ok(())
    }
}

async fn resume(request: &BackupRequest, blobs: &Blobs, saved: &str) -> Result<Checkpoint, Error> {
    // `recover-cluster` can revive a job that had ended. Pruning removes a job's holds before its packs.
    if !blobs.repository.exists(request.cluster, Name::Hold(request.id, Holder::Job(request.id))).await? {
        return Err(Error::Invalid("the job's earlier work has been pruned; start a new backup".into()));
    }
    let pointer = Pointer::try_from(saved.to_owned()).map_err(Error::permanent)?;
    let state = serde_json::from_slice::<Checkpoint>(&blobs.read(pointer).await?);
    let state = state.map_err(|_| blobs.damaged(&pointer, "a checkpoint is invalid"))?;
    let snapshot = |volume: &VolumeRecord| (volume.id, volume.snapshot.layer, volume.spec.size);
    let same = state.marker.volumes.iter().map(snapshot).eq(request.volumes.iter().map(|(it, _)| snapshot(it)));
    let volumes = request.volumes.len();
    if !same || state.marker.id != request.id || state.parents.len() != volumes || state.marker.roots.len() != volumes {
        return Err(Error::Invalid("the job's checkpoint belongs to other snapshots; start a new backup".into()));
    }
    let segments = |volume: &VolumeRecord| volume.spec.size.div_ceil(blobs.repository.geometry.segment_bytes);
    if state.volume > volumes || state.segment > state.marker.volumes.get(state.volume).map_or(0, segments) {
        return Err(blobs.damaged(&pointer, "a checkpoint lies beyond its volumes"));
    }
    Ok(state)
}
