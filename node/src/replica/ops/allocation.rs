//! Reports which blocks are allocated, from the block map alone. Unverified and bad blocks count as allocated (R10).

use proto::frame::{Code, Reply};
use proto::id::BlockIndex;
use proto::limits::MAX_ALLOCATION_RUNS;

use super::{Context, Next};
use crate::replica::layout::MAP_BLOCKS;
use crate::replica::map::locate;
use crate::replica::requests::OpState;

/// Most existing map pages that one query examines, because each may cost a disk read. The reply then ends early.
const MAX_PAGES: u32 = 32;

#[derive(Debug)]
pub(in crate::replica) struct AllocationOp {
    block: BlockIndex,
    count: u64,
    /// See [`Reply::Allocation`]. They cover `covered` blocks.
    runs: Vec<u32>,
    covered: u64,
    pages: u32,
}

impl AllocationOp {
    pub(in crate::replica) fn new(block: BlockIndex, count: u32) -> Self {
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

    pub(super) fn advance(&mut self, op: &OpState, cx: &mut Context) -> Next {
        if !cx.disk.in_range(self.block, self.count) {
            return Next::Fail(Code::Invalid, 0);
        }
        let mut has_room = true;
        while has_room && self.covered < self.count && self.pages < MAX_PAGES {
            let next = self.block.0 + self.covered;
            let (page, at) = locate(next);
            let count = (MAP_BLOCKS - at as u64).min(self.count - self.covered);
            if !cx.map_or_wait(BlockIndex(next), count, op) {
                return Next::Wait;
            }
            has_room = if cx.dirty.has_map_page(page) {
                let map = cx.map.get(page).expect("the map page is ready");
                self.pages += 1;
                (at..at + count as usize).all(|i| self.push(map.is_allocated(i), 1))
            } else {
                self.push(false, count)
            };
        }
        Next::Reply(Reply::Allocation { block: self.block, runs: std::mem::take(&mut self.runs) })
    }
}
