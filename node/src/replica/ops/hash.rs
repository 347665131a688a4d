//! Hashing the blocks of a region, as they are on the disk (R7).

use highway::{HighwayHash, HighwayHasher, Key};
use proto::buffer;
use proto::frame::{BlockHash, Code, KnownSum, Reply, block_sum, zero_block_sum};
use proto::id::BlockIndex;
use proto::limits::{BLOCK_SIZE, REGION_BLOCKS};
use proto::mutant::{self, Mutant};

use super::hashed::Runs;
use super::repair::{Piece, pieces};
use super::{Context, Next};
use crate::replica::interface::Notice;
use crate::replica::map::Entries;
use crate::replica::requests::OpState;

/// Concurrent reads of one hash request.
const MAX_HASH_WINDOW: u32 = 4;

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

#[derive(Debug)]
pub(in crate::replica) struct HashOp {
    block: BlockIndex,
    count: u32,
    key: [u8; 32],
    pieces: Vec<Piece>,
    /// The next piece to be read.
    next: usize,
    map: Option<Entries>,
    hashes: Vec<BlockHash>,
    /// The data that is kept for a copy.
    kept: Runs,
}

impl HashOp {
    pub(in crate::replica) fn new(block: BlockIndex, count: u32, key: [u8; 32]) -> Self {
        Self { block, count, key, pieces: Vec::new(), next: 0, map: None, hashes: Vec::new(), kept: Runs::default() }
    }

    pub(super) fn begin(&self, cx: &Context) -> Next {
        let count = u64::from(self.count);
        let is_one_region = self.block.0 % REGION_BLOCKS + count <= REGION_BLOCKS;
        if cx.disk.in_range(self.block, count) && is_one_region { Next::Repair } else { Next::Fail(Code::Invalid, 0) }
    }

    pub(super) fn advance(&mut self, op: &mut OpState, cx: &mut Context) -> Next {
        let (block, count) = (self.block, u64::from(self.count));
        if op.ios > 0 || !cx.readable_or_wait(block, count, op) {
            return Next::Wait;
        }
        let map = cx.entries(block, count);
        let (zero, sum) = (block_hash(&self.key, &[0; BLOCK_SIZE as usize]), KnownSum::Is(zero_block_sum()));
        self.hashes =
            vec![BlockHash { hash: zero, intact: true, readable: true, allocated: false, sum }; count as usize];
        self.pieces = pieces(count, |_| true, &map).into_iter().filter(|p| p.on_disk).collect();
        self.map = Some(map);
        self.fill_window(op, cx)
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
        cx.repairs.hashed().replace(self.block.0, std::mem::take(&mut self.kept));
        Next::Reply(Reply::Hashes(std::mem::take(&mut self.hashes)))
    }

    pub(super) fn on_data(&mut self, index: u32, bytes: Option<Vec<u8>>, op: &mut OpState, cx: &mut Context) -> Next {
        let piece = self.pieces[index as usize];
        let map = self.map.as_ref().expect("the entries were copied before the read");
        match bytes {
            Some(bytes) => {
                assert_eq!(bytes.len() as u64, piece.count * BLOCK_SIZE, "the disk returned the wrong length");
                for (i, bytes) in (piece.at as usize..).zip(bytes.chunks_exact(BLOCK_SIZE as usize)) {
                    let verified = !map.unverified(i);
                    let from_map = (mutant::is(Mutant::CompareSums) && verified).then(|| map.sums[i].to_le_bytes());
                    self.hashes[i] = BlockHash {
                        hash: block_hash(&self.key, from_map.as_ref().map_or(bytes, |sum| sum.as_slice())),
                        intact: from_map.is_some() || verified && block_sum(bytes) == map.sums[i],
                        readable: !map.marked_bad(i) || mutant::is(Mutant::DistrustedTaken),
                        allocated: true,
                        sum: map.sum(i),
                    };
                }
                let bytes = buffer::freeze(bytes);
                if cx.repairs.hashed().is_keeping(cx.now) {
                    self.kept.add(self.block.0 + piece.at, bytes);
                }
            }
            None if piece.count == 1 => {
                let (hash, sum) = ([0; 16], map.sum(piece.at as usize));
                self.hashes[piece.at as usize] =
                    BlockHash { hash, intact: false, readable: false, allocated: true, sum };
                cx.notice(Notice::ReadFailed { block: BlockIndex(self.block.0 + piece.at) });
            }
            None => {
                // Retry block by block, so that one unreadable block does not hide its neighbours.
                let alone = (piece.at..piece.at + piece.count).map(|at| Piece { at, count: 1, on_disk: true });
                self.pieces.extend(alone);
            }
        }
        self.fill_window(op, cx)
    }
}
