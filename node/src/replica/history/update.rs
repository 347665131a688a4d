//! One durable change of what the superblock says about a replica's history (S1). A replica makes one at a time.
//!
//! ```text
//! store:   create the area if it is needed ─► catalogue, copy 0 ─► sync ─► copy 1 ─► sync ─► superblocks
//! remove:  superblocks ─► delete the area
//! ```
//!
//! The superblocks come last, and name the catalogue's version and the area. Whatever they name must be there when the replica
//! opens, or it has lost data.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use proto::catalogue::Catalogue;

use super::pages::{self, CATALOGUE_COPY_BYTES, Pointer, ROOT_SLOTS, Root};
use super::space::MIN_AHEAD;
use super::{AreaLimits, HistoryIo};
use crate::replica::dirty_log::{DirtyLog, Waiter};
use crate::replica::disk::{Disk, Io};
use crate::replica::interface::{DiskError, DiskIo, FaultReason, FileKind, Output};
use crate::replica::layout::PAGE;
use crate::replica::superblock::{HistoryMark, Superblock};

#[derive(Debug)]
pub(super) struct Update {
    /// The request that waits for it.
    pub request: Option<u64>,
    pub catalogue: Arc<Catalogue>,
    /// The root of the area that it creates.
    pub new_area: Option<Root>,
    /// An attempt to create an area has failed, and may have left its file.
    pub has_leftover: bool,
    /// The catalogue could not be written for lack of space, and the superblocks are unchanged.
    pub is_refused: bool,
    pub mark: HistoryMark,
    /// The first step is in progress.
    steps: VecDeque<Step>,
}

#[derive(Debug)]
enum Step {
    CreateArea(DiskIo),
    Catalogue(DiskIo),
    Superblocks,
    RemoveArea,
}

/// The root of a new area.
pub(super) fn first_root(id: u64, limits: AreaLimits) -> Root {
    let chunks = (ROOT_SLOTS + limits.journal_pages).div_ceil(limits.chunk_slots) + MIN_AHEAD as u32;
    let (journal_pages, slots) = (limits.journal_pages, chunks * limits.chunk_slots);
    Root { id, sequence: 1, floor: 0, journal_pages, slots, top: Pointer::default() }
}

impl Update {
    /// `mark` is what the superblock is to say, apart from a new area. `write_catalogue`: the copies on the disk are older.
    pub fn store(
        request: u64,
        catalogue: Arc<Catalogue>,
        mark: Option<HistoryMark>,
        new_area: Option<Root>,
        write_catalogue: bool,
        disk: &Disk,
    ) -> Self {
        let sync = |file| DiskIo::Sync { file, map: true };
        let mut steps = VecDeque::new();
        if let Some(root) = new_area {
            let roots = Bytes::from(root.encode().repeat(ROOT_SLOTS as usize));
            let provide = DiskIo::Provide { offset: 0, len: u64::from(root.slots) * PAGE };
            let write = DiskIo::Write { file: FileKind::Area, offset: 0, bytes: roots };
            steps.extend([provide, write, sync(FileKind::Area)].map(Step::CreateArea));
        }
        if write_catalogue {
            let bytes = pages::encode_catalogue(disk.format().id(), &catalogue, new_area.is_some());
            for offset in [0, CATALOGUE_COPY_BYTES] {
                let write = DiskIo::Write { file: FileKind::Catalogue, offset, bytes: bytes.clone() };
                steps.extend([write, sync(FileKind::Catalogue)].map(Step::Catalogue));
            }
        }
        steps.extend(mark.map(|_| Step::Superblocks));
        let mark = mark.unwrap_or_default();
        Self { request: Some(request), catalogue, new_area, has_leftover: false, is_refused: false, mark, steps }
    }

    /// Deletes the area. `mark` is the superblock's, if that names one.
    pub fn remove_area(catalogue: Arc<Catalogue>, mark: Option<HistoryMark>) -> Self {
        let steps = mark.map(|_| Step::Superblocks).into_iter().chain([Step::RemoveArea]).collect();
        let mark = HistoryMark { area: 0, sequence: 0, ..mark.unwrap_or_default() };
        Self { request: None, catalogue, new_area: None, has_leftover: false, is_refused: false, mark, steps }
    }

    /// Starts the next step. Returns false if there is none.
    pub fn start_step(
        &self,
        superblock: &mut Superblock,
        dirty: &mut DirtyLog,
        disk: &mut Disk,
        out: &mut Vec<Output>,
    ) -> bool {
        match self.steps.front() {
            None => return false,
            Some(Step::CreateArea(io) | Step::Catalogue(io)) => {
                disk.submit(Io::History(HistoryIo::Update), io.clone(), out)
            }
            Some(Step::RemoveArea) => disk.submit(Io::History(HistoryIo::Update), DiskIo::RemoveArea, out),
            Some(Step::Superblocks) => {
                let created = |root: Root| HistoryMark { area: root.id, sequence: root.sequence, ..self.mark };
                superblock.history = Some(self.new_area.map_or(self.mark, created));
                dirty.store_superblock(Waiter::History);
            }
        }
        true
    }

    /// The step in progress has ended.
    pub fn step_done(&mut self, error: Option<DiskError>) -> Result<(), FaultReason> {
        let step = self.steps.pop_front().expect("a step is in progress");
        let Some(error) = error else { return Ok(()) };
        match step {
            Step::CreateArea(_) => {
                self.has_leftover = self.new_area.take().is_some();
                self.steps.retain(|step| !matches!(step, Step::CreateArea(_)));
                // The pool is probably full, so the catalogue is written without its padding.
                for step in &mut self.steps {
                    if let Step::Catalogue(DiskIo::Write { bytes, .. }) = step {
                        bytes.truncate(pages::catalogue_len(bytes) as usize);
                    }
                }
            }
            // The other copy is intact.
            Step::Catalogue(DiskIo::Write { .. }) if error == DiskError::NoSpace => {
                self.has_leftover |= self.new_area.take().is_some();
                self.is_refused = true;
                self.steps.clear();
            }
            Step::Catalogue(DiskIo::Write { .. }) | Step::Superblocks => return Err(FaultReason::MetaWrite(error)),
            Step::Catalogue(_) => return Err(FaultReason::Sync(FileKind::Catalogue)),
            // The next open tries again.
            Step::RemoveArea => {}
        }
        Ok(())
    }
}
