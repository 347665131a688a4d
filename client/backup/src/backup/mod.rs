//! A backup job (B2).
//!
//! The job copies changed segments in batches. Each batch ends with a checkpoint: a blob with the
//! unfinished marker, whose pointer the cluster stores. The last checkpoint commits the backup, and
//! any attempt can then write the marker.
//!
//! - `plan`: chooses the parents, and the backups to deduplicate against;
//! - `changes`: turns the source's changed ranges into batches;
//! - `batch`: reads, deduplicates and compresses segments;
//! - `adopt`: copies the packs of a former primary;
//! - `packer`: fills and uploads packs, and rewrites the tree;
//! - `check`: finds lost data before the job commits;
//! - `salvage`: reads the checkpoints of a backup whose marker is damaged.

mod adopt;
mod batch;
mod changes;
mod check;
mod packer;
mod plan;
mod salvage;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use futures::{FutureExt, future};
use proto_base::id::ClusterId;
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

/// An attempt starts again after damage once per volume, and this many more times. Further damage
/// fails the job.
const EXTRA_REPAIRS: usize = 2;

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
    /// Set if the new tree starts as the parent's, so that only the changes since this snapshot are
    /// read.
    since: Option<VolumeRecord>,
    /// The cluster that made the backup, if it is a former primary. Such a parent is not held, and
    /// has no `since`.
    foreign: Option<ClusterId>,
}

impl Checkpoint {
    fn is_finished(&self) -> bool {
        self.volume == self.marker.volumes.len()
    }

    /// Reads this volume again from its start, and builds a tree that shares no page with another.
    fn restart(&mut self, volume: usize) {
        self.marker.roots[volume] = None;
        if let Some(parent) = &mut self.parents[volume] {
            parent.since = None;
        }
        // These trees may refer to further lost packs.
        self.held.clear();
        self.volume = self.volume.min(volume);
        self.segment = 0;
    }

    /// Restarts these volumes of a finished job. Each finished tree becomes its volume's parent, so
    /// that intact data is not uploaded twice.
    fn rebuild(&mut self, volumes: impl Iterator<Item = usize>) {
        assert!(
            self.is_finished(),
            "an unfinished tree has segments of an earlier snapshot"
        );
        for (parent, &root) in self.parents.iter_mut().zip(&self.marker.roots) {
            let since = parent.take().and_then(|parent| parent.since);
            *parent = Some(Parent {
                root,
                since,
                foreign: None,
            });
        }
        for volume in volumes {
            self.restart(volume);
        }
    }
}

/// One attempt of a job.
struct Job<'a> {
    request: &'a BackupRequest,
    blobs: &'a Blobs,
    coordinator: &'a dyn Coordinator,
    progress: &'a Progress,
    damaged: BTreeSet<PackId>,
    /// How often the attempt has started again after damage.
    repairs: usize,
    state: Checkpoint,
    /// The checkpoint that the cluster has.
    saved: Option<String>,
}

