//! Hashing the blocks of a region, as they are on the disk (R7).

use proto_base::id::BlockIndex;
use proto_base::limits::{BLOCK_SIZE, REGION_BLOCKS};
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::{BlockHash, BlockStamp, Code, KnownSum, Reply, block_sum, zero_block_sum};
use proto_frame::runtime::buffer;

use super::hashed::{Runs, UnverifiedBlock};
use super::repair::{Piece, pieces};
use super::resolve::Scope;
use super::{Context, Next};
use crate::replica::format::hash::block_hash;
use crate::replica::io::Notice;
use crate::replica::io::requests::OpState;
use crate::replica::map::Entries;

/// Concurrent reads of one hash request.
const MAX_HASH_WINDOW: u32 = 4;

/// The stamp of a block in a layer. Only the root layer has blocks in the home.
fn stamp_of(block: u64, layer: usize, cx: &Context) -> BlockStamp {
    let in_home = (layer == 0).then(|| cx.map.stamp_of(block));
    let in_area = cx.history.area.as_ref().map(|area| area.stamps.of(block));
    in_home.max(in_area).unwrap_or_default()
}

#[derive(Debug)]
pub(crate) struct HashOp {
    block: BlockIndex,
    count: u32,
    key: [u8; 32],
    pieces: Vec<Piece>,
    /// The next piece to be read.
    next: usize,
    map: Option<Entries>,
    hashes: Vec<BlockHash>,
    stamps: Vec<BlockStamp>,
    /// The data that is kept for a copy.
    cached: Runs,
    /// The blocks whose checksums a gateway may recompute, with the checksums of their data.
    unverified: Vec<UnverifiedBlock>,
    /// The layer is complete, so a block that fails its checksum is bad (S7).
    is_covered: bool,
    /// The gateway reads stamps, and the replica has them (W13).
    with_stamps: bool,
}

impl HashOp {
    pub(crate) fn new(block: BlockIndex, count: u32, key: [u8; 32], with_stamps: bool) -> Self {
        Self {
            block,
            count,
            key,
            pieces: Vec::new(),
            next: 0,
            map: None,
            hashes: Vec::new(),
            stamps: Vec::new(),
            cached: Runs::default(),
            unverified: Vec::new(),
            is_covered: false,
            with_stamps,
        }
    }

    pub(super) fn begin(&self, cx: &Context) -> Next {
        let count = u64::from(self.count);
        let is_one_region = self.block.0 % REGION_BLOCKS + count <= REGION_BLOCKS;
        if cx.disk.in_range(self.block, count) && is_one_region {
            Next::Repair
        } else {
            Next::Fail(Code::Invalid, 0)
        }
    }

    /// Copies the layer's own entries (S6), and starts to read the blocks that have data. Hashes
    /// come from those bytes and never from the stored checksums, which may be late or damaged
    /// (R7).
    pub(super) fn advance(&mut self, op: &mut OpState, cx: &mut Context) -> Result<Next, Next> {
        let block = self.block;
        let count = u64::from(self.count);
        if op.ios > 0 {
            return Err(Next::Wait);
        }
        let map = cx.resolve(block, count, Scope::Own, op)?;
        let layer = cx.layer(op)?;
        let mut hashes = vec![self.without_data(&[0; BLOCK_SIZE as usize]); count as usize];
        let absent = self.absent();
        for i in (0..count as usize).filter(|i| map.absent(*i)) {
            hashes[i] = absent;
        }
        self.pieces = pieces(count, |_| true, &map)
            .into_iter()
            .filter(|p| p.on_disk)
            .collect();
        // A discard stores no version over a block that is known to read as zeroes, and replicas
        // differ in what they know. A zero version over zeroes therefore counts as absent (S6).
        let is_zero = |i: u64| layer > 0 && !map.allocated(i as usize) && !map.absent(i as usize);
        if (0..count).any(is_zero) && !mutant::is(Mutant::AbsentHashesAsZero) {
            let catalogue = cx.history.catalogue();
            let parent = catalogue.layers[layer]
                .parent
                .and_then(|id| catalogue.position(id))
                .expect("it is not the root");
            let below = cx.resolve_in(parent, block, count, Scope::Visible, op)?;
            let zero = self.without_data(b"zero");
            for i in (0..count).filter(|i| is_zero(*i)).map(|i| i as usize) {
                hashes[i] = if below.allocated(i) || below.absent(i) {
                    zero
                } else {
                    absent
                };
            }
            let may_be_zeroes = |i: usize| {
                below.allocated(i) && below.checksum(i) == KnownSum::Is(zero_block_sum())
            };
            self.pieces.extend(pieces(
                count,
                |i| is_zero(i) && may_be_zeroes(i as usize),
                &below,
            ));
        }
        self.hashes = hashes;
        if self.with_stamps {
            let blocks = block.0..block.0 + count;
            self.stamps = blocks.map(|block| stamp_of(block, layer, cx)).collect();
        }
        self.is_covered = cx.history.is_covered(layer);
        op.holds_slots = true;
        self.map = Some(map);
        Ok(self.fill_window(op, cx))
    }

