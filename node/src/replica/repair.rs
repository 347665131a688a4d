//! The replica's part in equalising (R7): hashing blocks on disk, copying them to a peer, recomputing checksums, and
//! marking blocks bad.
//!
//! At most [`MAX_REPAIRS`] of these requests run at a time. The rest wait in order, and count as in flight for their
//! attach. Each request is split into small disk operations, so that foreground requests can run between them.

use std::collections::VecDeque;

use bytes::Bytes;
use highway::{HighwayHash, HighwayHasher, Key};
use proto::buffer;
use proto::frame::{BlockHash, Code, CopyTarget, KnownSum, Reply, Request, block_sum, block_sums, zero_block_sum};
use proto::id::BlockIndex;
use proto::limits::{BLOCK_SIZE, REGION_BLOCKS};
use proto::mutant::{self, Mutant};

use super::dirty_log::{Waiter, regions_of};
use super::hashed::{Hashed, Runs};
use super::interface::{CopyError, CopyToken, DiskData, DiskError, DiskIo, FileKind, Notice, Output};
use super::io::body;
use super::map::{Snapshot, locate};
use super::state::{Body, ById, Changing, Io, Op, ReplicaCore};

/// Limit on concurrent repair requests. Further requests wait.
const MAX_REPAIRS: usize = 4;
/// Most blocks in one piece of a hash or copy. A piece fits in the CPU cache.
const PIECE_BLOCKS: u64 = 64;
/// Concurrent reads of one hash request.
const MAX_HASH_WINDOW: u32 = 4;
/// Pieces of one copy that are being read or sent. The window is large because, after random writes, most pieces are a
/// single block.
const MAX_COPY_WINDOW: u32 = 32;
/// Limit on one replica's outgoing copy messages in flight.
pub(crate) const MAX_COPIES_OUT: usize = MAX_REPAIRS * MAX_COPY_WINDOW as usize;

#[derive(Debug, Default)]
pub(super) struct RepairState {
    running: usize,
    queue: VecDeque<u64>,
    /// Copy messages in flight, by token: the request and its piece.
    sent: ById<u64, (u64, u32)>,
    pub(super) hashed: Hashed,
}

/// Consecutive blocks in the same state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Piece {
    /// The first block, relative to the start of the request.
    at: u64,
    count: u64,
    /// The blocks must be read. Otherwise they are known to be zero.
    on_disk: bool,
}

#[derive(Debug)]
pub(super) struct HashOp {
    block: BlockIndex,
    count: u32,
    key: [u8; 32],
    pieces: Vec<Piece>,
    /// The next piece to be read.
    next: usize,
    map: Option<Snapshot>,
    hashes: Vec<BlockHash>,
    /// The data that is kept for a copy.
    kept: Runs,
}

#[derive(Debug)]
pub(super) struct CopyOp {
    block: BlockIndex,
    mask: [u64; 4],
    target: CopyTarget,
    pieces: Vec<Piece>,
    /// A snapshot from the start of the copy.
    map: Option<Snapshot>,
    /// The data that the preceding hash has read.
    kept: Runs,
    /// The number of pieces started. The next field counts those still in flight.
    next: usize,
    in_flight: u32,
    failed: Option<(Code, u64)>,
}

#[derive(Debug)]
pub(super) struct RecomputeOp {
    block: BlockIndex,
    mask: [u64; 4],
    /// Mark the blocks bad instead of recomputing their checksums.
    distrust: bool,
    pieces: Vec<Piece>,
    failed: Option<u64>,
}

impl HashOp {
    pub(super) fn new(block: BlockIndex, count: u32, key: [u8; 32]) -> Self {
        Self { block, count, key, pieces: Vec::new(), next: 0, map: None, hashes: Vec::new(), kept: Runs::default() }
    }
}

impl CopyOp {
    pub(super) fn new(block: BlockIndex, mask: [u64; 4], target: CopyTarget) -> Self {
        Self {
            block,
            mask,
            target,
            pieces: Vec::new(),
            map: None,
            kept: Runs::default(),
            next: 0,
            in_flight: 0,
            failed: None,
        }
    }

    /// The checksums of a piece's data, or the first block that does not match the block map.
    fn verify(&self, piece: Piece, data: &[u8]) -> Result<Vec<u32>, BlockIndex> {
        let (map, sums) = (self.map.as_ref().expect("snapshot taken before the read"), block_sums(data));
        let bad = (piece.at as usize..).zip(&sums).find(|(at, sum)| map.unverified(*at) || map.sums[*at] != **sum);
        match bad {
            Some((at, _)) => Err(BlockIndex(self.block.0 + at as u64)),
            None => Ok(sums),
        }
    }
}

