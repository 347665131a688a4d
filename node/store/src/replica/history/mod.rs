//! A replica's history: its catalogue, and the versions of blocks that are not in the data extent.
//! See `docs/design/snapshots.md` for the rules S1 to S12.
//!
//! The data extent and the block map, together the *home*, hold the root layer. Every other version
//! is in the *snapshot area*. A version in the area that belongs to the root layer overrides the
//! home until the sweep has folded it.
//!
//! | Module | Job |
//! |---|---|
//! | `tree` | which versions a layer sees |
//! | `index`, `space` | where each version is, and which slots are free |
//! | `area_journal`, `checkpoint` | making the index durable |
//! | `area` | running those four together |
//! | `stamps` | which write changed a version last |
//! | `update` | storing the catalogue, and creating and removing the area |
//! | `sweep`, `window`, `loan` | freeing versions after a deletion, and limiting the space that this takes |

pub(crate) mod area;
mod area_journal;
mod checkpoint;
pub(crate) mod index;
mod loan;
pub(crate) mod space;
mod stamps;
mod sweep;
pub(crate) mod tree;
mod update;
mod window;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use proto_base::assert_rule;
use proto_base::catalogue::{Catalogue, Work};
use proto_base::id::{AttachId, Generation};
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::{Code, Kind, Reply, Room};

pub(crate) use self::area::{Admission, Area, SlotMismatch};
pub use self::loan::PoolShare;
pub use self::sweep::Folds;
use self::sweep::Sweep;
pub(crate) use self::sweep::{Folded, Task, step_budget};
pub(crate) use self::tree::Tree;
use self::update::Update;
use crate::replica::dirty::DirtyLog;
pub use crate::replica::format::area::CATALOGUE_COPY_BYTES;
use crate::replica::format::area::{LEAF_VERSIONS, ROOT_SLOTS};
use crate::replica::format::hash::block_hash;
use crate::replica::format::layout::PAGE;
use crate::replica::format::superblock::{HistoryMark, Superblock};
use crate::replica::io::changes::Changes;
use crate::replica::io::disk::{Disk, HistoryIo};
use crate::replica::io::requests::Requests;
use crate::replica::io::{DiskData, DiskError, FaultReason, Output};

/// The pause after an area could not be removed.
const REMOVE_RETRY_MS: u64 = 5_000;

/// The sizes of a snapshot area's parts (R11).
#[derive(Clone, Copy, Debug)]
pub struct AreaLimits {
    journal_pages: u32,
    pub(crate) chunk_slots: u32,
    pub(crate) leaf_versions: usize,
    /// Changes wait while this many leaves have changed. A checkpoint begins at half of it.
    dirty_leaves: usize,
    /// The replica's limit on cached map pages applies as well.
    cached_leaves: usize,
}

impl AreaLimits {
    pub const DEFAULT: Self = Self {
        journal_pages: 1024 - ROOT_SLOTS,
        chunk_slots: 256,
        leaf_versions: LEAF_VERSIONS,
        dirty_leaves: 2048,
        cached_leaves: usize::MAX,
    };
    /// With these, a test of a few hundred writes reaches every limit.
    pub const SMALL: Self = Self {
        journal_pages: 14,
        chunk_slots: 16,
        leaf_versions: 24,
        dirty_leaves: 32,
        cached_leaves: 4,
    };

    /// The unit in which an area takes space from its pool, and returns it.
    pub(crate) fn chunk_bytes(self) -> u64 {
        u64::from(self.chunk_slots) * PAGE
    }
}

/// A replica's history in figures.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HistoryStatus {
    /// The catalogue's version.
    pub catalogue: u64,
    pub watermark: u64,
    /// The versions in the area.
    pub versions: u64,
    /// The part of the area that is in use, and all that it has taken from its pool.
    pub used_bytes: u64,
    pub area_bytes: u64,
    /// The pool has refused the area more space.
    pub is_full: bool,
    /// The sweep has work left, and so needs a [`PoolShare`].
    pub is_sweeping: bool,
    /// It has left some versions for later, because that share was too small.
    pub lacks_space: bool,
    /// No sweep, checkpoint or change of the area is due.
    pub is_settled: bool,
}