    fn without_data(&self, contents: &[u8]) -> BlockHash {
        let hash = block_hash(&self.key, contents);
        let checksum = KnownSum::Is(zero_block_sum());
        BlockHash {
            hash,
            intact: true,
            readable: true,
            allocated: false,
            sum: checksum,
            absent: false,
            stamp: None,
        }
    }

    fn absent(&self) -> BlockHash {
        let contents: &[u8] = if mutant::is(Mutant::AbsentHashesAsZero) {
            &[0; BLOCK_SIZE as usize]
        } else {
            b"absent"
        };
        BlockHash {
            absent: true,
            ..self.without_data(contents)
        }
    }

    /// Fills the window with reads, and replies once the last piece is hashed.
    fn fill_window(&mut self, op: &mut OpState, cx: &mut Context) -> Next {
        while op.ios < MAX_HASH_WINDOW && self.next < self.pieces.len() {
            self.pieces[self.next].read(self.block, self.next, op, cx);
            self.next += 1;
        }
        if op.ios > 0 {
            return Next::Wait;
        }
        cx.repairs.hashed().replace(
            self.block.0,
            std::mem::take(&mut self.cached),
            std::mem::take(&mut self.unverified),
        );
        for (hash, stamp) in self.hashes.iter_mut().zip(&self.stamps) {
            hash.stamp = Some(*stamp);
        }
        Next::Reply(Reply::Hashes(std::mem::take(&mut self.hashes)))
    }

    /// Hashes a piece, and judges each of its blocks for the gateway's choice of a repair source
    /// (R7, R10).
    ///
    /// | Block | `intact` | `readable` |
    /// |---|---|---|
    /// | Matches its checksum | yes | yes |
    /// | Its checksum is lost, or may be late | no | yes, so the gateway may have the checksum recomputed |
    /// | Damaged, marked bad, or unreadable | no | no |
    pub(super) fn on_data(
        &mut self,
        index: u32,
        bytes: Option<Vec<u8>>,
        op: &mut OpState,
        cx: &mut Context,
    ) -> Next {
        let piece = self.pieces[index as usize];
        let map = self
            .map
            .as_ref()
            .expect("the entries were copied before the read");
        match bytes {
            // These are the blocks under zero versions.
            bytes if !map.allocated(piece.at as usize) => {
                let bytes = bytes.unwrap_or_default();
                let absent = self.absent();
                let below = self.hashes[piece.at as usize..]
                    .iter_mut()
                    .zip(bytes.as_chunks::<{ BLOCK_SIZE as usize }>().0);
                for (hash, _) in below.filter(|(_, bytes)| bytes.iter().all(|byte| *byte == 0)) {
                    *hash = absent;
                }
            }
            Some(bytes) => {
                assert_eq!(
                    bytes.len() as u64,
                    piece.count * BLOCK_SIZE,
                    "the disk returned the wrong length"
                );
                for (i, bytes) in
                    (piece.at as usize..).zip(bytes.as_chunks::<{ BLOCK_SIZE as usize }>().0)
                {
                    let verified = !map.unverified(i);
                    let from_map = (mutant::is(Mutant::CompareSums) && verified)
                        .then(|| map.checksums[i].to_le_bytes());
                    let block = self.block.0 + i as u64;
                    let actual = block_sum(bytes);
                    let intact = from_map.is_some() || verified && actual == map.checksums[i];
                    // A mismatch is damage, unless the replica may have lost the block's newest
                    // checksum (R10).
                    let is_suspect = cx.dirty.suspect().get(block / REGION_BLOCKS);
                    let is_damaged = verified
                        && !intact
                        && (self.is_covered || !cx.unflushed.may_lag(block, actual, is_suspect));
                    let is_bad = map.marked_bad(i) || is_damaged;
                    if !intact && !is_bad {
                        self.unverified.push(UnverifiedBlock {
                            block,
                            checksum: actual,
                        });
                    }
                    // Without its map page, the bytes are the only trace of the block's last change.
                    // They prove nothing on a medium that keeps discarded data.
                    let sum = if map.unmapped(i) && cx.disk.punch_erases {
                        KnownSum::Is(actual)
                    } else {
                        map.checksum(i)
                    };
                    self.hashes[i] = BlockHash {
                        hash: block_hash(
                            &self.key,
                            from_map
                                .as_ref()
                                .map_or(bytes, |checksum| checksum.as_slice()),
                        ),
                        intact,
                        readable: !is_bad || mutant::is(Mutant::DistrustedTaken),
                        allocated: true,
                        sum,
                        absent: false,
                        stamp: None,
                    };
                }
                let bytes = buffer::freeze(bytes);
                if cx.repairs.hashed().is_keeping(cx.now) {
                    self.cached.add(self.block.0 + piece.at, bytes);
                }
            }
            None if piece.count == 1 => {
                let hash = [0; 16];
                let checksum = map.checksum(piece.at as usize);
                self.hashes[piece.at as usize] = BlockHash {
                    hash,
                    intact: false,
                    readable: false,
                    allocated: true,
                    sum: checksum,
                    absent: false,
                    stamp: None,
                };
                cx.notice(Notice::ReadFailed {
                    block: BlockIndex(self.block.0 + piece.at),
                });
            }
            None => {
                // Retry block by block, so that one unreadable block does not hide its neighbours.
                self.pieces.extend(piece.split());
            }
        }
        self.fill_window(op, cx)
    }
}
