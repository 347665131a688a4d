//! Reports which blocks are allocated, from the block map alone. Unverified and bad blocks count as allocated (R10).

use proto::frame::{Code, Reply};
use proto::id::BlockIndex;
use proto::limits::MAX_ALLOCATION_RUNS;

use super::interface::Output;
use super::io::body;
use super::layout::MAP_BLOCKS;
use super::map::locate;
use super::state::{Op, ReplicaCore};

/// Most existing map pages that one query examines, because each may cost a disk read. The reply then ends early.
const MAX_PAGES: u32 = 32;

#[derive(Debug)]
pub(super) struct AllocationOp {
    block: BlockIndex,
    count: u64,
    /// See [`Reply::Allocation`]. They cover `covered` blocks.
    runs: Vec<u32>,
    covered: u64,
    pages: u32,
}

impl AllocationOp {
    pub(super) fn new(block: BlockIndex, count: u32) -> Self {
        Self { block, count: count.into(), runs: vec![0], covered: 0, pages: 0 }
    }

    /// Appends blocks in one state. Returns false if that would take one run too many.
    fn push(&mut self, allocated: bool, count: u64) -> bool {
        if allocated == self.runs.len().is_multiple_of(2) {
            if self.runs.len() == MAX_ALLOCATION_RUNS {
                return false;
            }
            self.runs.push(0);
        }
        *self.runs.last_mut().expect("there is a first run") += count as u32;
        self.covered += count;
        true
    }
}

impl ReplicaCore {
    pub(super) fn advance_allocation(&mut self, id: u64, mut op: Op, out: &mut Vec<Output>) {
        let query = body!(op, Allocation);
        if !self.in_range(query.block, query.count) {
            return self.fail(op, Code::Invalid, 0, out);
        }
        let mut has_room = true;
        while has_room && query.covered < query.count && query.pages < MAX_PAGES {
            let next = query.block.0 + query.covered;
            let (page, at) = locate(next);
            let count = (MAP_BLOCKS - at as u64).min(query.count - query.covered);
            if !self.map_or_wait(BlockIndex(next), count, id, out) {
                self.ops.insert(id, op);
                return;
            }
            has_room = if self.regions.present.get(page) {
                let map = self.map.get(page).expect("the map page is ready");
                query.pages += 1;
                (at..at + count as usize).all(|i| query.push(map.is_allocated(i), 1))
            } else {
                query.push(false, count)
            };
        }
        let reply = Reply::Allocation { block: query.block, runs: std::mem::take(&mut query.runs) };
        self.finish(op, reply, out);
    }
}
