//! Zeroing and discarding blocks in layout 4, where a punched block may hold anything afterwards.
//!
//! ```text
//! clear the blocks in the map ─► flush pass ─► journal page ─► punch ─► answer
//! ```
//!
//! Only the map says that the blocks are zero, so the order matters:
//!
//! - The map is durable before the answer. Otherwise a killed process would bring the old data back.
//! - The map is durable before the punch. Otherwise a power cut could leave an allocated block with foreign contents,
//!   and equalising would recompute its checksum (R10).
//! - The journal drops its older records before the punch. Otherwise the next process would treat a punched block as
//!   written, because a record still names it.
//!
//! The punch only returns space, so its failure is harmless.

use proto::frame::{Kind, Reply};
use proto::id::BlockIndex;
use proto::mutant::{self, Mutant};

use super::dirty_log::Waiter;
use super::interface::{Notice, Output};
use super::io::{MAX_PUNCH_BLOCKS, body};
use super::layout::{MAP_BLOCKS, MAP_REGIONS};
use super::map::locate;
use super::state::{Changing, Op, ReplicaCore};

/// A request that deallocates blocks.
#[derive(Debug)]
pub(super) struct ReleaseOp {
    /// The blocks that are still to be cleared in the map.
    next: u64,
    end: u64,
    fua: bool,
    /// Cleared blocks to punch, as start and end.
    punches: Vec<(u64, u64)>,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    MarkingDirty,
    Clearing,
    Flushing,
    Flushed,
    Journaling,
    Punching,
}

impl ReleaseOp {
    pub(super) fn new(block: BlockIndex, count: u32, fua: bool) -> Self {
        Self { next: block.0, end: block.0 + u64::from(count), fua, punches: Vec::new(), stage: Stage::MarkingDirty }
    }

    /// The flush pass that this request waited for has ended.
    pub(super) fn flushed(&mut self) {
        self.stage = Stage::Flushed;
    }

    fn add_punch(&mut self, start: u64, end: u64) {
        match self.punches.last_mut() {
            Some(last) if last.1 == start && end - last.0 <= MAX_PUNCH_BLOCKS => last.1 = end,
            _ => self.punches.push((start, end)),
        }
    }
}

impl ReplicaCore {
    pub(super) fn advance_release(&mut self, id: u64, mut op: Op, out: &mut Vec<Output>) {
        let release = body!(op, Release);
        match release.stage {
            Stage::MarkingDirty | Stage::Clearing => self.clear_blocks(id, op, out),
            Stage::Flushed if self.journals() && !release.punches.is_empty() => {
                release.stage = Stage::Journaling;
                self.journal(id, op, Vec::new());
            }
            Stage::Flushed => self.punch_released(id, op, out),
            Stage::Flushing | Stage::Journaling | Stage::Punching => _ = self.ops.insert(id, op),
        }
    }

    fn clear_blocks(&mut self, id: u64, mut op: Op, out: &mut Vec<Output>) {
        let Changing::List(regions) = &op.changing else { unreachable!("a release lists its regions") };
        let release = body!(op, Release);
        if release.stage == Stage::MarkingDirty {
            if !self.log.may_bypass_or_wait(release.next..release.end, id)
                || !self.may_change_or_wait(regions.iter().map(|r| u64::from(*r)), false, Waiter::Op(id))
            {
                self.ops.insert(id, op);
                return;
            }
            release.stage = Stage::Clearing;
        }
        while release.next < release.end {
            let (page, at) = locate(release.next);
            let count = (release.end - release.next).min(MAP_BLOCKS - at as u64);
            // A page that did not exist when the request began has nothing to clear.
            if regions.binary_search_by(|r| (u64::from(*r) / MAP_REGIONS).cmp(&page)).is_ok() {
                if !self.map_or_wait(BlockIndex(release.next), count, id, out) {
                    self.ops.insert(id, op);
                    return;
                }
                let blocks = at..at + count as usize;
                let map = self.map.get(page).expect("the map page is in memory");
                let allocated = blocks.clone().any(|i| map.is_allocated(i));
                if allocated {
                    let map = self.map.modify(page);
                    blocks.for_each(|i| map.clear(i));
                    // The flush must happen even if this request's attach ends first: the next attach reads zeroes.
                    (self.flush.wanted, self.flush.released) = (true, true);
                }
                // A thin pool frees whole chunks only, so a discard also covers blocks that were released earlier.
                if allocated || op.kind == Kind::Discard {
                    op.touched = true;
                    release.add_punch(release.next, release.next + count);
                }
            }
            release.next += count;
        }
        if (op.touched || release.fua) && !mutant::is(Mutant::PunchBeforeMap) {
            release.stage = Stage::Flushing;
            return self.flush_write(id, op);
        }
        self.punch_released(id, op, out);
    }

    /// Punches the cleared blocks. This is safe once no later process can consider them allocated.
    pub(super) fn punch_released(&mut self, id: u64, mut op: Op, out: &mut Vec<Output>) {
        let release = body!(op, Release);
        if op.ended || release.punches.is_empty() {
            let done = Reply::Done(op.kind);
            return self.finish(op, done, out);
        }
        release.stage = Stage::Punching;
        for (piece, (start, end)) in (0..).zip(&release.punches) {
            self.punch(id, piece, *start, *end, out);
            op.ios += 1;
        }
        self.ops.insert(id, op);
    }

    pub(super) fn release_punched(&mut self, id: u64, mut op: Op, piece: u32, failed: bool, out: &mut Vec<Output>) {
        self.flush.data_written = true;
        if failed {
            let (start, _) = body!(op, Release).punches[piece as usize];
            out.push(Output::Notice(Notice::PunchFailed { block: BlockIndex(start) }));
        }
        if op.ios > 0 {
            self.ops.insert(id, op);
        } else {
            let done = Reply::Done(op.kind);
            self.finish(op, done, out);
        }
    }
}
