//! Recomputing the checksums of blocks from their data, and marking blocks bad (R7, R10).

use proto::buffer;
use proto::frame::{Code, block_sum};
use proto::id::BlockIndex;
use proto::limits::BLOCK_SIZE;

use super::repair::{Piece, is_named, named_len, pieces};
use super::{Context, Next};
use crate::replica::dirty_log::Waiter;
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
}

impl RecomputeOp {
    pub(in crate::replica) fn new(block: BlockIndex, mask: [u64; 4], marks_bad: bool) -> Self {
        Self { block, mask, marks_bad, pieces: Vec::new(), failed: None }
    }

    pub(super) fn begin(&self, op: &mut OpState, cx: &mut Context) -> Next {
        let count = named_len(&self.mask);
        if !cx.disk.in_range(self.block, count) {
            return Next::Fail(Code::Invalid, 0);
        }
        op.begin_changes(Changing::span(self.block, count), cx.changes);
        Next::Repair
    }

    pub(super) fn advance(&mut self, op: &mut OpState, cx: &mut Context) -> Next {
        if op.touched {
            return Next::Wait;
        }
        let (block, count) = (self.block, named_len(&self.mask));
        // Without a map page there is no checksum to recompute, and no page should be created.
        let is_wanted = |region: &u64| self.marks_bad || cx.dirty.has_map_page(region / MAP_REGIONS);
        let regions: Vec<u64> = op.changing.regions().map(u64::from).filter(is_wanted).collect();
        if !cx.log.may_bypass_or_wait(block.0..block.0 + count, op.id)
            || !cx.dirty.may_change_or_wait(regions.into_iter(), false, Waiter::Op(op.id))
            || !cx.map_or_wait(block, count, op)
        {
            return Next::Wait;
        }
        if self.marks_bad {
            for (page, at) in (0..count).filter(|i| is_named(&self.mask, *i)).map(|i| locate(block.0 + i)) {
                cx.map.modify(page).disown(at);
            }
            op.touched = true;
            // The mark must be durable before the reply. A process that lost it would report the outdated block as
            // good.
            return cx.flush_change(op);
        }
        let map = cx.entries(block, count);
        // The map page may have been lost since the gateway saw the hashes. Such blocks may hold old contents (R10).
        let may_be_old = |i: u64| cx.disk.has_old_contents() && map.marked_bad(i as usize);
        let named = pieces(count, |i| is_named(&self.mask, i) && !may_be_old(i), &map);
        self.pieces = named.into_iter().filter(|piece| piece.on_disk).collect();
        let (Some(first), Some(last)) = (self.pieces.first(), self.pieces.last()) else { return Next::Done };
        cx.pin(locate(block.0 + first.at).0, locate(block.0 + last.at + last.count - 1).0, op);
        op.touched = true;
        self.pieces.iter().enumerate().for_each(|(index, piece)| piece.read(block, index, op, cx));
        Next::Wait
    }

    pub(super) fn on_data(&mut self, index: u32, bytes: Option<Vec<u8>>, op: &OpState, cx: &mut Context) -> Next {
        let block = self.block.0 + self.pieces[index as usize].at;
        match bytes {
            Some(bytes) => {
                for (block, bytes) in (block..).zip(bytes.chunks_exact(BLOCK_SIZE as usize)) {
                    let (page, at) = locate(block);
                    if bytes.iter().all(|b| *b == 0) {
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
        self.failed.map_or(Next::Done, |block| Next::Fail(Code::ReadFailed, block)).once_idle(op)
    }
}