impl Repository {
    /// Makes and publishes a backup, or resumes it from the coordinator's checkpoint.
    ///
    /// # Errors
    /// [`Error::Promoted`], and those of the store, the sources and the coordinator. Data that the
    /// store has lost is uploaded again, unless it is the job's checkpoint or the job has committed
    /// already (B6).
    pub fn backup<'a>(
        &'a self,
        request: BackupRequest,
        coordinator: &'a dyn Coordinator,
        progress: &'a Progress,
    ) -> Reply<'a, Backup> {
        Box::pin(async move {
            let blobs = Blobs::new(self, request.cluster);
            Job::start(&request, &blobs, coordinator, progress)
                .await?
                .run()
                .await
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
            None => plan::plan(request, blobs).await?,
        };
        Ok(Self {
            request,
            blobs,
            coordinator,
            progress,
            damaged,
            repairs: 0,
            state,
            saved,
        })
    }

    /// Runs the attempt to its end (B2).
    ///
    /// 1. Copies each unfinished volume in batches. Damage restarts the affected volumes (B6).
    /// 2. Saves the last checkpoint, which commits the backup.
    /// 3. Fails if another copy of a volume has been promoted meanwhile (B10).
    /// 4. Writes the marker.
    ///
    /// The checkpoint of step 2 contains the marker. After a crash between steps 2 and 4, the next
    /// attempt therefore checks the trees again and writes the same marker (B1).
    async fn run(mut self) -> Result<Backup, Error> {
        let total_bytes = self
            .state
            .marker
            .volumes
            .iter()
            .map(|volume| volume.spec.size)
            .sum();
        self.progress.start(0, total_bytes);
        // An earlier attempt has committed, and may have written the marker. The trees can no
        // longer change (B1).
        if self.state.is_finished()
            && let Some((_, pack)) = self.damaged_trees().await?.pop_first()
        {
            return Err(self.lost(pack));
        }
        let mut known = Known::new(self.state.held.clone());
        while !self.state.is_finished() {
            let volume = self.state.volume;
            let damage = match self.copy_volume(&mut known).boxed().await {
                Ok(checkpoint) => self.end_volume(checkpoint).await?,
                Err(error) if error.is_damage() => {
                    // The data of a job that has ended is pruned, and not lost.
                    self.coordinator.load().await?;
                    self.blobs.record_damage(&error).await;
                    self.state.restart(volume);
                    Some(error)
                }
                Err(error) => return Err(error),
            };
            if let Some(error) = damage {
                self.prepare_repair(error).await?;
                known = Known::new(self.state.held.clone());
            }
        }
        self.progress.reach(total_bytes);

        assert!(
            self.saved.is_some(),
            "only a saved checkpoint is published (B2)"
        );
        let repository = &self.blobs.repository;
        let marker = self.state.marker;
        let listing = repository.list().await?;
        marker
            .volumes
            .iter()
            .try_for_each(|volume| listing.check_primary(volume))?;
        let json = serde_json::to_vec(&marker).map_err(Error::permanent)?;
        repository
            .store
            .put(
                &Name::Marker(marker.id).path(marker.cluster),
                repository.keys.seal_marker(json).into(),
            )
            .await?;
        Ok(marker)
    }

    /// Copies the rest of the current volume. Returns its last checkpoint, which is not saved yet.
    async fn copy_volume(&mut self, known: &mut Known) -> Result<Pointer, Error> {
        let volume = self.state.volume;
        let geometry = self.blobs.repository.geometry;
        let size = self.state.marker.volumes[volume].spec.size;
        let earlier_bytes: u64 = self.state.marker.volumes[..volume]
            .iter()
            .map(|earlier| earlier.spec.size)
            .sum();
        let source = &*self.request.volumes[volume].1;
        let parent = self.state.parents[volume].clone();
        let since = parent.as_ref().and_then(|parent| parent.since.as_ref());
        let mut changes = Changes::new(source, since, size, geometry, self.state.segment);
        let adopter = match parent.as_ref().and_then(|parent| parent.foreign) {
            Some(foreign) => Some(Adopter::new(self.blobs, foreign, self.request.id).await?),
            None => None,
        };
        let blobs = adopter
            .as_ref()
            .map_or(self.blobs, |adopter| &adopter.foreign);
        let damaged = self.damaged.clone();
        let copier = Copier {
            source,
            size,
            parent: Tree {
                blobs,
                root: parent.as_ref().and_then(|parent| parent.root),
            },
            adopter: adopter.as_ref(),
            damaged: &damaged,
            progress: self.progress,
            earlier_bytes,
            unreadable_leaf: AtomicU64::new(u64::MAX),
        };
        loop {
            self.progress
                .reach(earlier_bytes + size.min(self.state.segment * geometry.segment_bytes));
            let batch = changes.next_batch().await?;
            known.load(self.blobs, &damaged, &batch).await?;
            let checkpoint = self.copy(&copier, known, batch, changes.position()).await?;
            if self.state.volume != volume {
                return Ok(checkpoint);
            }
            self.save(checkpoint).await?;
        }
    }

    /// Saves a volume's last checkpoint. The job's last one commits the backup, so the trees are
    /// checked first (B6). Damaged trees are restarted instead, and the damage is returned.
    async fn end_volume(&mut self, checkpoint: Pointer) -> Result<Option<Error>, Error> {
        if self.state.is_finished() {
            let damaged = self.damaged_trees().await?;
            if let Some((_, &pack)) = damaged.first_key_value() {
                self.state.rebuild(damaged.into_keys());
                return Ok(Some(self.lost(pack)));
            }
        }
        self.save(checkpoint).await?;
        Ok(None)
    }

    fn damaged_trees(&self) -> Reply<'a, BTreeMap<usize, PackId>> {
        check::damaged_trees(
            self.blobs,
            self.coordinator,
            self.state.marker.roots.clone(),
        )
        .boxed()
    }

    fn lost(&self, pack: PackId) -> Error {
        Error::damaged(
            Name::Pack(pack).path(self.request.cluster),
            "it lacks data that the new backup needs",
        )
    }

    async fn prepare_repair(&mut self, error: Error) -> Result<(), Error> {
        if self.repairs == self.request.volumes.len() + EXTRA_REPAIRS {
            return Err(error);
        }
        tracing::warn!(backup = %self.request.id, %error, "stored data is damaged; uploading it again");
        self.repairs += 1;
        self.progress.repair();
        let recorded = self.blobs.damaged_packs().await?;
        self.damaged.extend(recorded);
        Ok(())
    }

    /// Copies one batch, and stores its checkpoint. `next` is the segment after the batch, or
    /// `None` at the volume's end.
    ///
    /// The packs receive the new segments, then the changed pages, and the checkpoint last. The
    /// call returns only once all of them are durable, so a saved checkpoint never refers to an
    /// unfinished upload (B2). After a crash before the save, the next attempt copies the batch
    /// again into new packs.
    async fn copy(
        &mut self,
        copier: &Copier<'_>,
        known: &Known,
        batch: Vec<Range<u64>>,
        next: Option<u64>,
    ) -> Result<Pointer, Error> {
        let ahead = self.state.segment..next.unwrap_or(u64::MAX);
        let is_ahead = |range: &Range<u64>| ahead.start <= range.start && range.end <= ahead.end;
        assert!(
            batch.iter().all(is_ahead),
            "a batch must lie between its two checkpoints (B2)"
        );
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
                return Err(Error::Invalid(
                    "the group has too many volumes for one backup; split it".into(),
                ));
            }
            let checkpoint = packer.add_plaintext(&json).await?;
            packer.finish().await?;
            Ok(checkpoint)
        };
        let (checkpoint, ()) = future::try_join(fill.boxed(), uploads).await?;
        Ok(checkpoint)
    }

    async fn save(&mut self, checkpoint: Pointer) -> Result<(), Error> {
        let checkpoint = String::from(checkpoint);
        self.coordinator
            .save(self.saved.as_deref(), &checkpoint)
            .await?;
        self.saved = Some(checkpoint);
        Ok(())
    }
}

