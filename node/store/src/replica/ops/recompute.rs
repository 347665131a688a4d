//! Recomputing the checksums of blocks from their data, and marking blocks bad (R7, R10).

use std::collections::BTreeMap;

use proto::buffer;
use proto::frame::{Code, block_sum};
use proto::id::BlockIndex;
use proto::limits::BLOCK_SIZE;
use proto::mutant::{self, Mutant};

use super::repair::{Piece, is_named, named_len, pieces};
use super::resolve::Scope;
use super::version::{admit, area};
use super::{Context, Next};
use crate::replica::dirty_log::Waiter;
use crate::replica::history::Version;
use crate::replica::interface::Notice;
use crate::replica::layout::MAP_REGIONS;
use crate::replica::map::locate;
use crate::replica::requests::{Changing, OpState};

#[derive(Debug)]
pub(in crate::replica) struct RecomputeOp {
    block: BlockIndex,
    mask: [u64; 4],
    /// Mark the blocks bad instead of recomputing their checksums.
    marks_bad: bool,
    pieces: Vec<Piece>,
    failed: Option<u64>,
    /// The new checksums of versions in the snapshot area, by slot.
    of_slots: BTreeMap<u32, u32>,
}

impl RecomputeOp {
    pub(in crate::replica) fn new(block: BlockIndex, mask: [u64; 4], marks_bad: bool) -> Self {
        Self { block, mask, marks_bad, pieces: Vec::new(), failed: None, of_slots: BTreeMap::new() }
    }

    pub(super) fn begin(&self, op: &mut OpState, cx: &mut Context) -> Next {
        let count = named_len(&self.mask);
        if !cx.disk.in_range(self.block, count) {
            return Next::Fail(Code::Invalid, 0);
        }
        op.begin_changes(Changing::span(self.block, count), cx.changes);
        Next::Repair
    }

    pub(super) fn advance(&mut self, op: &mut OpState, cx: &mut Context) -> Result<Next, Next> {
        if op.touched {
            return if op.ios == 0 && !self.marks_bad { self.finish(op, cx) } else { Err(Next::Wait) };
        }
        let (block, count) = (self.block, named_len(&self.mask));
        // Without a map page there is no checksum to recompute, and no page should be created.
        let is_wanted = |region: &u64| {
            self.marks_bad || cx.dirty.has_map_page(region / MAP_REGIONS) || cx.history.has_versions(*region)
        };
        let regions: Vec<u64> = op.changing.regions().map(u64::from).filter(is_wanted).collect();
        if !cx.history.sweep.is_clear_or_wait(&(block.0..block.0 + count), op.id)
            || !cx.log.may_bypass_or_wait(block.0..block.0 + count, op.id)
            || !cx.dirty.may_change_or_wait(regions.into_iter(), false, Waiter::Op(op.id))
            || !cx.map_or_wait(block, count, op)
        {
            return Err(Next::Wait);
        }
        if self.marks_bad {
            for (page, at) in (0..count).filter(|i| is_named(&self.mask, *i)).map(|i| locate(block.0 + i)) {
                cx.map.modify(page).disown(at);
            }
            op.touched = true;
            // The mark must be durable before the reply. A process that lost it would report the outdated block as
            // good.
            return Ok(cx.flush_change(op));
        }
        let map = cx.resolve(block, count, Scope::Own, op)?;
        // The map page may have been lost since the gateway saw the hashes. Such blocks may hold old contents (R10).
        let may_be_old = |i: u64| cx.disk.has_old_contents() && map.marked_bad(i as usize);
        let named = pieces(count, |i| is_named(&self.mask, i) && !may_be_old(i), &map);
        self.pieces = named.into_iter().filter(|piece| piece.on_disk).collect();
        let (Some(first), Some(last)) = (self.pieces.first(), self.pieces.last()) else { return Ok(Next::Done) };
        cx.pin(locate(block.0 + first.at).0, locate(block.0 + last.at + last.count - 1).0, op);
        (op.touched, op.holds_slots) = (true, true);
        self.pieces.iter().enumerate().for_each(|(index, piece)| piece.read(block, index, op, cx));
        Ok(Next::Wait)
    }

    pub(super) fn on_data(
        &mut self,
        index: u32,
        bytes: Option<Vec<u8>>,
        op: &mut OpState,
        cx: &mut Context,
    ) -> Result<Next, Next> {
        let Piece { at, slot, .. } = self.pieces[index as usize];
        let block = self.block.0 + at;
        match bytes {
            Some(bytes) if slot > 0 => {
                self.of_slots.extend((slot..).zip(bytes.chunks_exact(BLOCK_SIZE as usize).map(block_sum)))
            }
            Some(bytes) => {
                for (block, bytes) in (block..).zip(bytes.chunks_exact(BLOCK_SIZE as usize)) {
                    let (page, at) = locate(block);
                    // An unallocated block of a clone would show the origin.
                    let may_clear = !cx.history.has_origin() || mutant::is(Mutant::RestampDeallocates);
                    if may_clear && bytes.iter().all(|b| *b == 0) {
                        cx.map.modify(page).clear(at);
                    } else {
                        // No journal record is needed. The block was unverified, and a kill leaves it unverified or
                        // punched.
                        cx.map.set_sums(page, at, &[block_sum(bytes)], &mut Vec::new());
                    }
                }
                drop(buffer::freeze(bytes));
            }
            None => {
                cx.notice(Notice::ReadFailed { block: BlockIndex(block) });
                self.failed.get_or_insert(block);
            }
        }
        if op.ios > 0 { Err(Next::Wait) } else { self.finish(op, cx) }
    }

    fn finish(&mut self, op: &mut OpState, cx: &mut Context) -> Result<Next, Next> {
        op.holds_slots = false;
        if !self.of_slots.is_empty() {
            let blocks = self.block.0..self.block.0 + named_len(&self.mask);
            let with_sum = |version: Version| Some(Version { sum: *self.of_slots.get(&version.slot)?, ..version });
            let records: Vec<_> = cx.versions(&blocks, op)?.into_iter().filter_map(with_sum).collect();
            if !records.is_empty() {
                admit(&blocks, None, op, cx)?;
                records.into_iter().for_each(|record| area(cx).apply(record));
            }
        }
        Ok(self.failed.map_or(Next::Done, |block| Next::Fail(Code::ReadFailed, block)))
    }
}