/// What opening has found of a history.
#[derive(Debug)]
pub(crate) struct Loaded {
    pub catalogue: Catalogue,
    /// The copy that does not hold it.
    pub outdated_copy: Option<u64>,
    pub area: Option<Area>,
    /// The regions of the records whose data did not reach the disk.
    pub dropped: BTreeSet<u64>,
    /// The regions of the area journal's other records.
    pub journaled: BTreeSet<u64>,
}

/// A `StoreCatalogue` request.
#[derive(Debug)]
struct Store {
    id: u64,
    attach: AttachId,
    catalogue: Arc<Catalogue>,
    watermark: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct History {
    pub(crate) limits: AreaLimits,
    pub(crate) tree: Tree,
    pub(crate) area: Option<Area>,
    /// Why the last update could not create the area.
    pub(crate) area_error: Option<DiskError>,
    pub(crate) sweep: Sweep,
    watermark: u64,
    /// The catalogue version that both copies on the disk hold.
    stored: u64,
    /// The copy to write first, because the other one is known to be good.
    first_copy: u64,
    /// The newest attach that has sent a catalogue.
    informed: AttachId,
    queue: VecDeque<Store>,
    update: Option<Update>,
    /// There may be an area that the superblock does not name.
    has_leftover: bool,
    /// When to try again to remove it.
    remove_at: u64,
}

impl Default for History {
    fn default() -> Self {
        Self {
            limits: AreaLimits::DEFAULT,
            tree: Tree::new(Arc::default()),
            area: None,
            area_error: None,
            sweep: Sweep::default(),
            watermark: 0,
            stored: 0,
            first_copy: 0,

            informed: AttachId::default(),
            queue: VecDeque::new(),
            update: None,
            has_leftover: false,
            remove_at: 0,
        }
    }
}

/// What requests need to know.
impl History {
    pub(crate) fn catalogue(&self) -> &Catalogue {
        &self.tree.catalogue
    }

    pub(crate) fn has_origin(&self) -> bool {
        self.catalogue().origin.is_some()
    }

    /// A replica that has sealed a flattening has all blocks, and learns later that raft has
    /// dropped the origin (S11).
    pub(crate) fn needs_origin(&self) -> bool {
        let sealed = self
            .catalogue()
            .pending
            .filter(|pending| pending.version <= self.watermark);
        self.has_origin()
            && !sealed.is_some_and(|pending| matches!(pending.work, Work::Flatten { .. }))
    }

    /// Whether there is one layer, in which absent blocks are zeroes.
    pub(crate) fn is_flat(&self) -> bool {
        self.catalogue().layers.len() == 1 && !self.has_origin()
    }

    /// Whether the home alone says what every block reads as.
    pub(crate) fn is_plain(&self) -> bool {
        self.area.is_none() && self.is_flat()
    }

    /// Whether the home holds every block of this replica, and takes every change.
    pub(crate) fn has_only_home(&self) -> bool {
        self.area.is_none() && self.catalogue().layers.len() == 1
    }

    pub(crate) fn has_versions(&self, region: u64) -> bool {
        self.area
            .as_ref()
            .is_some_and(|area| area.index.may_have(region))
    }

    /// The first region from `first` on that may have versions.
    pub(crate) fn next_region(&self, first: u64) -> Option<u64> {
        self.area.as_ref()?.index.next_region(first)
    }

    pub(crate) fn is_covered(&self, layer: usize) -> bool {
        self.catalogue()
            .is_covered(&self.catalogue().layers[layer], self.watermark)
    }

    /// Whether this attach may use blocks. A gateway that knows of no catalogue would use the
    /// oldest snapshot.
    pub(crate) fn admits(&self, attach: AttachId) -> bool {
        self.catalogue().version == 0 || self.informed == attach
    }

