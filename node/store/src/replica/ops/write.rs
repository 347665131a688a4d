//! Writes from a gateway, from a peer, and from the write log.

use bytes::Bytes;
use proto_base::id::BlockIndex;
use proto_base::limits::{BLOCK_SIZE, MAX_REQUEST_BLOCKS, REGION_BLOCKS};
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::{Code, first_mismatch};

use super::{Context, Next, write_failure};
use crate::replica::bitset::{Run, runs};
use crate::replica::dirty_log::Pattern;
use crate::replica::interface::{DiskError, DiskIo, FileKind, Notice};
use crate::replica::layout::MAP_BLOCKS;
use crate::replica::log_record::LoggedBlock;
use crate::replica::map::locate;
use crate::replica::requests::{Changing, OpState, Owner, regions_of};

#[derive(Debug)]
pub(in crate::replica) struct WriteOp {
    block: BlockIndex,
    fua: bool,
    checksums: Vec<u32>,
    data: Bytes,
    pattern: Pattern,
    /// The write failed with this code. The listed runs of unallocated blocks are being punched.
    failed: Option<(Code, Vec<Run>)>,
}

impl WriteOp {
    pub(in crate::replica) fn new(
        block: BlockIndex,
        fua: bool,
        checksums: Vec<u32>,
        data: Bytes,
    ) -> Self {
        Self {
            block,
            fua,
            checksums,
            data,
            pattern: Pattern::Scattered,
            failed: None,
        }
    }
    pub(in crate::replica) fn count(&self) -> u64 {
        self.checksums.len() as u64
    }
    /// Gives up the data, block by block.
    pub(in crate::replica) fn take_blocks(&mut self) -> impl Iterator<Item = (u64, LoggedBlock)> {
        let mut data = std::mem::take(&mut self.data);
        let blocks = self.checksums.iter().map(move |checksum| LoggedBlock {
            sum: *checksum,
            data: data.split_to(BLOCK_SIZE as usize),
        });
        (self.block.0..).zip(blocks)
    }

    /// Checks the range and the checksums (R10). From here on the write counts as a change in flight, so no clear
    /// removes the dirty bits of its regions (R6).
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

    /// Runs the write as far as it can. It is called again after each wait, so every step must be repeatable.
    ///
    /// 1. A small FUA overwrite of verified blocks goes to the write log, and ends there (R9).
    /// 2. Any other write waits for a checkpoint if the log names its blocks, because a replay would undo it.
    /// 3. Its regions become durably dirty (R5), while their map pages load. A power cut that tears the write then
    ///    leaves it in a region that the next session compares.
    /// 4. The pages are pinned, so that the completion can update them without a wait.
    /// 5. The checksums are listed, and then the data is written. After a kill, the next process finds the checksums of
    ///    whatever has reached the disk (R10).
    pub(super) fn advance(&mut self, op: &mut OpState, cx: &mut Context) -> Next {
        // The write is already with the disk or with the log.
        if op.touched {
            return Next::Wait;
        }
        let block = self.block;
        let count = self.count();
        let blocks = block.0..block.0 + count;
        if self.fua && cx.log.may_take(cx.now, blocks.clone(), cx.disk, cx.out) {
            if !cx.map_or_wait(block, count, op) {
                return Next::Wait;
            }
            let map = cx.entries(block, count);
            if (0..count as usize).all(|i| map.allocated(i) && !map.unverified(i)) {
                op.touched = true;
                cx.log.queue(op.id);
                return Next::Wait;
            }
        }
        if op.owner != Owner::Log && !cx.log.may_bypass_or_wait(blocks, op.id) {
            return Next::Wait;
        }

        let (first_page, _) = locate(block.0);
        let (last_page, _) = locate(block.0 + count - 1);
        if !cx.dirty_or_wait(op, self.pattern) {
            for page in (first_page..=last_page).filter(|page| cx.dirty.has_map_page(*page)) {
                cx.map.load(page, cx.disk, cx.out);
            }
            return Next::Wait;
        }
        if !cx.map_or_wait(block, count, op) {
            return Next::Wait;
        }
        let (first, last) = regions_of(block, count);
        let durable = (first..=last).all(|region| cx.dirty.is_durable(region.into()));
        assert!(
            durable,
            "R5: write to block {block} of a region that is not durably dirty"
        );
        cx.pin(first_page, last_page, op);
        if self.pattern == Pattern::Sequential
            && (block.0 + count) / REGION_BLOCKS > u64::from(first)
        {
            cx.dirty.keep_marking_ahead(last.into());
        }
        op.touched = true;
        cx.list_checksums(block.0, &self.checksums, op);
        cx.submit(
            0,
            DiskIo::Write {
                file: FileKind::Data,
                offset: block.0 * BLOCK_SIZE,
                bytes: self.data.clone(),
            },
            op,
        );
        Next::Wait
    }

    /// Handles the end of the data write, or of a punch after its failure.
    ///
    /// 1. The checksums enter the cached map pages only now, so no flush stores a checksum whose write is still in
    ///    flight.
    /// 2. A write that allocates blocks waits for its journal record, so that a kill does not turn them back into
    ///    holes.
    /// 3. [`Self::written`] answers, with FUA after a flush pass.
    pub(super) fn disk_done(
        &mut self,
        piece: u32,
        error: Option<DiskError>,
        op: &mut OpState,
        cx: &mut Context,
    ) -> Next {
        cx.flush.data_written();
        if let Some((code, punched)) = &self.failed {
            if error.is_some() {
                // The blocks may hold a part of the write, so they must not count as holes.
                for (page, at) in punched[piece as usize].range().map(locate) {
                    cx.map.modify(page).mark_unverified(at);
                }
            }
            return Next::Fail(*code, self.block.0).once_idle(op);
        }
        if let Some(error) = error {
            return self.fail(error, op, cx);
        }
        let mut fresh = Vec::new();
        let mut at = 0;
        while at < self.checksums.len() {
            let (page, i) = locate(self.block.0 + at as u64);
            let n = (self.checksums.len() - at).min(MAP_BLOCKS as usize - i);
            if cx
                .map
                .set_checksums(page, i, &self.checksums[at..at + n], &mut fresh)
            {
                // A block was marked bad, and only a flush can store that this has ended. See `MapPage::is_marked_bad`.
                self.fua = true;
                cx.flush.want();
            }
            at += n;
        }
        self.data = Bytes::new();
        if fresh.is_empty() || !cx.journals {
            self.written(op, cx)
        } else {
            Next::Journal(fresh)
        }
    }

    /// The write may have partly succeeded. Unallocated blocks must stay empty on disk too (see `map`).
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
