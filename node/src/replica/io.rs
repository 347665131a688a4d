//! Reads and writes, and zeroing in layout 3.

use bytes::Bytes;
use proto::frame::{Code, Reply, block_sum, zero_block_sum};
use proto::id::BlockIndex;
use proto::limits::{BLOCK_SIZE, MAX_DISCARD_BLOCKS, MAX_REQUEST_BLOCKS, REGION_BLOCKS};
use proto::mutant::{self, Mutant};

use super::dirty_log::{Waiter, regions_of, runs};
use super::interface::{DiskData, DiskError, DiskIo, FaultReason, FileKind, Notice, Output};
use super::layout::{MAP_BLOCKS, MAP_REGIONS};
use super::log_record::LoggedBlock;
use super::map::{Snapshot, locate};
use super::release::ReleaseOp;
use super::state::{Body, Changing, Io, Op, ReplicaCore};

/// The contents of unallocated blocks.
pub(super) static ZEROES: [u8; MAX_REQUEST_BLOCKS as usize * BLOCK_SIZE as usize] =
    [0; MAX_REQUEST_BLOCKS as usize * BLOCK_SIZE as usize];
/// Most blocks in one punch, so that a large discard does not become one long disk operation.
pub(super) const MAX_PUNCH_BLOCKS: u64 = (64 << 20) / BLOCK_SIZE;

#[derive(Debug)]
pub(super) struct ReadOp {
    block: BlockIndex,
    count: u32,
    /// The map entries at the time the read was submitted.
    map: Option<Snapshot>,
}

#[derive(Debug)]
pub(super) struct WriteOp {
    block: BlockIndex,
    fua: bool,
    sums: Vec<u32>,
    data: Bytes,
    /// The write continues an earlier one.
    sequential: bool,
    /// The write failed with this code. The listed runs of unallocated blocks are being punched.
    failed: Option<(Code, Vec<(u64, u64)>)>,
}

#[derive(Debug)]
pub(super) struct ZeroOp {
    block: BlockIndex,
    count: u32,
    fua: bool,
    /// The affected regions have been determined and registered as changing.
    begun: bool,
    /// The number of blocks already processed in the map.
    done: u64,
    /// The range waiting to be punched, as start and end.
    punch: (u64, u64),
    /// The submitted ranges, indexed by piece number. A range whose punch fails is overwritten with zeroes instead.
    punched: Vec<(u64, u64)>,
    /// Set if a range could be neither punched nor overwritten with zeroes.
    failed: Option<Code>,
    /// Blocks that were marked bad, in ascending order. They are marked bad again if zeroing them fails.
    marked_bad: Vec<u64>,
}

/// Tags the piece number of a write of zeroes, to distinguish it from a punch.
const ZERO_WRITE: u32 = 1 << 31;

impl ReadOp {
    pub(super) fn new(block: BlockIndex, count: u32) -> Self {
        Self { block, count, map: None }
    }
}

impl WriteOp {
    pub(super) fn new(block: BlockIndex, fua: bool, sums: Vec<u32>, data: Bytes) -> Self {
        Self { block, fua, sums, data, sequential: false, failed: None }
    }
    pub(super) fn count(&self) -> u64 {
        self.sums.len() as u64
    }
    /// Gives up the data, block by block.
    pub(super) fn take_blocks(&mut self) -> impl Iterator<Item = (u64, LoggedBlock)> {
        let mut data = std::mem::take(&mut self.data);
        let blocks =
            self.sums.iter().map(move |sum| LoggedBlock { sum: *sum, data: data.split_to(BLOCK_SIZE as usize) });
        (self.block.0..).zip(blocks)
    }
}

impl ZeroOp {
    pub(super) fn new(block: BlockIndex, count: u32, fua: bool) -> Self {
        let (punched, marked_bad) = (Vec::new(), Vec::new());
        Self { block, count, fua, begun: false, done: 0, punch: (0, 0), punched, failed: None, marked_bad }
    }
}

/// Records a range to punch, and returns the number of disk operations that it needs.
fn begin_punch(zero: &mut ZeroOp, from: u64, to: u64) -> u32 {
    if from < to {
        zero.punched.push((from, to));
    }
    u32::from(from < to)
}

