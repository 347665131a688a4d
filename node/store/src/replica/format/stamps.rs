//! The stamps of a region's last writes (W13). A map page stores them with the checksums, so they
//! cost no disk write, and a lost write of the page loses both together.
//!
//! ```text
//!  0  epoch                          u64   16  four writes, each: first block   u8
//!  8  number of the earlier writes   u64                          last block    u8
//!                                                                 number        u48
//! ```
//!
//! One stamp per region would not do. Concurrent writes become durable in any order, so a replica
//! that has lost a write may hold a later write to another block.

use std::ops::Range;

use bytes::{Buf, BufMut};
use proto_base::id::Epoch;
use proto_base::limits::REGION_BLOCKS;
use proto_frame::frame::{BlockStamp, Stamp};

/// The writes per region whose blocks are known.
const EXACT_WRITES: usize = 4;
/// The stored length of a write's number. A session needs years of requests to exceed it.
pub(crate) const NUMBER_BYTES: usize = 6;
const MAX_NUMBER: u64 = (1 << (8 * NUMBER_BYTES)) - 1;
pub(crate) const STAMP_BYTES: usize = 16;

pub(crate) fn put_stamp(bytes: &mut impl BufMut, stamp: Stamp) {
    bytes.put_u64_le(stamp.epoch.0);
    bytes.put_u64_le(stamp.number);
}

pub(crate) fn get_stamp(bytes: &mut impl Buf) -> Option<Stamp> {
    Some(Stamp {
        epoch: Epoch(bytes.try_get_u64_le().ok()?),
        number: bytes.try_get_u64_le().ok()?,
    })
}

pub(crate) fn put_number(bytes: &mut impl BufMut, number: u64) {
    bytes.put_uint_le(number.min(MAX_NUMBER), NUMBER_BYTES);
}

/// A write to the blocks at the offsets `first..=last`. Number 0 is no write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Write {
    first: u8,
    last: u8,
    number: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RegionStamps {
    /// The epoch of `writes`, and the greatest number of any other write.
    earlier: Stamp,
    writes: [Write; EXACT_WRITES],
}

impl RegionStamps {
    pub(crate) const BYTES: usize = STAMP_BYTES + EXACT_WRITES * (2 + NUMBER_BYTES);

    fn enter_epoch(&mut self, epoch: Epoch) {
        if epoch > self.earlier.epoch {
            *self = Self::default();
            self.earlier.epoch = epoch;
        }
    }

    /// Notes a write whose stamp is not known, but is no greater than `bound`.
    pub(crate) fn record_bound(&mut self, bound: Stamp) {
        self.enter_epoch(bound.epoch);
        self.earlier = self.earlier.max(bound);
    }

    /// Notes a write to `blocks`, which lie in this region. The oldest write makes room for it.
    pub(crate) fn record(&mut self, blocks: Range<u64>, stamp: Stamp) {
        self.enter_epoch(stamp.epoch);
        if stamp <= self.earlier {
            return;
        }
        let mut write = Write {
            first: (blocks.start % REGION_BLOCKS) as u8,
            last: ((blocks.end - 1) % REGION_BLOCKS) as u8,
            number: stamp.number,
        };
        if self.writes.contains(&write) {
            return;
        }
        let oldest = self.writes.iter_mut().min_by_key(|it| it.number);
        let oldest = oldest.expect("there is room for writes");
        if oldest.number < write.number {
            std::mem::swap(oldest, &mut write);
        }
        self.earlier.number = self.earlier.number.max(write.number);
    }

    /// A replay takes `block` back to the write with this stamp, so the region no longer has the later
    /// writes to it.
    pub(crate) fn forget_after(&mut self, block: u64, stamp: Stamp) {
        if stamp.number == 0 || stamp.epoch != self.earlier.epoch {
            return;
        }
        let offset = (block % REGION_BLOCKS) as u8;
        for write in &mut self.writes {
            if write.number > stamp.number && (write.first..=write.last).contains(&offset) {
                *write = Write::default();
            }
        }
    }

