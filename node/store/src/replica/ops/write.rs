//! Writes from a gateway, from a peer, and from the write log.

use std::ops::Range;

use bytes::Bytes;
use proto_base::assert_rule;
use proto_base::id::BlockIndex;
use proto_base::limits::{BLOCK_SIZE, MAX_REQUEST_BLOCKS};
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::{BlockStamp, Code, first_mismatch};

use super::{Context, Next, write_failure};
use crate::replica::dirty::Pattern;
use crate::replica::format::layout::MAP_BLOCKS;
use crate::replica::io::bitset::{Run, runs};
use crate::replica::io::block_mask::BlockMask;
use crate::replica::io::requests::{Changing, OpState, Owner, regions_of};
use crate::replica::io::{DiskError, Notice};
use crate::replica::log::{LoggedWrite, split};
use crate::replica::map::locate;

#[derive(Debug)]
pub(crate) struct WriteOp {
    block: BlockIndex,
    fua: bool,
    checksums: Vec<u32>,
    data: Bytes,
    pattern: Pattern,
    /// The blocks whose data is in place before their record in the log of layout 7.
    placed: BlockMask,
    /// For a write from the log: the stamp of each block.
    stamps: Vec<BlockStamp>,
    /// The write failed with this code. The listed runs of unallocated blocks are being punched.
    failed: Option<(Code, Vec<Run>)>,
}

impl WriteOp {
    pub(crate) fn new(block: BlockIndex, fua: bool, checksums: Vec<u32>, data: Bytes) -> Self {
        Self {
            block,
            fua,
            checksums,
            data,
            pattern: Pattern::Scattered,
            placed: BlockMask::EMPTY,
            stamps: Vec::new(),
            failed: None,
        }
    }
    fn count(&self) -> u64 {
        self.checksums.len() as u64
    }
    /// The write that applies logged blocks. With `is_placed`, it only updates the block map.
    pub(crate) fn from_log(
        block: BlockIndex,
        checksums: Vec<u32>,
        data: Bytes,
        stamps: Vec<BlockStamp>,
        is_placed: bool,
    ) -> Self {
        let mut write = Self::new(block, false, checksums, data);
        write.stamps = stamps;
        for i in 0..write.checksums.len() {
            write.placed.insert_if(i, is_placed);
        }
        write
    }

    fn blocks(&self) -> Range<u64> {
        self.block.0..self.block.0 + self.count()
    }

    /// Hands the data to the log, which acknowledges the write.
    fn queue_in_log(&mut self, op: &OpState, cx: &mut Context) {
        cx.log.queue(LoggedWrite {
            id: op.id,
            first: self.block.0,
            checksums: std::mem::take(&mut self.checksums),
            data: std::mem::take(&mut self.data),
            placed: self.placed,
            fua: self.fua,
            stamp: op.stamp,
        });
    }

    /// Checks the range and the checksums (R10). From here on the write counts as a change in
    /// flight, so no clear removes the dirty bits of its regions (R6).
    pub(super) fn begin(&mut self, op: &mut OpState, cx: &mut Context) -> Next {
        let block = self.block;
        let count = self.count();
        if !cx.disk.in_range(block, count)
            || count > u64::from(MAX_REQUEST_BLOCKS)
            || self.data.len() as u64 != count * BLOCK_SIZE
        {
            return Next::Fail(Code::Invalid, 0);
        }
        if let Some(i) = first_mismatch(&self.data, &self.checksums) {
            return Next::Fail(Code::BadData, block.0 + i as u64);
        }
        self.pattern = cx.dirty.follow_stream(block, block.0 + count);
        op.begin_changes(Changing::span(block, count), cx.changes);
        self.advance(op, cx)
    }