macro_rules! body {
    ($op:expr, $variant:ident) => {
        match &mut $op.body {
            super::state::Body::$variant(body) => body,
            other => unreachable!("{other:?}"),
        }
    };
}
pub(super) use body;

impl ReplicaCore {
    pub(super) fn read(&mut self, id: u64, mut op: Op, out: &mut Vec<Output>) {
        let read = body!(op, Read);
        if !self.in_range(read.block, read.count.into()) || read.count > MAX_REQUEST_BLOCKS {
            return self.fail(op, Code::Invalid, 0, out);
        }
        self.advance_read(id, op, out);
    }

    pub(super) fn advance_read(&mut self, id: u64, mut op: Op, out: &mut Vec<Output>) {
        if op.ios > 0 {
            self.ops.insert(id, op);
            return;
        }
        let read = body!(op, Read);
        let (block, count) = (read.block, u64::from(read.count));
        let blocks = block.0..block.0 + count;
        if let Some((sums, data)) = self.log.read(blocks.clone()) {
            return self.finish(op, Reply::Read { block, sums, data }, out);
        }
        if !self.log.applied_or_wait(blocks, id) || !self.map_or_wait(block, count, id, out) {
            self.ops.insert(id, op);
            return;
        }
        let map = self.snapshot(block, count);
        if let Some(i) = (0..count as usize).find(|i| map.unverified(*i)) {
            return self.fail(op, Code::Checksum, block.0 + i as u64, out);
        }
        if !(0..count as usize).any(|i| map.allocated(i)) {
            let sums = vec![zero_block_sum(); count as usize];
            let data = Bytes::from_static(&ZEROES[..(count * BLOCK_SIZE) as usize]);
            return self.finish(op, Reply::Read { block, sums, data }, out);
        }
        read.map = Some(map);
        op.ios = 1;
        self.ops.insert(id, op);
        let (offset, len) = (block.0 * BLOCK_SIZE, (count * BLOCK_SIZE) as u32);
        self.disk(Io::Op { op: id, piece: 0 }, DiskIo::Read { file: FileKind::Data, offset, len }, out);
    }

    pub(super) fn read_done(&mut self, mut op: Op, result: Result<DiskData, DiskError>, out: &mut Vec<Output>) {
        if op.ended {
            return self.release(&mut op);
        }
        let read = body!(op, Read);
        let block = read.block;
        let mut bytes = match result {
            Ok(DiskData::Read(bytes)) => bytes,
            other => {
                assert!(other.is_err(), "a successful read returned no data");
                out.push(Output::Notice(Notice::ReadFailed { block }));
                return self.fail(op, Code::ReadFailed, block.0, out);
            }
        };
        assert_eq!(bytes.len() as u64, u64::from(read.count) * BLOCK_SIZE, "the disk returned the wrong length");
        let mut map = read.map.take().expect("snapshot taken before the read");
        for (i, bytes) in bytes.chunks_exact_mut(BLOCK_SIZE as usize).enumerate() {
            if !map.allocated(i) {
                bytes.fill(0);
                map.sums[i] = zero_block_sum();
            } else if block_sum(bytes) != map.sums[i] && !mutant::is(Mutant::SumsUnchecked) {
                let block = BlockIndex(block.0 + i as u64);
                out.push(Output::Notice(Notice::ChecksumMismatch { block }));
                return self.fail(op, Code::Checksum, block.0, out);
            }
        }
        self.finish(op, Reply::Read { block, sums: map.sums, data: proto::buffer::freeze(bytes) }, out);
    }

    pub(super) fn write(&mut self, id: u64, mut op: Op, out: &mut Vec<Output>) {
        let write = body!(op, Write);
        let (block, count) = (write.block, write.count());
        if !self.in_range(block, count)
            || count > u64::from(MAX_REQUEST_BLOCKS)
            || write.data.len() as u64 != count * BLOCK_SIZE
        {
            return self.fail(op, Code::Invalid, 0, out);
        }
        let blocks = write.data.chunks_exact(BLOCK_SIZE as usize);
        if let Some(i) = blocks.zip(&write.sums).position(|(bytes, sum)| block_sum(bytes) != *sum) {
            return self.fail(op, Code::BadData, block.0 + i as u64, out);
        }
        write.sequential = self.regions.follow_stream(block, block.0 + count);
        self.begin_write(&mut op);
        self.advance_write(id, op, out);
    }