/// Reads the saved checkpoint, and checks that it belongs to this request's snapshots (B2).
async fn resume(request: &BackupRequest, blobs: &Blobs, saved: &str) -> Result<Checkpoint, Error> {
    // `recover-cluster` can revive a job that had ended. Pruning removes a job's holds before its
    // packs.
    if !blobs
        .repository
        .exists(
            request.cluster,
            Name::Hold(request.id, Holder::Job(request.id)),
        )
        .await?
    {
        return Err(Error::Invalid(
            "the job's earlier work has been pruned; start a new backup".into(),
        ));
    }
    let pointer = Pointer::try_from(saved.to_owned()).map_err(Error::permanent)?;
    let state = serde_json::from_slice::<Checkpoint>(&blobs.read(pointer).await?);
    let state = state.map_err(|_| blobs.damaged(&pointer, "a checkpoint is invalid"))?;
    let snapshot = |volume: &VolumeRecord| (volume.id, volume.snapshot.layer, volume.spec.size);
    let same = state
        .marker
        .volumes
        .iter()
        .map(snapshot)
        .eq(request.volumes.iter().map(|(it, _)| snapshot(it)));
    let volumes = request.volumes.len();
    if !same
        || state.marker.id != request.id
        || state.parents.len() != volumes
        || state.marker.roots.len() != volumes
    {
        return Err(Error::Invalid(
            "the job's checkpoint belongs to other snapshots; start a new backup".into(),
        ));
    }
    let segments = |volume: &VolumeRecord| {
        volume
            .spec
            .size
            .div_ceil(blobs.repository.geometry.segment_bytes)
    };
    if state.volume > volumes
        || state.segment > state.marker.volumes.get(state.volume).map_or(0, segments)
    {
        return Err(blobs.damaged(&pointer, "a checkpoint lies beyond its volumes"));
    }
    Ok(state)
}