impl RecomputeOp {
    pub(super) fn new(block: BlockIndex, mask: [u64; 4], distrust: bool) -> Self {
        Self { block, mask, distrust, pieces: Vec::new(), failed: None }
    }
}

fn is_named(mask: &[u64; 4], i: u64) -> bool {
    mask[(i / 64) as usize] & (1 << (i % 64)) != 0
}

/// One past the highest set bit of the mask, or 0 if it is empty.
fn named_len(mask: &[u64; 4]) -> u64 {
    (0..4).rev().find(|w| mask[*w] != 0).map_or(0, |w| w as u64 * 64 + 64 - u64::from(mask[w].leading_zeros()))
}

/// Splits the blocks of `0..count` that `wanted` selects into pieces.
fn pieces(count: u64, wanted: impl Fn(u64) -> bool, map: &Snapshot) -> Vec<Piece> {
    let mut pieces: Vec<Piece> = Vec::new();
    for at in (0..count).filter(|i| wanted(*i)) {
        let on_disk = map.allocated(at as usize);
        match pieces.last_mut() {
            Some(p) if p.at + p.count == at && p.on_disk == on_disk && (!on_disk || p.count < PIECE_BLOCKS) => {
                p.count += 1;
            }
            _ => pieces.push(Piece { at, count: 1, on_disk }),
        }
    }
    pieces
}

/// The hash that replicas are compared by (R7): HighwayHash-128. The key is secret and used once, so a writer cannot
/// choose colliding blocks. A cryptographic hash would cost three times as much.
pub fn block_hash(key: &[u8; 32], block: &[u8]) -> [u8; 16] {
    let word = |i: usize| u64::from_le_bytes(key[i * 8..][..8].try_into().expect("eight bytes"));
    let hash = HighwayHasher::new(Key([word(0), word(1), word(2), word(3)])).hash128(block);
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&hash[0].to_le_bytes());
    bytes[8..].copy_from_slice(&hash[1].to_le_bytes());
    bytes
}

impl ReplicaCore {
    pub(super) fn repair_request(&mut self, id: u64, mut op: Op, out: &mut Vec<Output>) {
        let (block, count) = match &op.body {
            Body::Hash(h) => (h.block, u64::from(h.count)),
            Body::Copy(c) => (c.block, named_len(&c.mask)),
            Body::Restamp(r) => (r.block, named_len(&r.mask)),
            other => unreachable!("{other:?}"),
        };
        let one_region = !matches!(op.body, Body::Hash(_)) || {
            count <= REGION_BLOCKS && block.0 % REGION_BLOCKS + count <= REGION_BLOCKS
        };
        if !self.in_range(block, count) || !one_region {
            return self.fail(op, Code::Invalid, 0, out);
        }
        if let Body::Restamp(_) = op.body {
            let (first, last) = regions_of(block, count);
            (first..=last).for_each(|region| self.regions.begin_change(region));
            op.changing = Changing::Span(first, last);
        }
        self.ops.insert(id, op);
        self.repair.queue.push_back(id);
        self.start_repairs();
    }

    fn start_repairs(&mut self) {
        while self.repair.running < MAX_REPAIRS {
            let Some(id) = self.repair.queue.pop_front() else { return };
            let Some(op) = self.ops.get_mut(&id).filter(|op| !op.ended) else { continue };
            op.repairing = true;
            self.repair.running += 1;
            self.ready.push_back(id);
        }
    }

    pub(super) fn free_repair_slot(&mut self) {
        self.repair.running -= 1;
        self.start_repairs();
    }

    pub(super) fn advance_repair(&mut self, id: u64, op: Op, out: &mut Vec<Output>) {
        if !op.repairing {
            self.ops.insert(id, op);
            return;
        }
        match &op.body {
            Body::Hash(_) => self.advance_hash(id, op, out),
            Body::Copy(_) => self.advance_copy(id, op, out),
            Body::Restamp(_) => self.advance_restamp(id, op, out),
            other => unreachable!("{other:?}"),
        }
    }