    /// Counts a write as a change in flight (R6).
    pub(super) fn begin_write(&mut self, op: &mut Op) {
        let write = body!(op, Write);
        let (first, last) = regions_of(write.block, write.count());
        (first..=last).for_each(|region| self.regions.begin_change(region));
        op.changing = Changing::Span(first, last);
    }

    pub(super) fn advance_write(&mut self, id: u64, mut op: Op, out: &mut Vec<Output>) {
        if op.touched {
            self.ops.insert(id, op);
            return;
        }
        let write = body!(op, Write);
        let (block, count) = (write.block, write.count());
        let blocks = block.0..block.0 + count;
        if write.fua && self.may_log(blocks.clone(), out) {
            if !self.map_or_wait(block, count, id, out) {
                self.ops.insert(id, op);
                return;
            }
            let map = self.snapshot(block, count);
            if (0..count as usize).all(|i| map.allocated(i) && !map.unverified(i)) {
                return self.log_write(id, op);
            }
        }
        if !op.internal && !self.log.may_bypass_or_wait(blocks, id) {
            self.ops.insert(id, op);
            return;
        }
        let (first, last) = regions_of(block, count);
        // The regions must be durably dirty before the write (R5). The map pages load concurrently.
        let pages = (locate(block.0).0, locate(block.0 + count - 1).0);
        if !self.may_change_or_wait(u64::from(first)..=u64::from(last), write.sequential, Waiter::Op(id)) {
            for page in (pages.0..=pages.1).filter(|page| self.regions.present.get(*page)).collect::<Vec<_>>() {
                self.load_map(page, out);
            }
            self.ops.insert(id, op);
            return;
        }
        if !self.map_or_wait(block, count, id, out) {
            self.ops.insert(id, op);
            return;
        }
        let durable = (first..=last).all(|region| self.regions.durable.get(region.into()));
        assert!(durable, "R5: write to block {block} of a region that is not durably dirty");
        (pages.0..=pages.1).for_each(|page| self.map.pin(page));
        if write.sequential && (block.0 + count) / REGION_BLOCKS > u64::from(first) {
            self.keep_marking_ahead(last.into());
        }
        op.pinned = Some(pages);
        op.touched = true;
        op.ios = 1;
        let bytes = write.data.clone();
        self.ops.insert(id, op);
        let write = DiskIo::Write { file: FileKind::Data, offset: block.0 * BLOCK_SIZE, bytes };
        self.disk(Io::Op { op: id, piece: 0 }, write, out);
    }

    pub(super) fn write_done(
        &mut self,
        id: u64,
        mut op: Op,
        piece: u32,
        result: Result<DiskData, DiskError>,
        out: &mut Vec<Output>,
    ) {
        let write = body!(op, Write);
        let block = write.block;
        self.flush.data_written = true;
        if write.failed.is_some() {
            return self.failed_write_punched(id, op, piece, result.is_err(), out);
        }
        if let Err(error) = result {
            out.push(Output::Notice(Notice::WriteFailed { block, error }));
            let code = if error == DiskError::NoSpace { Code::NoSpace } else { Code::WriteFailed };
            // The write may have partly succeeded. Unallocated blocks must stay empty on disk too (see `map`).
            let map = self.snapshot(block, write.count());
            let held_nothing = (0..write.count()).filter(|i| !map.allocated(*i as usize));
            let pieces = runs(held_nothing.map(|i| block.0 + i));
            // Layout 4 never reads an unallocated block, whatever it holds.
            if pieces.is_empty() || self.has_old_contents() {
                return self.fail(op, code, block.0, out);
            }
            write.failed = Some((code, pieces.clone()));
            op.ios = pieces.len() as u32;
            self.ops.insert(id, op);
            for (i, (first, count)) in pieces.into_iter().enumerate() {
                self.punch(id, i as u32, first, first + count, out);
            }
            return;
        }
        let mut fresh = Vec::new();
        let mut at = 0;
        while at < write.sums.len() {
            let (page, i) = locate(block.0 + at as u64);
            let n = (write.sums.len() - at).min(MAP_BLOCKS as usize - i);
            if self.map.set_sums(page, i, &write.sums[at..at + n], &mut fresh) {
                (write.fua, self.flush.wanted) = (true, true);
            }
            at += n;
        }
        write.data = Bytes::new();
        if fresh.is_empty() || !self.journals() {
            return self.written(id, op, out);
        }
        self.journal(id, op, fresh);
    }