    /// The layer of a request. The volume's own requests may still carry the generation of a
    /// snapshot that was just cancelled.
    pub(crate) fn layer(&self, generation: Generation, kind: Kind) -> Result<usize, Code> {
        let catalogue = self.catalogue();
        if matches!(
            kind,
            Kind::Read
                | Kind::Write
                | Kind::WriteZeroes
                | Kind::Discard
                | Kind::Allocation
                | Kind::Fill
        ) {
            return self.tree.layer_of(generation.0).ok_or(Code::Invalid);
        }
        match catalogue.position(generation) {
            Some(layer) if !kind.is_readers() => Ok(layer),
            Some(layer) if catalogue.layers[layer].damaged => Err(Code::Checksum),
            Some(layer) if self.is_covered(layer) || mutant::is(Mutant::UncoveredServed) => {
                Ok(layer)
            }
            None if generation < catalogue.head().id() || !kind.is_readers() => Err(Code::Invalid),
            _ => Err(Code::NotAttached),
        }
    }

    /// A request has ended.
    pub(crate) fn forget(&mut self, id: u64) {
        if let Some(area) = &mut self.area {
            area.index.unpin(id);
        }
    }

    pub(crate) fn status(&self) -> HistoryStatus {
        let mut status = HistoryStatus {
            catalogue: self.catalogue().version,
            watermark: self.watermark,
            is_settled: !self.is_updating() && !self.has_leftover,
            ..HistoryStatus::default()
        };
        if let Some(area) = &self.area {
            status.versions = area.index.len();
            status.is_full = area.space.refusal() == Some(DiskError::NoSpace);
            status.used_bytes = area.space.used() * PAGE;
            status.area_bytes = (area.space.used() + area.space.free()) * PAGE;
            status.is_sweeping = !self.sweep.is_done();
            status.lacks_space = self.sweep.lacks_space();
            status.is_settled &=
                area.is_settled() && self.sweep.is_done() && !self.is_area_unneeded();
        }
        status
    }

    pub(crate) fn check(&self) -> Result<(), SlotMismatch> {
        self.area
            .as_ref()
            .filter(|area| area.is_settled())
            .map_or(Ok(()), Area::check)
    }
}

/// Opening, and changing the catalogue.
impl History {
    pub(crate) fn opened(&mut self, loaded: Loaded, mark: HistoryMark) {
        self.stored = if loaded.outdated_copy.is_some() {
            0
        } else {
            loaded.catalogue.version
        };
        self.first_copy = loaded.outdated_copy.unwrap_or(0);
        self.tree = Tree::new(loaded.catalogue.into());
        self.watermark = mark.watermark;
        self.has_leftover = loaded.area.is_none();
        self.area = loaded.area;
        self.sweep.restart();
    }

    /// The replica has lost its history, and what is left of the area is useless.
    pub(crate) fn lost(&mut self) {
        self.has_leftover = true;
    }

    /// The replica is stale, so no snapshot is known to be complete (S7). Returns whether the
    /// superblock has changed.
    pub(crate) fn reset_watermark(&mut self, superblock: &mut Superblock) -> bool {
        self.sweep.keep_dirty();
        self.watermark = 0;
        if let Some(update) = &mut self.update {
            update.mark.watermark = 0;
        }
        superblock
            .history
            .as_mut()
            .is_some_and(|mark| std::mem::take(&mut mark.watermark) > 0)
    }

    /// Queues a `StoreCatalogue`. [`Self::advance_update`] returns its reply.
    pub(crate) fn store(
        &mut self,
        id: u64,
        attach: AttachId,
        catalogue: Arc<Catalogue>,
        watermark: Option<u64>,
    ) {
        self.queue.push_back(Store {
            id,
            attach,
            catalogue,
            watermark,
        });
    }

    pub(crate) fn is_updating(&self) -> bool {
        self.update.is_some() || !self.queue.is_empty()
    }

    fn is_area_unneeded(&self) -> bool {
        self.catalogue().layers.len() == 1
            && self.area.as_ref().is_some_and(|area| area.index.len() == 0)
    }