    pub(super) fn repair_done(
        &mut self,
        id: u64,
        mut op: Op,
        piece: u32,
        result: Result<DiskData, DiskError>,
        out: &mut Vec<Output>,
    ) {
        let bytes = match result {
            Ok(DiskData::Read(bytes)) => Some(bytes),
            _ => None,
        };
        if op.ended {
            if op.ios > 0 {
                self.ops.insert(id, op);
            } else {
                self.release(&mut op);
            }
            return;
        }
        match &op.body {
            Body::Hash(_) => self.hash_piece(id, op, piece, bytes, out),
            Body::Copy(_) => self.copy_piece(id, op, piece, bytes, out),
            Body::Restamp(_) => self.restamp_piece(id, op, piece, bytes, out),
            other => unreachable!("{other:?}"),
        }
    }

    fn read_piece(&mut self, id: u64, block: BlockIndex, index: usize, piece: Piece, out: &mut Vec<Output>) {
        let offset = (block.0 + piece.at) * BLOCK_SIZE;
        let len = (piece.count * BLOCK_SIZE) as u32;
        let read = DiskIo::Read { file: FileKind::Data, offset, len };
        self.disk(Io::Op { op: id, piece: index as u32 }, read, out);
    }

    fn advance_hash(&mut self, id: u64, mut op: Op, out: &mut Vec<Output>) {
        let job = body!(op, Hash);
        let (block, count) = (job.block, u64::from(job.count));
        if op.ios > 0 {
            self.ops.insert(id, op);
            return;
        }
        if !self.log.applied_or_wait(block.0..block.0 + count, id) || !self.map_or_wait(block, count, id, out) {
            self.ops.insert(id, op);
            return;
        }
        let map = self.snapshot(block, count);
        let (zero, sum) = (block_hash(&job.key, &[0; BLOCK_SIZE as usize]), KnownSum::Is(zero_block_sum()));
        job.hashes =
            vec![BlockHash { hash: zero, intact: true, readable: true, allocated: false, sum }; count as usize];
        job.pieces = pieces(count, |_| true, &map).into_iter().filter(|p| p.on_disk).collect();
        job.map = Some(map);
        self.continue_hash(id, op, out);
    }

    /// Fills the window with reads, and replies once the last piece is hashed.
    fn continue_hash(&mut self, id: u64, mut op: Op, out: &mut Vec<Output>) {
        let job = body!(op, Hash);
        let block = job.block;
        let window = (MAX_HASH_WINDOW - op.ios.min(MAX_HASH_WINDOW)) as usize;
        let todo: Vec<(usize, Piece)> = job.pieces.iter().copied().enumerate().skip(job.next).take(window).collect();
        job.next += todo.len();
        op.ios += todo.len() as u32;
        if op.ios == 0 {
            self.repair.hashed.replace(block.0, std::mem::take(&mut job.kept));
            let hashes = std::mem::take(&mut job.hashes);
            return self.finish(op, Reply::Hashes(hashes), out);
        }
        self.ops.insert(id, op);
        for (index, piece) in todo {
            self.read_piece(id, block, index, piece, out);
        }
    }

    fn hash_piece(&mut self, id: u64, mut op: Op, index: u32, bytes: Option<Vec<u8>>, out: &mut Vec<Output>) {
        let job = body!(op, Hash);
        let piece = job.pieces[index as usize];
        let map = job.map.as_ref().expect("snapshot taken before the read");
        match bytes {
            Some(bytes) => {
                assert_eq!(bytes.len() as u64, piece.count * BLOCK_SIZE, "the disk returned the wrong length");
                for (i, bytes) in (piece.at as usize..).zip(bytes.chunks_exact(BLOCK_SIZE as usize)) {
                    let verified = !map.unverified(i);
                    let from_map = (mutant::is(Mutant::CompareSums) && verified).then(|| map.sums[i].to_le_bytes());
                    job.hashes[i] = BlockHash {
                        hash: block_hash(&job.key, from_map.as_ref().map_or(bytes, |sum| sum.as_slice())),
                        intact: from_map.is_some() || verified && block_sum(bytes) == map.sums[i],
                        readable: !map.marked_bad(i) || mutant::is(Mutant::DistrustedTaken),
                        allocated: true,
                        sum: map.sum(i),
                    };
                }
                let bytes = buffer::freeze(bytes);
                if self.repair.hashed.is_keeping(self.now) {
                    job.kept.add(job.block.0 + piece.at, bytes);
                }
            }
            None if piece.count == 1 => {
                let (hash, sum) = ([0; 16], map.sum(piece.at as usize));
                job.hashes[piece.at as usize] =
                    BlockHash { hash, intact: false, readable: false, allocated: true, sum };
                out.push(Output::Notice(Notice::ReadFailed { block: BlockIndex(job.block.0 + piece.at) }));
            }
            None => {
                // Retry block by block, so that one unreadable block does not hide its neighbours.
                let alone = (piece.at..piece.at + piece.count).map(|at| Piece { at, count: 1, on_disk: true });
                job.pieces.extend(alone);
            }
        }
        self.continue_hash(id, op, out);
    }