    /// Continues a write whose data and journal records have been written.
    pub(super) fn written(&mut self, id: u64, mut op: Op, out: &mut Vec<Output>) {
        let write = body!(op, Write);
        if write.fua && !op.ended && !mutant::is(Mutant::FuaIgnored) {
            // The change is complete, and only an ordinary flush remains.
            self.end_changes(&mut op);
            return self.flush_write(id, op);
        }
        let done = Reply::Done(op.kind);
        self.finish(op, done, out);
    }

    fn failed_write_punched(&mut self, id: u64, mut op: Op, piece: u32, failed: bool, out: &mut Vec<Output>) {
        let write = body!(op, Write);
        let (code, pieces) = write.failed.as_ref().expect("the write has failed");
        let (code, block) = (*code, write.block);
        if failed {
            let (first, count) = pieces[piece as usize];
            for (page, at) in (first..first + count).map(locate) {
                self.map.modify(page).distrust(at);
            }
        }
        if op.ios > 0 {
            self.ops.insert(id, op);
        } else {
            self.fail(op, code, block.0, out);
        }
    }

    pub(super) fn zero(&mut self, id: u64, mut op: Op, out: &mut Vec<Output>) {
        let zero = body!(op, Zero);
        if !self.in_range(zero.block, zero.count.into()) || zero.count > MAX_DISCARD_BLOCKS {
            return self.fail(op, Code::Invalid, 0, out);
        }
        // A region without a map page has no allocated blocks, so it does not change.
        let (first, last) = regions_of(zero.block, zero.count.into());
        let regions: Vec<u32> =
            (first..=last).filter(|r| self.regions.present.get(u64::from(*r) / MAP_REGIONS)).collect();
        regions.iter().for_each(|region| self.regions.begin_change(*region));
        op.changing = Changing::List(regions);
        if self.has_old_contents() {
            op.body = Body::Release(ReleaseOp::new(zero.block, zero.count, zero.fua));
            return self.advance_release(id, op, out);
        }
        self.advance_zero(id, op, out);
    }

    pub(super) fn advance_zero(&mut self, id: u64, mut op: Op, out: &mut Vec<Output>) {
        let Changing::List(regions) = &op.changing else {
            // The request is only waiting for its flush.
            self.ops.insert(id, op);
            return;
        };
        if op.ios > 0 {
            self.ops.insert(id, op);
            return;
        }
        let regions: Vec<u64> = regions.iter().map(|r| u64::from(*r)).collect();
        let zero = body!(op, Zero);
        if !zero.begun {
            if !self.may_change_or_wait(regions.iter().copied(), false, Waiter::Op(id)) {
                self.ops.insert(id, op);
                return;
            }
            zero.begun = true;
        }
        let begun = zero.punched.len();
        while zero.done < u64::from(zero.count) {
            let block = zero.block.0 + zero.done;
            let (page, at) = locate(block);
            let n = (u64::from(zero.count) - zero.done).min(MAP_BLOCKS - at as u64);
            let counted = regions.binary_search_by(|r| (*r / MAP_REGIONS).cmp(&page)).is_ok();
            if !counted {
                // The page did not exist when the request started, so it has nothing to zero.
                zero.done += n;
                continue;
            }
            if !self.map_or_wait(BlockIndex(block), n, id, out) {
                // Submit the punch before waiting, so that blocks cleared in the map are freed whatever happens
                // meanwhile.
                let (from, to) = std::mem::take(&mut zero.punch);
                op.ios += begin_punch(zero, from, to);
                return self.punch_begun(id, op, begun, out);
            }
            let map = self.map.get(page).expect("the map page is in memory");
            if (at..at + n as usize).any(|i| map.is_allocated(i)) {
                let known = zero.marked_bad.len();
                let marked_bad = (at..at + n as usize).filter(|i| map.is_disowned(*i));
                zero.marked_bad.extend(marked_bad.map(|i| page * MAP_BLOCKS + i as u64));
                if zero.marked_bad.len() > known {
                    (zero.fua, self.flush.wanted) = (true, true);
                }
                // The blocks read as zeroes from now on. The punch only frees their space.
                let map = self.map.modify(page);
                (at..at + n as usize).for_each(|i| map.clear(i));
                op.touched = true;
                let (from, to) = zero.punch;
                if to == block && block + n - from <= MAX_PUNCH_BLOCKS {
                    zero.punch = (from, block + n);
                } else {
                    zero.punch = (block, block + n);
                    op.ios += begin_punch(zero, from, to);
                }
            }
            zero.done += n;
        }
        let (from, to) = std::mem::take(&mut zero.punch);
        op.ios += begin_punch(zero, from, to);
        if op.ios > 0 {
            self.punch_begun(id, op, begun, out);
        } else {
            self.zeroed(id, op, out);
        }
    }