    /// Begins the next update if one is due, and starts its next step. Returns a request and its
    /// reply when one has ended.
    pub(crate) fn advance_update(
        &mut self,
        now: u64,

        superblock: &mut Superblock,
        dirty: &mut DirtyLog,
        requests: &mut dyn Requests,
        disk: &mut Disk,
        out: &mut Vec<Output>,
    ) -> Option<(u64, Reply)> {
        loop {
            if self.update.is_none() {
                self.update = Some(self.next_update(now, superblock, requests, disk)?);
            }
            let update = self.update.as_mut()?;
            if std::mem::replace(&mut update.is_step_started, true)
                || update.start_step(superblock, dirty, disk, out)
            {
                return None;
            }
            let update = self.update.take()?;
            self.has_leftover |= update.has_leftover;
            match update.request {
                Some(id) => return Some((id, self.adopt(update, superblock, disk))),
                None if update.has_leftover => self.remove_at = now + REMOVE_RETRY_MS,
                None => {}
            }
        }
    }

    fn next_update(
        &mut self,
        now: u64,
        superblock: &Superblock,
        requests: &mut dyn Requests,
        disk: &mut Disk,
    ) -> Option<Update> {
        self.queue.retain(|store| requests.contains(store.id));
        if let Some(store) = self.queue.pop_front() {
            return Some(self.plan(store, superblock.history, disk));
        }
        let is_unused = || disk.is_area_quiet() && requests.oldest_holding_slots() == u64::MAX;
        if self.is_area_unneeded()
            && self.area.as_ref().is_some_and(Area::is_idle)
            && self.sweep.is_done()
            && is_unused()
        {
            requests.wake(self.area.take()?.close());
            return Some(Update::remove_area(
                self.tree.catalogue.clone(),
                superblock.history,
            ));
        }
        let has_leftover =
            now >= self.remove_at && std::mem::take(&mut self.has_leftover) && self.area.is_none();
        has_leftover.then(|| Update::remove_area(self.tree.catalogue.clone(), None))
    }

    /// Decides what a `StoreCatalogue` must write (S1). An older catalogue never replaces a newer
    /// one, and nothing is written if the disk already has the catalogue and the watermark.
    fn plan(&mut self, store: Store, old: Option<HistoryMark>, disk: &mut Disk) -> Update {
        self.informed = store.attach;
        let is_newer = store.catalogue.version > self.catalogue().version;
        let catalogue = if is_newer {
            store.catalogue
        } else {
            self.tree.catalogue.clone()
        };
        // A crash while the replica stored its first catalogue may have left an area that nothing
        // names.
        self.has_leftover |= is_newer && self.catalogue().version == 0 && disk.has_old_contents();
        // A replica keeps its old layout for as long as it has nothing to remember.
        let has_history =
            catalogue.layers.len() > 1 || catalogue.origin.is_some() || catalogue.flattened > 0;
        if !disk.has_old_contents() || old.is_none() && !has_history {
            return Update::store(store.id, catalogue, None, None, None, disk);
        }
        let new_area = (self.area.is_none() && catalogue.layers.len() > 1).then(|| {
            // An attach is never reused (R1), so neither is this id.
            let unique =
                [store.attach.epoch.0, store.attach.attach.0, disk.number()].map(u64::to_le_bytes);
            let hash = block_hash(
                &[0; 32],
                &[unique.as_flattened(), disk.format().id().as_bytes()].concat(),
            );
            update::first_root(u128::from_le_bytes(hash) as u64 | 1, self.limits)
        });
        let watermark = store.watermark.unwrap_or(self.watermark);
        let write_catalogue = self.stored < catalogue.version || new_area.is_some();
        let (area, sequence) = self
            .area
            .as_ref()
            .map_or((0, 0), |area| (area.root.id, area.root.sequence));
        let mark = HistoryMark {
            catalogue: catalogue.version,
            watermark,
            area,
            sequence,
            journal: 0,
        };
        let is_changed = write_catalogue
            || old.is_none_or(|old| {
                HistoryMark {
                    sequence,
                    journal: 0,
                    ..old
                } != mark
            });
        let first_copy = write_catalogue.then_some(self.first_copy);
        Update::store(
            store.id,
            catalogue,
            is_changed.then_some(mark),
            new_area,
            first_copy,
            disk,
        )
    }

