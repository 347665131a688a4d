//! Reads, which verify every block against the block map (R10).

use bytes::Bytes;
use proto::frame::{Code, Reply, block_sum, zero_block_sum};
use proto::id::BlockIndex;
use proto::limits::{BLOCK_SIZE, MAX_REQUEST_BLOCKS};
use proto::mutant::{self, Mutant};

use super::{Context, Next, ZEROES};
use crate::replica::interface::{DiskIo, FileKind, Notice};
use crate::replica::map::Entries;
use crate::replica::requests::OpState;

#[derive(Debug)]
pub(in crate::replica) struct ReadOp {
    block: BlockIndex,
    count: u32,
    /// The map entries at the time the read was submitted.
    map: Option<Entries>,
}

impl ReadOp {
    pub(in crate::replica) fn new(block: BlockIndex, count: u32) -> Self {
        Self { block, count, map: None }
    }

    pub(super) fn begin(&mut self, op: &mut OpState, cx: &mut Context) -> Next {
        if !cx.disk.in_range(self.block, self.count.into()) || self.count > MAX_REQUEST_BLOCKS {
            return Next::Fail(Code::Invalid, 0);
        }
        self.advance(op, cx)
    }

    pub(super) fn advance(&mut self, op: &mut OpState, cx: &mut Context) -> Next {
        if op.ios > 0 {
            return Next::Wait;
        }
        let (block, count) = (self.block, u64::from(self.count));
        if let Some((sums, data)) = cx.log.read(block.0..block.0 + count) {
            return Next::Reply(Reply::Read { block, sums, data });
        }
        if !cx.readable_or_wait(block, count, op) {
            return Next::Wait;
        }
        let map = cx.entries(block, count);
        if let Some(i) = (0..count as usize).find(|i| map.unverified(*i)) {
            return Next::Fail(Code::Checksum, block.0 + i as u64);
        }
        if !(0..count as usize).any(|i| map.allocated(i)) {
            let sums = vec![zero_block_sum(); count as usize];
            let data = Bytes::from_static(&ZEROES[..(count * BLOCK_SIZE) as usize]);
            return Next::Reply(Reply::Read { block, sums, data });
        }
        self.map = Some(map);
        let (offset, len) = (block.0 * BLOCK_SIZE, (count * BLOCK_SIZE) as u32);
        cx.submit(0, DiskIo::Read { file: FileKind::Data, offset, len }, op);
        Next::Wait
    }

    pub(super) fn on_data(&mut self, bytes: Option<Vec<u8>>, cx: &mut Context) -> Next {
        let block = self.block;
        let Some(mut bytes) = bytes else {
            cx.notice(Notice::ReadFailed { block });
            return Next::Fail(Code::ReadFailed, block.0);
        };
        assert_eq!(bytes.len() as u64, u64::from(self.count) * BLOCK_SIZE, "the disk returned the wrong length");
        let mut map = self.map.take().expect("the entries were copied before the read");
        for (i, bytes) in bytes.chunks_exact_mut(BLOCK_SIZE as usize).enumerate() {
            if !map.allocated(i) {
                bytes.fill(0);
                map.sums[i] = zero_block_sum();
            } else if block_sum(bytes) != map.sums[i] && !mutant::is(Mutant::SumsUnchecked) {
                let block = BlockIndex(block.0 + i as u64);
                cx.notice(Notice::ChecksumMismatch { block });
                return Next::Fail(Code::Checksum, block.0);
            }
        }
        Next::Reply(Reply::Read { block, sums: map.sums, data: proto::buffer::freeze(bytes) })
    }
}