    /// Submits the recorded punches, starting at index `begun`.
    fn punch_begun(&mut self, id: u64, mut op: Op, begun: usize, out: &mut Vec<Output>) {
        let punches = body!(op, Zero).punched[begun..].to_vec();
        self.ops.insert(id, op);
        for (i, (from, to)) in (begun..).zip(punches) {
            self.punch(id, i as u32, from, to, out);
        }
    }

    /// Frees the blocks `from..to`.
    pub(super) fn punch(&mut self, id: u64, piece: u32, from: u64, to: u64, out: &mut Vec<Output>) {
        let punch = DiskIo::Punch { offset: from * BLOCK_SIZE, len: (to - from) * BLOCK_SIZE };
        self.disk(Io::Op { op: id, piece }, punch, out);
    }

    pub(super) fn punch_done(
        &mut self,
        id: u64,
        mut op: Op,
        piece: u32,
        result: Result<DiskData, DiskError>,
        out: &mut Vec<Output>,
    ) {
        let zero = body!(op, Zero);
        self.flush.data_written = true;
        match result {
            Ok(_) => {}
            Err(error) if piece & ZERO_WRITE != 0 => {
                let code = if error == DiskError::NoSpace { Code::NoSpace } else { Code::WriteFailed };
                zero.failed.get_or_insert(code);
                let (from, to) = zero.punched[(piece & !ZERO_WRITE) as usize];
                out.push(Output::Notice(Notice::WriteFailed { block: BlockIndex(from), error }));
                // The map already shows the blocks as unallocated.
                if (from..to).map(locate).any(|(page, _)| self.map.get(page).is_none()) {
                    // The map on disk may do so too. The next open punches what is left, or marks it unverified.
                    self.ops.insert(id, op);
                    return self.fault(FaultReason::NotZeroed(error), out);
                }
                for block in from..to {
                    let (page, at) = locate(block);
                    let map = self.map.modify(page);
                    if zero.marked_bad.binary_search(&block).is_ok() { map.disown(at) } else { map.distrust(at) }
                }
            }
            Err(_) => {
                // The space stays in use, but the old data must still be erased (see `map`).
                let (from, to) = zero.punched[piece as usize];
                out.push(Output::Notice(Notice::PunchFailed { block: BlockIndex(from) }));
                for from in (from..to).step_by(MAX_REQUEST_BLOCKS as usize) {
                    let count = (to - from).min(MAX_REQUEST_BLOCKS.into());
                    let bytes = Bytes::from_static(&ZEROES[..(count * BLOCK_SIZE) as usize]);
                    let write = DiskIo::Write { file: FileKind::Data, offset: from * BLOCK_SIZE, bytes };
                    zero.punched.push((from, from + count));
                    let piece = ZERO_WRITE | (zero.punched.len() - 1) as u32;
                    self.disk(Io::Op { op: id, piece }, write, out);
                    op.ios += 1;
                }
            }
        }
        let zero = body!(op, Zero);
        if op.ios > 0 {
            self.ops.insert(id, op);
        } else if op.ended {
            self.release(&mut op);
        } else if zero.done < u64::from(zero.count) {
            self.advance_zero(id, op, out);
        } else {
            self.zeroed(id, op, out);
        }
    }

    fn zeroed(&mut self, id: u64, mut op: Op, out: &mut Vec<Output>) {
        let zero = body!(op, Zero);
        if let Some(code) = zero.failed {
            let block = zero.block.0;
            return self.fail(op, code, block, out);
        }
        // Flush even if no block was allocated, because the request that freed them may not be durable yet.
        if zero.fua {
            self.end_changes(&mut op);
            return self.flush_write(id, op);
        }
        let done = Reply::Done(op.kind);
        self.finish(op, done, out);
    }
}
