//! What a volume request asks for, in whole blocks.

use bytes::{Bytes, BytesMut};
use proto_base::id::{BlockIndex, Generation, RegionIndex};
use proto_base::limits::{BLOCK_SIZE, MAX_DISCARD_BLOCKS, MAX_QUERY_BLOCKS, MAX_REQUEST_BLOCKS};
use proto_frame::frame::{Request, block_sums, copy_checksums, recycle_checksums};

use crate::mirror::block_mask::{first_block, regions_of};
use crate::mirror::replay::Payload;
use crate::mirror::types::MirrorOp;

#[derive(Debug)]
pub enum Kind {
    Read,
    Allocation,
    /// See [`MirrorOp::Written`].
    Written,
    Write {
        data: Bytes,
        checksums: Vec<u32>,
    },
    /// A sub-block write. `merged` is the whole block with its checksum, once the block has been
    /// read under the lock.
    Merge {
        offset: u32,
        data: Bytes,
        merged: Option<(Bytes, Vec<u32>)>,
        /// The block in the origin, if that has been read.
        below: Option<Bytes>,
    },
    Fill {
        data: Bytes,
        checksums: Vec<u32>,
    },
    Zero {
        discard: bool,
    },
    Flush,
    Compare {
        region: RegionIndex,
        repair: bool,
    },
}

#[derive(Debug)]
pub struct Command {
    pub kind: Kind,
    pub block: BlockIndex,
    /// Zero for flushes and comparisons, which take no lock of their own.
    pub count: u32,
    pub fua: bool,
    /// A write gets it when it is sent (S2).
    pub generation: Generation,
}

impl Command {
    /// # Panics
    /// If the request breaks the limits of [`MirrorOp`], or reaches beyond `mirror_blocks`.
    #[inline]
    pub fn new(op: MirrorOp, mirror_blocks: u64) -> Self {
        let merge = |offset: u32, data: Bytes, below| {
            assert!(
                u64::from(offset) + data.len() as u64 <= BLOCK_SIZE,
                "a merge stays inside its block"
            );
            Kind::Merge {
                offset,
                data,
                merged: None,
                below,
            }
        };
        let (kind, block, count, fua) = match op {
            MirrorOp::Read { block, count } => (Kind::Read, block, count, false),
            MirrorOp::Allocation { block, count } => (Kind::Allocation, block, count, false),
            MirrorOp::Written { block, count } => (Kind::Written, block, count, false),
            MirrorOp::Write { block, data, fua } => {
                let checksums = block_sums(&data);
                let count = checksums.len() as u32;
                assert_eq!(
                    data.len() as u64,
                    u64::from(count) * BLOCK_SIZE,
                    "writes are whole blocks"
                );
                (Kind::Write { data, checksums }, block, count, fua)
            }
            MirrorOp::Merge {
                block,
                offset,
                data,
                fua,
            } => (merge(offset, data, None), block, 1, fua),
            MirrorOp::MergeOver {
                block,
                offset,
                data,
                fua,
                below,
            } => (merge(offset, data, Some(below)), block, 1, fua),
            MirrorOp::Fill { block, data } => {
                let count = (data.len() as u64 / BLOCK_SIZE) as u32;
                (
                    Kind::Fill {
                        checksums: block_sums(&data),
                        data,
                    },
                    block,
                    count,
                    true,
                )
            }
            MirrorOp::Zero {
                block,
                count,
                fua,
                discard,
            } => (Kind::Zero { discard }, block, count, fua),
            MirrorOp::Flush => (Kind::Flush, BlockIndex(0), 0, false),
            MirrorOp::Compare { region, repair } => (
                Kind::Compare { region, repair },
                first_block(region),
                0,
                false,
            ),
        };
        let command = Self {
            kind,
            block,
            count,
            fua,
            generation: Generation(0),
        };
        let end = command.end();
        assert!(
            end <= mirror_blocks,
            "blocks {block}..{end} of a mirror of {mirror_blocks}"
        );
        let longest = match command.kind {
            Kind::Zero { .. } => MAX_DISCARD_BLOCKS,
            Kind::Allocation | Kind::Written => MAX_QUERY_BLOCKS,
            _ => MAX_REQUEST_BLOCKS,
        };
        assert!(count <= longest, "a request of {count} blocks");
        command
    }

    /// The block after the last.
    pub fn end(&self) -> u64 {
        self.block.0 + u64::from(self.count)
    }

    pub fn regions(&self) -> impl Iterator<Item = RegionIndex> + use<> {
        regions_of(self.block, self.count)
    }

    pub fn writes(&self) -> bool {
        matches!(
            self.kind,
            Kind::Write { .. } | Kind::Merge { .. } | Kind::Zero { .. } | Kind::Fill { .. }
        )
    }

    /// Whether it must wait while writes do (R2).
    pub fn waits_with_writes(&self) -> bool {
        self.writes() || matches!(self.kind, Kind::Written)
    }

    pub fn zeroes(&self) -> bool {
        matches!(self.kind, Kind::Zero { .. })
    }

    /// If this is a sub-block write, patches it into the block's `current` contents and returns
    /// true. For an absent block it needs the origin's contents (S11).
    pub fn merge_into(&mut self, current: &[u8], is_absent: bool) -> bool {
        let Kind::Merge {
            offset,
            data,
            merged,
            below,
        } = &mut self.kind
        else {
            return false;
        };
        let Some(current) = (if is_absent {
            below.as_deref()
        } else {
            Some(current)
        }) else {
            return false;
        };
        let mut block = BytesMut::from(current);
        block[*offset as usize..*offset as usize + data.len()].copy_from_slice(data);
        let checksums = block_sums(&block);
        *merged = Some((block.freeze(), checksums));
        true
    }

    /// Forgets the merged block. Other requests may change the rest of it before this one has its
    /// lock again.
    pub fn forget_merge(&mut self) {
        if let Kind::Merge { merged, .. } = &mut self.kind {
            *merged = None;
        }
    }

    /// The request that a write sends to each replica.
    pub fn write_request(&self) -> Request {
        let Self {
            block, count, fua, ..
        } = *self;
        let request = match &self.kind {
            Kind::Fill { data, checksums } => {
                return Request::Fill {
                    block,
                    sums: checksums.clone(),
                    data: data.clone(),
                };
            }
            Kind::Write { data, checksums }
            | Kind::Merge {
                merged: Some((data, checksums)),
                ..
            } => Request::Write {
                block,
                fua,
                sums: copy_checksums(checksums),
                data: data.clone(),
            },
            Kind::Zero { discard: true } if !fua => Request::Discard { block, count },
            Kind::Zero { .. } => Request::WriteZeroes { block, count, fua },
            kind => unreachable!("{kind:?} does not write"),
        };
        request.in_layer(self.generation)
    }

    /// Gives up the checksums of a write that will not be sent again.
    pub fn recycle(&mut self) {
        if let Kind::Write { checksums, .. } = &mut self.kind {
            recycle_checksums(std::mem::take(checksums));
        }
    }

    /// What a write stores, for the replay buffer. A fill is durable, and no replay can undo it.
    pub fn payload(&self) -> Option<Payload> {
        match &self.kind {
            Kind::Fill { .. } => None,
            Kind::Write { data, .. }
            | Kind::Merge {
                merged: Some((data, _)),
                ..
            } => Some(Payload::Data(data.clone())),
            Kind::Zero { discard } => Some(Payload::Zero { discard: *discard }),
            kind => unreachable!("{kind:?} does not write"),
        }
    }
}