    fn advance_copy(&mut self, id: u64, mut op: Op, out: &mut Vec<Output>) {
        let job = body!(op, Copy);
        if job.map.is_none() {
            let (block, count) = (job.block, named_len(&job.mask));
            if !self.log.applied_or_wait(block.0..block.0 + count, id) || !self.map_or_wait(block, count, id, out) {
                self.ops.insert(id, op);
                return;
            }
            let map = self.snapshot(block, count);
            job.pieces = pieces(count, |i| is_named(&job.mask, i), &map);
            let allocated = job.pieces.iter().filter(|piece| piece.on_disk).map(|piece| piece.count).sum();
            job.kept = self.repair.hashed.on_copy(self.now, block.0, allocated);
            job.map = Some(map);
        }
        self.continue_copy(id, op, out);
    }

    /// Fills the window with pieces, and replies once the last one has completed.
    fn continue_copy(&mut self, id: u64, mut op: Op, out: &mut Vec<Output>) {
        let mut reads = Vec::new();
        let job = body!(op, Copy);
        while job.failed.is_none() && job.in_flight < MAX_COPY_WINDOW && job.next < job.pieces.len() {
            let (index, piece) = (job.next, job.pieces[job.next]);
            job.next += 1;
            job.in_flight += 1;
            if !piece.on_disk {
                self.send_piece(id, job, index as u32, Vec::new(), Bytes::new(), out);
            } else if let Some(data) = job.kept.get(job.block.0 + piece.at, piece.count)
                && let Ok(sums) = job.verify(piece, &data)
            {
                self.send_piece(id, job, index as u32, sums, data, out);
            } else {
                reads.push((index, piece));
            }
        }
        if job.in_flight == 0 {
            return match job.failed {
                Some((code, block)) => self.fail(op, code, block, out),
                None => {
                    let done = Reply::Done(op.kind);
                    self.finish(op, done, out);
                }
            };
        }
        let block = job.block;
        op.ios += reads.len() as u32;
        self.ops.insert(id, op);
        for (index, piece) in reads {
            self.read_piece(id, block, index, piece, out);
        }
    }

    /// Sends a piece that has been read, if it matches its checksums. The gateway chose this repair source by its
    /// checksums, or had them recomputed, but the disk may have corrupted the data since.
    fn copy_piece(&mut self, id: u64, mut op: Op, index: u32, bytes: Option<Vec<u8>>, out: &mut Vec<Output>) {
        let job = body!(op, Copy);
        let piece = job.pieces[index as usize];
        let block = BlockIndex(job.block.0 + piece.at);
        match bytes {
            Some(bytes) if job.failed.is_none() => {
                assert_eq!(bytes.len() as u64, piece.count * BLOCK_SIZE, "the disk returned the wrong length");
                match job.verify(piece, &bytes) {
                    Ok(sums) => {
                        self.send_piece(id, job, index, sums, buffer::freeze(bytes), out);
                        self.ops.insert(id, op);
                    }
                    Err(block) => {
                        out.push(Output::Notice(Notice::ChecksumMismatch { block }));
                        job.failed = Some((Code::Checksum, block.0));
                        job.in_flight -= 1;
                        self.continue_copy(id, op, out);
                    }
                }
            }
            Some(_) => {
                job.in_flight -= 1;
                self.continue_copy(id, op, out);
            }
            None => {
                out.push(Output::Notice(Notice::ReadFailed { block }));
                job.failed.get_or_insert((Code::ReadFailed, block.0));
                job.in_flight -= 1;
                self.continue_copy(id, op, out);
            }
        }
    }

    /// Without checksums and data, the piece is one of zeroes.
    fn send_piece(&mut self, id: u64, job: &CopyOp, index: u32, sums: Vec<u32>, data: Bytes, out: &mut Vec<Output>) {
        let (piece, token) = (job.pieces[index as usize], self.number());
        self.repair.sent.insert(token, (id, index));
        let block = BlockIndex(job.block.0 + piece.at);
        let request = Request::CopyWrite { replica: job.target.replica, block, count: piece.count as u32, sums, data };
        out.push(Output::SendCopy { to: job.target.clone(), token: CopyToken(token), request });
    }

