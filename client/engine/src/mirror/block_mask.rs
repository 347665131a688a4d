//! Region geometry, and a selection of blocks within one region.

use std::ops::{BitOrAssign, Range};

use proto_base::id::{BlockIndex, RegionIndex};
use proto_base::limits::REGION_BLOCKS;

pub fn region_of(block: u64) -> RegionIndex {
    RegionIndex((block / REGION_BLOCKS) as u32)
}

pub fn first_block(region: RegionIndex) -> BlockIndex {
    BlockIndex(u64::from(region.0) * REGION_BLOCKS)
}

/// The number of blocks in `region`. The last region of a mirror may be short.
pub fn block_count(region: RegionIndex, mirror_blocks: u64) -> u32 {
    REGION_BLOCKS.min(mirror_blocks - first_block(region).0) as u32
}

/// The regions that `count` blocks starting at `block` touch.
pub fn regions_of(block: BlockIndex, count: u32) -> impl Iterator<Item = RegionIndex> + use<> {
    let first = region_of(block.0).0;
    let end = if count == 0 {
        first
    } else {
        region_of(block.0 + u64::from(count) - 1).0 + 1
    };
    (first..end).map(RegionIndex)
}

/// Blocks of one region, by offset, in the form that the replica protocol carries them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlockMask([u64; 4]);

impl BlockMask {
    /// The whole region, whatever its length.
    pub const ALL: Self = Self([u64::MAX; 4]);

    /// The blocks at `offsets`. Offsets beyond the region are ignored.
    pub fn of_offsets(offsets: Range<u64>) -> Self {
        let below = |offset: u64, word: usize| {
            let bits = offset.saturating_sub(word as u64 * 64).min(64);
            ((1u128 << bits) - 1) as u64
        };
        Self(std::array::from_fn(|word| {
            below(offsets.end, word) & !below(offsets.start, word)
        }))
    }

    /// The part of `region` that `count` blocks starting at `block` cover.
    pub fn of_request(region: RegionIndex, block: BlockIndex, count: u32) -> Self {
        let first = first_block(region).0;
        let end = block.0 + u64::from(count);
        Self::of_offsets(block.0.saturating_sub(first)..end.saturating_sub(first))
    }

    pub fn insert(&mut self, offset: usize) {
        self.0[offset / 64] |= 1 << (offset % 64);
    }

    pub fn contains(&self, offset: usize) -> bool {
        self.0[offset / 64] >> (offset % 64) & 1 == 1
    }

    pub fn is_empty(&self) -> bool {
        self.0 == [0; 4]
    }

    pub fn count(&self) -> u32 {
        self.0.iter().map(|word| word.count_ones()).sum()
    }

    /// The offsets in ascending order.
    pub fn iter(self) -> impl Iterator<Item = usize> {
        (0..REGION_BLOCKS as usize).filter(move |offset| self.contains(*offset))
    }

    pub fn from_wire(words: [u64; 4]) -> Self {
        Self(words)
    }

    pub fn to_wire(self) -> [u64; 4] {
        self.0
    }

    /// The runs of consecutive blocks, as (offset, length).
    pub fn extents(&self) -> Vec<(usize, u32)> {
        let mut extents: Vec<(usize, u32)> = Vec::new();
        for offset in self.iter() {
            match extents.last_mut() {
                Some((first, length)) if *first + *length as usize == offset => *length += 1,
                _ => extents.push((offset, 1)),
            }
        }
        extents
    }

    /// The smallest superset that has at most `max_extents` extents. It fills the narrowest gaps.
    pub fn coalesced(mut self, max_extents: usize) -> Self {
        let extents = self.extents();
        let mut gaps = Vec::new();
        for pair in extents.windows(2) {
            let (offset, length) = pair[0];
            let (next_offset, _) = pair[1];
            gaps.push(offset as u64 + u64::from(length)..next_offset as u64);
        }
        gaps.sort_by_key(|gap| gap.end - gap.start);
        gaps.truncate(extents.len().saturating_sub(max_extents));
        for gap in gaps {
            self |= Self::of_offsets(gap);
        }
        self
    }
}

impl BitOrAssign for BlockMask {
    fn bitor_assign(&mut self, other: Self) {
        for (word, other) in self.0.iter_mut().zip(other.0) {
            *word |= other;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_clipped_to_each_region() {
        let extents =
            |region| BlockMask::of_request(RegionIndex(region), BlockIndex(319), 513).extents();
        assert_eq!(extents(0), []);
        assert_eq!(extents(1), [(63, 193)]);
        assert_eq!(extents(2), [(0, 256)]);
        assert_eq!(extents(3), [(0, 64)]);
        assert_eq!(extents(4), []);
    }

    #[test]
    fn coalescing_fills_the_narrowest_gaps() {
        let mut blocks = BlockMask::default();
        for offset in [0, 100, 103, 250, 255] {
            blocks.insert(offset);
        }
        assert_eq!(blocks.coalesced(5), blocks);
        assert_eq!(blocks.coalesced(3).extents(), [(0, 1), (100, 4), (250, 6)]);
        assert_eq!(blocks.coalesced(1), BlockMask::ALL);
    }
}