    /// Adds what another record of the same region knows.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.record_bound(other.earlier);
        for write in other.writes {
            let stamp = Stamp {
                number: write.number,
                ..other.earlier
            };
            self.record(u64::from(write.first)..u64::from(write.last) + 1, stamp);
        }
    }

    pub(crate) fn of(&self, block: u64) -> BlockStamp {
        let offset = (block % REGION_BLOCKS) as u8;
        let is_named = |write: &&Write| (write.first..=write.last).contains(&offset);
        let numbers = self.writes.iter().filter(is_named).map(|it| it.number);
        let number = numbers.max().unwrap_or(0);
        BlockStamp {
            stamp: Stamp {
                epoch: self.earlier.epoch,
                number: number.max(self.earlier.number),
            },
            is_exact: number > self.earlier.number,
        }
    }

    pub(crate) fn encode(&self, mut bytes: &mut [u8]) {
        put_stamp(&mut bytes, self.earlier);
        for write in self.writes {
            bytes.put_slice(&[write.first, write.last]);
            put_number(&mut bytes, write.number);
        }
    }

    /// `bytes` has at least [`Self::BYTES`]. A page of release 0.6.0 has zeroes there.
    pub(crate) fn decode(mut bytes: &[u8]) -> Self {
        Self {
            earlier: get_stamp(&mut bytes).unwrap_or_default(),
            writes: std::array::from_fn(|_| Write {
                first: bytes.get_u8(),
                last: bytes.get_u8(),
                number: bytes.get_uint_le(NUMBER_BYTES),
            }),
        }
    }
}

/// Splits `blocks` at the boundaries of regions.
pub(crate) fn by_region(blocks: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let regions = blocks.start / REGION_BLOCKS..blocks.end.div_ceil(REGION_BLOCKS);
    regions.map(move |region| {
        blocks.start.max(region * REGION_BLOCKS)..blocks.end.min((region + 1) * REGION_BLOCKS)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp(epoch: u64, number: u64) -> Stamp {
        Stamp {
            epoch: Epoch(epoch),
            number,
        }
    }

    /// The stamps after writes of the blocks with these numbers, each under its own number.
    fn after(numbers: impl IntoIterator<Item = u64>) -> RegionStamps {
        let mut stamps = RegionStamps::default();
        for number in numbers {
            stamps.record(number..number + 1, stamp(1, number));
        }
        stamps
    }

    #[test]
    fn a_lost_write_shows_although_four_later_writes_have_overtaken_it() {
        let complete = after(1..=14);
        let lossy = after((1..=9).chain(11..=14));
        assert!(complete.of(10).stamp > lossy.of(10).stamp);
        let lagging = after(1..=10);
        assert!(lagging.of(10).is_exact && lagging.of(10).stamp > lossy.of(10).stamp);
    }

    #[test]
    fn the_order_in_which_writes_become_durable_changes_no_stamp() {
        let forward = after(1..=9);
        let backward = after((1..=9).rev());
        assert!((0..12).all(|block| forward.of(block) == backward.of(block)));
    }

    #[test]
    fn a_later_epoch_supersedes_every_number_of_an_earlier_one() {
        let mut stamps = after([200]);
        stamps.record(0..256, stamp(2, 1));
        stamps.record(5..6, stamp(1, 300));
        assert_eq!(stamps.of(5).stamp, stamp(2, 1));
        assert_eq!(stamps.of(200).stamp, stamp(2, 1));
    }

    #[test]
    fn a_bound_is_never_exact_and_leaves_later_writes_exact() {
        let mut stamps = after([3, 9]);
        stamps.record_bound(stamp(1, 5));
        assert_eq!(
            (stamps.of(3).stamp, stamps.of(3).is_exact),
            (stamp(1, 5), false)
        );
        assert_eq!(
            (stamps.of(9).stamp, stamps.of(9).is_exact),
            (stamp(1, 9), true)
        );
    }

    #[test]
    fn a_merge_keeps_the_writes_of_both_however_often_it_is_repeated() {
        let mut merged = after([1, 3, 5]);
        let all = after(1..=6);
        for _ in 0..2 {
            merged.merge(&after([2, 4, 6]));
            merged.merge(&RegionStamps::default());
            assert!((0..8).all(|block| merged.of(block) == all.of(block)));
        }
    }

    #[test]
    fn stamps_survive_their_encoding() {
        let mut bytes = [0; RegionStamps::BYTES];
        assert_eq!(RegionStamps::decode(&bytes), RegionStamps::default());
        let stamps = after(250..=255);
        stamps.encode(&mut bytes);
        assert_eq!(RegionStamps::decode(&bytes), stamps);
    }
}