    /// Runs the write as far as it can. It is called again after each wait, so every step must be
    /// repeatable.
    ///
    /// 1. A small write may go to the write log, and ends there. See [`Self::offer_to_log`].
    /// 2. Any other write waits for a checkpoint if the log names its blocks, because a replay
    ///    would undo it.
    /// 3. Its regions become durably dirty (R5), while their map pages load. A power cut that tears
    ///    the write then leaves it in a region that the next session compares.
    /// 4. In layout 7, an overwrite waits until a durable record has its checksums (W2). A record
    ///    stands for the dirty bits, so a write that has one skips the wait of step 3 (W8).
    /// 5. The pages are pinned, so that the completion can update them without a wait.
    /// 6. The checksums are listed, and then the data is written. After a kill, the next process
    ///    finds the checksums of whatever has reached the disk (R10).
    pub(super) fn advance(&mut self, op: &mut OpState, cx: &mut Context) -> Next {
        // The write is already with the disk or with the log.
        if op.touched {
            return Next::Wait;
        }
        let block = self.block;
        let count = self.count();
        let blocks = block.0..block.0 + count;
        let is_applying = op.owner == Owner::Log;
        if !is_applying && cx.log.may_take(blocks.clone()) && self.offer_to_log(op, cx) {
            return Next::Wait;
        }
        if !is_applying && !cx.log.may_bypass_or_wait(blocks, op.id) {
            return Next::Wait;
        }

        let (first_page, _) = locate(block.0);
        let (last_page, _) = locate(block.0 + count - 1);
        let may_skip_bits =
            cx.disk.is_layout_7() && (is_applying || self.pattern == Pattern::Scattered);
        let may_have_record = may_skip_bits && cx.mark_in_memory(op);
        // A record stands for the dirty bits (W8). Without one, they must be durable first (R5).
        if !may_have_record && !self.dirty_or_wait(op, cx) {
            return Next::Wait;
        }
        // The map says whether this is an overwrite, which needs an intent (W2).
        if !cx.map_or_wait(block, count, op) {
            return Next::Wait;
        }
        let mut has_record = is_applying && cx.disk.is_layout_7();
        if !is_applying && cx.disk.is_layout_7() {
            let map = cx.entries(block, count);
            has_record = (0..count as usize).any(|i| map.allocated(i));
            let is_ready = if has_record {
                cx.log.named_or_wait(op.id, block.0, &self.checksums)
            } else {
                self.dirty_or_wait(op, cx)
            };
            if !is_ready {
                return Next::Wait;
            }
        }
        let (first, last) = regions_of(block, count);
        let durable = (first..=last).all(|region| cx.dirty.is_durable(region.into()));
        assert_rule!(
            R5,
            durable || has_record,
            "block {block} changes under a durable dirty bit or record"
        );
        assert_rule!(R1, !op.ended, "no change begins after its attach has ended");
        cx.pin(first_page, last_page, op);
        cx.keep_marking_ahead(self.blocks(), self.pattern);
        op.touched = true;
        // The map page is newer than the log if the disk has damaged the last record (W13).
        if is_applying && !mutant::is(Mutant::UndoneWriteKeepsStamp) {
            for (block, stamp) in cx.log.replayed_stamps(self.blocks()) {
                cx.map.forget_stamps_after(*block, *stamp);
            }
        }
        cx.list_checksums(block.0, &self.checksums, op);
        if is_applying && !self.placed.is_empty() {
            return self.disk_done(0, None, op, cx);
        }
        cx.write_home(0, block.0, self.data.clone(), op);
        Next::Wait
    }

    /// Returns whether the write's regions are durably dirty (R5). Otherwise their map pages load
    /// meanwhile.
    fn dirty_or_wait(&self, op: &OpState, cx: &mut Context) -> bool {
        let is_dirty = cx.dirty_or_wait(op, self.pattern);
        if !is_dirty {
            let pages = locate(self.block.0).0..=locate(self.blocks().end - 1).0;
            for page in pages.filter(|page| cx.dirty.has_map_page(*page)) {
                cx.map.load(page, cx.disk, cx.out);
            }
        }
        is_dirty
    }

    /// Takes the write towards the log. Returns false if the state of its blocks rules that out.
    ///
    /// A FUA overwrite only needs its record. Other writes need more (W3):
    ///
    /// - A power cut may take the record of a cached write, and the replica must then know that it
    ///   may lack one (R8). The write waits for its dirty bits, unless they are deferred (W9).
    /// - A first write goes in place before its record, so that a full pool refuses it before it is
    ///   acknowledged. No read sees that data until the block is allocated.
    fn offer_to_log(&mut self, op: &mut OpState, cx: &mut Context) -> bool {
        let count = self.count();
        if !self.fua && !cx.deferred_or_wait(op, self.pattern) {
            return true;
        }
        if !cx.map_or_wait(self.block, count, op) {
            return true;
        }
        let map = cx.entries(self.block, count);
        if (0..count as usize).any(|i| map.unverified(i)) {
            return false;
        }
        let first = self.block.0;
        let is_new = |block: &u64| {
            !map.allocated((block - first) as usize) && !cx.log.names(*block..*block + 1)
        };
        let new = runs(self.blocks().filter(is_new));
        if !new.is_empty() {
            // The map page gets its space first, or a full pool could not store the allocation.
            let has_map_pages = cx.mark_in_memory(op);
            if !has_map_pages && !self.dirty_or_wait(op, cx) {
                return true;
            }
        }

        op.touched = true;
        op.is_logged = true;
        cx.keep_marking_ahead(self.blocks(), self.pattern);
        if new.is_empty() {
            self.queue_in_log(op, cx);
        }
        for run in new {
            let at = (run.first - first) as usize;
            let end = at + run.count as usize;
            for i in at..end {
                self.placed.insert(i);
            }
            let bytes = self
                .data
                .slice(at * BLOCK_SIZE as usize..end * BLOCK_SIZE as usize);
            cx.write_home(0, run.first, bytes, op);
        }
        true
    }