    pub(super) fn copy_sent(&mut self, token: CopyToken, result: Result<(), CopyError>, out: &mut Vec<Output>) {
        // The request may have ended with its attach.
        let Some((id, index)) = self.repair.sent.remove(&token.0) else { return };
        let Some(mut op) = self.ops.remove(&id) else { return };
        if op.ended {
            self.ops.insert(id, op);
            return;
        }
        let job = body!(op, Copy);
        job.in_flight -= 1;
        if let Err(error) = result {
            let block = BlockIndex(job.block.0 + job.pieces[index as usize].at);
            out.push(Output::Notice(Notice::CopyFailed { block, error }));
            let code = match error {
                CopyError::Unreachable => Code::PeerUnreachable,
                CopyError::Refused(_) => Code::PeerRefused,
            };
            // This overrides any other error, because the gateway must learn that a piece may still arrive (R7).
            job.failed = Some((code, block.0));
        }
        self.continue_copy(id, op, out);
    }

    fn advance_restamp(&mut self, id: u64, mut op: Op, out: &mut Vec<Output>) {
        if op.touched {
            self.ops.insert(id, op);
            return;
        }
        let job = body!(op, Restamp);
        let (block, count) = (job.block, named_len(&job.mask));
        let (first, last) = regions_of(block, count);
        // Without a map page there is no checksum to recompute, and no page should be created.
        let distrust = job.distrust;
        let wanted = |r: &u64| distrust || self.regions.present.get(*r / super::layout::MAP_REGIONS);
        let regions: Vec<u64> = (u64::from(first)..=u64::from(last)).filter(wanted).collect();
        if !self.log.may_bypass_or_wait(block.0..block.0 + count, id)
            || !self.may_change_or_wait(regions.into_iter(), false, Waiter::Op(id))
            || !self.map_or_wait(block, count, id, out)
        {
            self.ops.insert(id, op);
            return;
        }
        if distrust {
            for (page, at) in (0..count).filter(|i| is_named(&job.mask, *i)).map(|i| locate(block.0 + i)) {
                self.map.modify(page).disown(at);
            }
            op.touched = true;
            // The mark must be durable before the reply. A process that lost it would report the outdated block as
            // good.
            self.end_changes(&mut op);
            return self.flush_write(id, op);
        }
        let map = self.snapshot(block, count);
        // The map page may have been lost since the gateway saw the hashes. Such blocks may hold old contents (R10).
        let may_be_old = |i: u64| self.has_old_contents() && map.marked_bad(i as usize);
        let named = pieces(count, |i| is_named(&job.mask, i) && !may_be_old(i), &map);
        job.pieces = named.into_iter().filter(|p| p.on_disk).collect();
        if job.pieces.is_empty() {
            let done = Reply::Done(op.kind);
            return self.finish(op, done, out);
        }
        let pages: Vec<u64> =
            job.pieces.iter().flat_map(|p| [p.at, p.at + p.count - 1]).map(|at| locate(block.0 + at).0).collect();
        let (low, high) = (pages[0], pages[pages.len() - 1]);
        (low..=high).for_each(|page| self.map.pin(page));
        op.pinned = Some((low, high));
        op.touched = true;
        let todo = job.pieces.clone();
        op.ios = todo.len() as u32;
        self.ops.insert(id, op);
        for (i, piece) in todo.into_iter().enumerate() {
            self.read_piece(id, block, i, piece, out);
        }
    }

    fn restamp_piece(&mut self, id: u64, mut op: Op, index: u32, bytes: Option<Vec<u8>>, out: &mut Vec<Output>) {
        let job = body!(op, Restamp);
        let piece = job.pieces[index as usize];
        let block = job.block.0 + piece.at;
        match bytes {
            Some(bytes) => {
                for (block, bytes) in (block..).zip(bytes.chunks_exact(BLOCK_SIZE as usize)) {
                    let (page, at) = locate(block);
                    if bytes.iter().all(|b| *b == 0) {
                        self.map.modify(page).clear(at);
                    } else {
                        // No journal record is needed. The block was unverified, and a kill leaves it unverified or
                        // punched.
                        self.map.set_sums(page, at, &[block_sum(bytes)], &mut Vec::new());
                    }
                }
                drop(buffer::freeze(bytes));
            }
            None => {
                out.push(Output::Notice(Notice::ReadFailed { block: BlockIndex(block) }));
                job.failed.get_or_insert(block);
            }
        }
        if op.ios > 0 {
            self.ops.insert(id, op);
            return;
        }
        match job.failed {
            Some(block) => self.fail(op, Code::ReadFailed, block, out),
            None => {
                let done = Reply::Done(op.kind);
                self.finish(op, done, out);
            }
        }
    }
}
