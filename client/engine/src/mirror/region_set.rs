//! A set of regions as a bitmap: one bit per MiB, so 2 MiB for the largest mirror.

use fixedbitset::FixedBitSet;
use proto_base::id::RegionIndex;

/// A set of regions of one mirror. It grows as regions are inserted, and knows its size without
/// counting.
#[derive(Clone, Default)]
pub struct RegionSet {
    bits: FixedBitSet,
    count: usize,
}

impl PartialEq for RegionSet {
    fn eq(&self, other: &Self) -> bool {
        // The bitmaps' own comparison would include their lengths.
        self.iter().eq(other.iter())
    }
}

impl Eq for RegionSet {}

impl std::fmt::Debug for RegionSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

impl RegionSet {
    /// Creates an empty set.
    pub fn new() -> Self {
        Self::default()
    }

    /// The number of regions in the set.
    pub fn len(&self) -> usize {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub fn contains(&self, region: RegionIndex) -> bool {
        self.bits.contains(region.0 as usize)
    }

    /// Adds a region. Returns true if it was not in the set.
    pub fn insert(&mut self, region: RegionIndex) -> bool {
        self.bits.grow(region.0 as usize + 1);
        let added = !self.bits.put(region.0 as usize);
        self.count += usize::from(added);
        added
    }

    /// Removes a region. Returns true if it was in the set.
    pub fn remove(&mut self, region: RegionIndex) -> bool {
        if !self.contains(region) {
            return false;
        }
        self.bits.remove(region.0 as usize);
        self.count -= 1;
        if self.count == 0 {
            // The mirror searches its sets on every step, so an empty set must have no words to
            // scan.
            self.bits = FixedBitSet::new();
        }
        true
    }

    /// Adds every region of `other`.
    pub fn union_with(&mut self, other: &Self) {
        self.bits.union_with(&other.bits);
        self.count = self.bits.count_ones(..);
    }

    /// Adds the regions whose bits are set among the first `count` of `bits`. Bit 0 of byte 0 is
    /// region `first`.
    pub fn insert_bits(&mut self, first: RegionIndex, count: u32, bits: &[u8]) {
        for (i, byte) in bits.iter().enumerate().filter(|(_, byte)| **byte != 0) {
            for bit in (0..8).filter(|bit| byte >> bit & 1 == 1) {
                let offset = i as u32 * 8 + bit;
                if offset < count {
                    self.insert(RegionIndex(first.0 + offset));
                }
            }
        }
    }

    /// The regions in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = RegionIndex> + '_ {
        self.bits.ones().map(|index| RegionIndex(index as u32))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_counts_and_lists_its_regions() {
        let mut set = RegionSet::new();
        for r in [0, 63, 64, 1000] {
            assert!(set.insert(RegionIndex(r)));
            assert!(!set.insert(RegionIndex(r)));
        }
        assert!(set.remove(RegionIndex(64)) && !set.remove(RegionIndex(64)));
        assert_eq!(set.iter().map(|r| r.0).collect::<Vec<_>>(), [0, 63, 1000]);
        assert_eq!(set.len(), 3);
        let mut other = RegionSet::new();
        other.insert_bits(RegionIndex(60), 9, &[0b1000_0001, 0b11]);
        assert_eq!(other.iter().map(|r| r.0).collect::<Vec<_>>(), [60, 67, 68]);
        other.union_with(&set);
        assert_eq!(other.len(), 6);
    }

    #[test]
    fn emptied_set_has_no_words_to_scan() {
        let mut set = RegionSet::new();
        set.insert(RegionIndex(1 << 22));
        assert!(set.remove(RegionIndex(1 << 22)));
        assert_eq!(set.bits.len(), 0);
        assert!(
            set.insert(RegionIndex(3))
                && set.contains(RegionIndex(3))
                && !set.contains(RegionIndex(1 << 22))
        );
    }
}
