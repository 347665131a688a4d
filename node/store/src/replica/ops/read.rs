//! Reads, which verify every block against its stored checksum, unless the gateway does that alone
//! (R10).

use bytes::Bytes;
use proto_base::assert_rule;
use proto_base::id::BlockIndex;
use proto_base::limits::{BLOCK_SIZE, MAX_REQUEST_BLOCKS};
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::{Code, Kind, Reply, Stamp, block_sum, zero_block_sum};
use proto_frame::runtime::buffer;

use super::repair::{Piece, pieces_of};
use super::resolve::Scope;
use super::{Context, Next};
use crate::replica::io::requests::OpState;
use crate::replica::io::{Notice, ZEROES};
use crate::replica::map::Entries;

#[derive(Debug)]
pub(crate) struct ReadOp {
    block: BlockIndex,
    count: u32,
    /// The map entries at the time the read was submitted.
    map: Option<Entries>,
    /// If the blocks lie in several places: those pieces, and the data read so far.
    pieces: Vec<Piece>,
    data: Vec<u8>,
    unread: Option<BlockIndex>,
}

impl ReadOp {
    pub(crate) fn new(block: BlockIndex, count: u32) -> Self {
        Self {
            block,
            count,
            map: None,
            pieces: Vec::new(),
            data: Vec::new(),
            unread: None,
        }
    }

    pub(super) fn begin(&mut self, op: &mut OpState, cx: &mut Context) -> Result<Next, Next> {
        if !cx.disk.in_range(self.block, self.count.into()) || self.count > MAX_REQUEST_BLOCKS {
            return Err(Next::Fail(Code::Invalid, 0));
        }
        self.advance(op, cx)
    }

    /// Runs the read as far as it can. It is called again after each wait.
    ///
    /// 1. A range that is entirely in the write log is answered from memory, unless a snapshot area
    ///    may hide it.
    /// 2. The state and the checksum of each block are copied. An unverified block fails the read
    ///    without disk I/O (R10).
    /// 3. A range without an allocated block is answered with zeroes. Any other range is read.
    pub(super) fn advance(&mut self, op: &mut OpState, cx: &mut Context) -> Result<Next, Next> {
        if op.ios > 0 {
            return Err(Next::Wait);
        }
        let block = self.block;
        let count = u64::from(self.count);
        if let Some((checksums, data)) = cx.log.read(block.0..block.0 + count)
            && cx.history.area.is_none()
        {
            return Ok(Next::Reply(Reply::Read {
                block,
                sums: checksums,
                data,
            }));
        }
        let mut map = cx.resolve(block, count, Scope::Visible, op)?;
        if let Some(i) = (0..count as usize).find(|i| map.unverified(*i)) {
            return Err(Next::Fail(Code::Checksum, block.0 + i as u64));
        }
        if !(0..count as usize).any(|i| map.allocated(i)) {
            map.checksums.fill(zero_block_sum());
            return Ok(self.reply(
                map,
                Bytes::from_static(&ZEROES[..(count * BLOCK_SIZE) as usize]),
            ));
        }
        op.holds_slots = map.has_slots();
        if op.holds_slots {
            self.pieces = pieces_of(count, count, |i| map.allocated(i as usize), &map);
        }
        self.map = Some(map);
        match self.pieces[..] {
            [] => Piece {
                at: 0,
                count,
                on_disk: true,
                slot: 0,
            }
            .read(block, 0, op, cx),
            [whole] if whole.count == count => self.pieces.remove(0).read(block, 0, op, cx),
            _ => {
                self.data = buffer::take_filled((count * BLOCK_SIZE) as usize);
                for (index, piece) in self.pieces.iter().enumerate() {
                    piece.read(block, index, op, cx);
                }
            }
        }
        Ok(Next::Wait)
    }

    /// Collects the pieces, and verifies all blocks after the last piece. An unallocated block is
    /// replaced with zeroes, because the medium's old contents must not show (R10).
    pub(super) fn on_data(
        &mut self,
        index: u32,
        bytes: Option<Vec<u8>>,
        op: &OpState,
        cx: &mut Context,
    ) -> Next {
        match (bytes, self.pieces.get(index as usize)) {
            (Some(bytes), None) => self.data = bytes,
            (Some(bytes), Some(piece)) => {
                let part = &mut self.data[(piece.at * BLOCK_SIZE) as usize..]
                    [..(piece.count * BLOCK_SIZE) as usize];
                part.copy_from_slice(&buffer::freeze(bytes));
            }
            (None, piece) => {
                self.unread = Some(BlockIndex(self.block.0 + piece.map_or(0, |piece| piece.at)))
            }
        }
        if op.ios > 0 {
            return Next::Wait;
        }
        if let Some(block) = self.unread {
            cx.notice(Notice::ReadFailed { block });
            return Next::Fail(Code::ReadFailed, block.0);
        }
        let mut bytes = std::mem::take(&mut self.data);
        assert_eq!(
            bytes.len() as u64,
            u64::from(self.count) * BLOCK_SIZE,
            "the disk returned the wrong length"
        );
        let mut map = self
            .map
            .take()
            .expect("the entries were copied before the read");
        let is_left_to_gateway =
            op.kind == Kind::Read && Stamp::leaves_verification_to_sender(op.from.tag, self.count);
        let verifies = !is_left_to_gateway && !mutant::is(Mutant::SumsUnchecked);
        for (i, bytes) in bytes
            .as_chunks_mut::<{ BLOCK_SIZE as usize }>()
            .0
            .iter_mut()
            .enumerate()
        {
            if !map.allocated(i) {
                bytes.fill(0);
                map.checksums[i] = zero_block_sum();
            } else if verifies && block_sum(bytes) != map.checksums[i] {
                let block = BlockIndex(self.block.0 + i as u64);
                cx.notice(Notice::ChecksumMismatch { block });
                return Next::Fail(Code::Checksum, block.0);
            }
        }
        self.reply(map, buffer::freeze(bytes))
    }

    fn reply(&self, map: Entries, data: Bytes) -> Next {
        let block = self.block;
        let absent = map.absent;
        let checksums = map.checksums;
        assert_rule!(
            R10,
            checksums.len() as u64 * BLOCK_SIZE == data.len() as u64,
            "every block of a reply has its checksum"
        );
        Next::Reply(if absent.is_empty() {
            Reply::Read {
                block,
                sums: checksums,
                data,
            }
        } else {
            Reply::Partial {
                block,
                sums: checksums,
                data,
                absent: absent.to_wire(),
            }
        })
    }
}