    /// Handles the end of a write of new blocks, which precedes their record.
    fn on_placed(&mut self, error: Option<DiskError>, op: &OpState, cx: &mut Context) -> Next {
        if let Some(error) = error {
            cx.notice(Notice::WriteFailed {
                block: self.block,
                error,
            });
            self.failed = Some((write_failure(error), Vec::new()));
        }
        match self.failed {
            _ if op.ios > 0 => Next::Wait,
            Some((code, _)) => Next::Fail(code, self.block.0),
            None if op.ended => Next::Done,
            None => {
                self.queue_in_log(op, cx);
                Next::Wait
            }
        }
    }

    /// Handles the end of the data write, or of a punch after its failure.
    ///
    /// 1. The checksums enter the cached map pages only now, so no flush stores a checksum whose
    ///    write is still in flight.
    /// 2. A write that allocates blocks waits for its allocation journal record, so that a kill
    ///    does not turn them back into holes.
    /// 3. [`Self::written`] answers, with FUA after a flush pass.
    pub(super) fn disk_done(
        &mut self,
        piece: u32,
        error: Option<DiskError>,
        op: &mut OpState,
        cx: &mut Context,
    ) -> Next {
        cx.flush.data_written();
        if op.is_logged && op.owner != Owner::Log {
            return self.on_placed(error, op, cx);
        }
        if let Some((code, punched)) = &self.failed {
            if error.is_some() {
                // The blocks may hold a part of the write, so they must not count as holes.
                for (page, at) in punched[piece as usize].range().map(locate) {
                    cx.map.modify(page).mark_unverified(at);
                }
            }
            return Next::Fail(*code, self.block.0).once_idle(op);
        }
        if op.owner == Owner::Log && cx.log.is_replaying() {
            match error {
                None => cx.disk.awaiting_space.remove(self.blocks()),
                Some(DiskError::NoSpace) => return self.wait_for_space(cx),
                Some(_) => {}
            }
        }
        if let Some(error) = error {
            return self.fail(error, op, cx);
        }
        assert_rule!(
            R10,
            op.ios == 0,
            "a checksum enters the map only after its data is written"
        );
        let mut fresh = Vec::new();
        let mut at = 0;
        while at < self.checksums.len() {
            let (page, i) = locate(self.block.0 + at as u64);
            let n = (self.checksums.len() - at).min(MAP_BLOCKS as usize - i);
            if cx
                .map
                .set_checksums(page, i, &self.checksums[at..at + n], &mut fresh)
            {
                // A block was marked bad, and only a flush can store that this has ended. See
                // `MapPage::is_marked_bad`.
                self.fua = true;
                cx.flush.want();
            }
            at += n;
        }
        if op.owner == Owner::Log {
            let mut first = self.block.0;
            for write in self.stamps.chunk_by(|a, b| a == b) {
                let end = first + write.len() as u64;
                cx.map.stamp(first..end, write[0]);
                first = end;
            }
        } else {
            cx.stamp(self.blocks(), op);
        }
        self.data = Bytes::new();
        cx.log.end_intent(op.id);
        // A replay allocates the blocks of a record again.
        if fresh.is_empty() || !cx.keeps_allocation_journal || op.is_logged {
            self.written(op, cx)
        } else {
            Next::AllocationJournal(fresh)
        }
    }

    /// Keeps the blocks of a replay in memory until the pool has space (W5).
    fn wait_for_space(&mut self, cx: &mut Context) -> Next {
        if cx.disk.awaiting_space.is_empty() {
            cx.notice(Notice::WriteFailed {
                block: self.block,
                error: DiskError::NoSpace,
            });
        }
        let data = std::mem::take(&mut self.data);
        cx.disk
            .awaiting_space
            .add(split(self.block.0, &self.checksums, data));
        Next::Done
    }

    /// The write may have partly succeeded. Unallocated blocks must stay empty on disk too (see
    /// `map`).
    fn fail(&mut self, error: DiskError, op: &mut OpState, cx: &mut Context) -> Next {
        let block = self.block;
        let code = write_failure(error);
        cx.notice(Notice::WriteFailed { block, error });
        cx.unflushed.on_failed_write(block.0, &self.checksums);
        let map = cx.entries(block, self.count());
        let pieces = runs(
            (0..self.count())
                .filter(|i| !map.allocated(*i as usize))
                .map(|i| block.0 + i),
        );
        // Layout 4 never reads an unallocated block, whatever it holds.
        if pieces.is_empty() || cx.disk.has_old_contents() {
            return Next::Fail(code, block.0);
        }
        for (piece, Run { first, count }) in (0..).zip(&pieces) {
            cx.punch(piece, *first, first + count, op);
        }
        self.failed = Some((code, pieces));
        Next::Wait
    }

    /// Continues a write whose data and journal records have been written.
    pub(super) fn written(&self, op: &mut OpState, cx: &mut Context) -> Next {
        if self.fua && !op.ended && !mutant::is(Mutant::FuaIgnored) {
            cx.flush_change(op)
        } else {
            Next::Done
        }
    }
}
