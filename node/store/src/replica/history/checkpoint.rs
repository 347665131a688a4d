//! One checkpoint, which stores the index so that the area journal and the freed slots can be used
//! again (S12).
//!
//! ```text
//! write the changed pages to free slots, twice ─► sync ─► write both roots ─► sync
//! ```

use bytes::Bytes;
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::Stamp;

use super::index::Index;
use super::space::Space;
use crate::replica::format::area::{Pointer, ROOT_SLOTS, Root};
use crate::replica::format::layout::PAGE;
use crate::replica::io::disk::{Disk, HistoryIo, Io};
use crate::replica::io::{DiskIo, FileKind, Output};

#[derive(Debug)]
pub(super) struct Checkpoint {
    pub root: Root,
    /// The slots that only the previous root names.
    pub freed: Vec<u32>,
    stage: Stage,
    ios: u32,
    /// It has begun in this step.
    is_new: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Pages,
    PagesSync,
    Roots,
    RootsSync,
}

impl Checkpoint {
    /// `tail` is the first page of the area journal whose records are not in the index yet, and
    /// `stamp` the newest of those that are. There must be room for the changed pages.
    pub fn begin(
        previous: &Root,
        tail: u64,
        stamp: Stamp,
        index: &mut Index,
        space: &mut Space,
        disk: &mut Disk,
        out: &mut Vec<Output>,
    ) -> Self {
        let mut freed = space.take_freed();
        let mut ios = 0;
        let store = |pages: Vec<u8>| {
            let pointer = |page: &[u8; _]| Pointer {
                slots: [0; 2],
                checksum: crc32fast::hash(page),
            };
            let mut pointers: Vec<_> = pages
                .as_chunks::<{ PAGE as usize }>()
                .0
                .iter()
                .map(pointer)
                .collect();
            let pages = Bytes::from(pages);
            for copy in 0..2 {
                let runs = space.allocate(pointers.len() as u32);
                let mut rest = pages.clone();
                for (to, slot) in pointers.iter_mut().zip(runs.iter().cloned().flatten()) {
                    to.slots[copy] = slot;
                }
                for run in runs {
                    ios += 1;
                    write(
                        run.start,
                        rest.split_to(run.len() * PAGE as usize),
                        disk,
                        out,
                    );
                }
            }
            pointers
        };
        let top = index.checkpoint(store, &mut freed);
        let root = Root {
            sequence: previous.sequence + 1,
            tail,
            slots: space.slots(),
            top,
            stamp,
            ..*previous
        };
        let mut checkpoint = Self {
            root,
            freed,
            stage: Stage::Pages,
            ios,
            is_new: true,
        };
        if ios == 0 {
            checkpoint.next_stage(disk, out);
        }
        checkpoint
    }

    /// If it has just begun and `must_wait`, its roots wait for one more [`Self::on_done`].
    pub fn hold_if_new(&mut self, must_wait: impl FnOnce() -> bool) {
        if std::mem::take(&mut self.is_new)
            && !mutant::is(Mutant::AreaRetiredUnmarked)
            && must_wait()
        {
            self.ios += 1;
        }
    }

    /// One of its disk operations has succeeded. Returns whether the checkpoint is durable.
    pub fn on_done(&mut self, disk: &mut Disk, out: &mut Vec<Output>) -> bool {
        self.ios -= 1;
        self.ios == 0 && self.next_stage(disk, out)
    }

    /// Starts the next stage, or returns true after the last.
    ///
    /// The roots follow the sync of the pages, so a durable root names only durable pages. The same
    /// sync covers the data of the versions. The previous root's slots stay in use until the second
    /// sync, so a crash may leave either root (S12).
    fn next_stage(&mut self, disk: &mut Disk, out: &mut Vec<Output>) -> bool {
        self.stage = match self.stage {
            Stage::Pages if !mutant::is(Mutant::RootBeforePages) => Stage::PagesSync,
            Stage::Pages | Stage::PagesSync => Stage::Roots,
            Stage::Roots => Stage::RootsSync,
            Stage::RootsSync => return true,
        };
        if self.stage == Stage::Roots {
            self.ios = ROOT_SLOTS;
            for slot in 0..ROOT_SLOTS {
                write(slot, self.root.encode(), disk, out);
            }
        } else {
            self.ios = 1;
            disk.submit(
                Io::History(HistoryIo::Checkpoint),
                DiskIo::Sync {
                    file: FileKind::Area,
                    map: false,
                },
                out,
            );
        }
        false
    }
}

fn write(slot: u32, bytes: Bytes, disk: &mut Disk, out: &mut Vec<Output>) {
    let write = DiskIo::Write {
        file: FileKind::Area,
        offset: u64::from(slot) * PAGE,
        bytes,
    };
    disk.submit(Io::History(HistoryIo::Checkpoint), write, out);
}
