//! Chooses the extents whose dirty bits stay set on the disk, so that scattered writes wait for no
//! sync (R5).
//!
//! Those bits are not dirty in memory until their regions change. A gateway therefore sees them
//! only after the replica has restarted.

use std::collections::BTreeMap;
use std::ops::Range;

/// Regions in one extent. Their block map is 1 MiB. A smaller replica holds no extent.
const EXTENT_REGIONS: u64 = 768;
/// The most extents that a replica holds (R11). At the limit, other regions are marked one at a
/// time.
const MAX_EXTENTS: usize = 128;
/// Writes count as scattered once this many have needed a new dirty bit within [`MISS_WINDOW_MS`].
const MIN_MISSES: u32 = 8;
const MISS_WINDOW_MS: u64 = 1_000;
/// An extent is released after this long without a write.
const IDLE_MS: u64 = 30_000;

#[derive(Debug)]
pub(super) struct Extents {
    extent_regions: u64,
    min_misses: u32,
    misses: u32,
    window_ends_ms: u64,
    /// The time of each held extent's last write, by its first region.
    written_ms: BTreeMap<u64, u64>,
}

impl Default for Extents {
    fn default() -> Self {
        Self::new(EXTENT_REGIONS, MIN_MISSES)
    }
}

impl Extents {
    pub(super) fn new(extent_regions: u64, min_misses: u32) -> Self {
        Self {
            extent_regions,
            min_misses,
            misses: 0,
            window_ends_ms: 0,
            written_ms: BTreeMap::new(),
        }
    }

    /// Holds no extent.
    pub(super) fn none() -> Self {
        Self::new(u64::MAX, MIN_MISSES)
    }

    fn first_of(&self, region: u64) -> u64 {
        region - region % self.extent_regions
    }

    pub(super) fn on_write(&mut self, now: u64, region: u64) {
        let first = self.first_of(region);
        if let Some(written_ms) = self.written_ms.get_mut(&first) {
            *written_ms = now;
        }
    }

    /// A write waits for the dirty bit of `region`, one of `count`. Returns the regions to hold
    /// from now on.
    pub(super) fn on_miss(&mut self, now: u64, region: u64, count: u64) -> Option<Range<u64>> {
        if now >= self.window_ends_ms {
            self.misses = 0;
            self.window_ends_ms = now + MISS_WINDOW_MS;
        }
        self.misses += 1;
        let is_scattered = self.misses >= self.min_misses || !self.written_ms.is_empty();
        if !is_scattered || count < self.extent_regions || self.written_ms.len() >= MAX_EXTENTS {
            return None;
        }
        let first = self.first_of(region);
        self.written_ms.insert(first, now);
        Some(first..count.min(first + self.extent_regions))
    }

    /// Forgets the extents that are idle at `now`, and returns their regions, of which the replica
    /// has `count`.
    pub(super) fn take_idle(&mut self, now: u64, count: u64) -> Vec<Range<u64>> {
        let extent_regions = self.extent_regions;
        let idle = self
            .written_ms
            .extract_if(.., |_, written_ms| now >= *written_ms + IDLE_MS);
        idle.map(|(first, _)| first..count.min(first + extent_regions))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_frequent_misses_in_a_large_replica_hold_an_extent() {
        let mut extents = Extents::default();
        assert!((0..100).all(|n| extents.on_miss(n * 200, 800, 1_000).is_none()));
        assert!((0..100).all(|_| extents.on_miss(20_000, 5, 767).is_none()));
        assert_eq!(extents.on_miss(20_000, 800, 1_000), Some(768..1_000));
    }

    #[test]
    fn held_extents_are_bounded_and_idle_ones_are_released() {
        let mut extents = Extents::new(EXTENT_REGIONS, 1);
        let held = (0..200).filter_map(|n| extents.on_miss(0, n * EXTENT_REGIONS, u64::MAX));
        assert_eq!(held.count(), MAX_EXTENTS);
        extents.on_write(1, 5);
        assert_eq!(extents.take_idle(IDLE_MS, u64::MAX).len(), MAX_EXTENTS - 1);
        assert_eq!(extents.take_idle(IDLE_MS + 1, 100).pop(), Some(0..100));
    }
}