    /// Puts a stored catalogue to use, and returns the reply to its request.
    fn adopt(&mut self, update: Update, superblock: &Superblock, disk: &Disk) -> Reply {
        self.first_copy = update.refused_copy.unwrap_or(self.first_copy);
        // A replica without a history can do without the catalogue on its disk, for as long as it
        // takes no new layer.
        if update.refused_copy.is_some()
            && (superblock.history.is_some() || update.catalogue.origin.is_some())
        {
            self.stored = 0;
            self.informed = AttachId::default();
            return Reply::Failed {
                kind: Kind::StoreCatalogue,
                code: Code::NoSpace,
                block: 0,
            };
        }
        let new = &update.catalogue;
        assert!(
            new.version >= self.catalogue().version,
            "S1: catalogue {} replaces a newer one",
            new.version
        );
        if self
            .catalogue()
            .layers
            .iter()
            .any(|layer| new.position(layer.id()).is_none())
        {
            self.sweep.restart();
        }
        if let Some(mark) = superblock.history {
            self.stored = mark.catalogue;
            self.watermark = mark.watermark;
        }
        self.area_error = update.area_error;
        if let Some(root) = update.new_area {
            assert_rule!(S12, self.area.is_none(), "a new area replaces an open one");
            self.area = Some(Area::empty(self.limits, root));
        }
        let room = match &self.area {
            None if new.layers.len() > 1 && disk.has_old_contents() => match self.area_error {
                None | Some(DiskError::NoSpace) => Room::NoSpace,
                Some(DiskError::Io | DiskError::Missing) => Room::DiskError,
            },
            None if new.layers.len() > 1 => Room::OldLayout,
            _ => Room::Enough,
        };
        self.tree = Tree::new(update.catalogue);
        Reply::Catalogue {
            watermark: self.watermark,
            room,
        }
    }

    /// The step of the update in progress has ended.
    pub(crate) fn step_done(&mut self, error: Option<DiskError>) -> Result<(), FaultReason> {
        let update = self.update.as_mut().expect("an update is in progress");
        update.is_step_started = false;
        update.step_done(error)
    }
}

/// Running the area.
impl History {
    /// See [`Sweep::advance`].
    pub(crate) fn advance_sweep(
        &mut self,
        now: u64,
        is_busy: bool,
        budget: &mut usize,
        changes: &Changes,
        disk: &mut Disk,
        out: &mut Vec<Output>,
    ) -> Vec<Task> {
        match &mut self.area {
            Some(area) => self
                .sweep
                .advance(now, is_busy, budget, area, &self.tree, changes, disk, out),
            None => Vec::new(),
        }
    }

    /// See [`Area::advance`].
    pub(crate) fn advance_area(
        &mut self,
        now: u64,
        cached_leaves: usize,
        requests: &mut dyn Requests,
        disk: &mut Disk,
        out: &mut Vec<Output>,
    ) -> bool {
        let has_snapshots = self.tree.has_snapshots();
        self.area.as_mut().is_some_and(|area| {
            area.advance(now, cached_leaves, has_snapshots, requests, disk, out)
        })
    }

    /// Begins the area's part of a flush pass. Returns true if there is nothing to do.
    pub(crate) fn begin_sync(&mut self) -> bool {
        self.area.as_mut().is_none_or(Area::begin_sync)
    }

    /// The sync of a flush pass has ended. A superblock that clears dirty bits or raises the
    /// watermark must vouch for its records, or opening would take a version that was damaged later
    /// for one that was never written (R10).
    pub(crate) fn note_sync(&self, superblock: &mut Superblock) {
        if let (Some(area), Some(mark)) = (&self.area, &mut superblock.history) {
            mark.journal = area.journal.restorable();
        }
    }

    pub(crate) fn want_checkpoint(&mut self) {
        if let Some(area) = &mut self.area {
            area.want_checkpoint();
        }
    }

    /// Handles the end of a disk operation. Returns whether it was the sync of a flush pass.
    pub(crate) fn disk_done(
        &mut self,
        io: HistoryIo,
        result: Result<DiskData, DiskError>,
        requests: &mut dyn Requests,
        disk: &mut Disk,
        out: &mut Vec<Output>,
    ) -> Result<bool, FaultReason> {
        if io == HistoryIo::Update {
            return self.step_done(result.err()).map(|()| false);
        }
        self.area
            .as_mut()
            .expect("an area outlives its disk operations")
            .disk_done(io, result, requests, disk, out)
    }
}
