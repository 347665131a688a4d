//! The size of a replica's container. `store::container` has the offsets within it.

use crate::replica::layout::{Layout, PAGE};

const MIB: u64 = 1 << 20;

/// Block *n* of the replica is at this offset plus *n* × 4096.
pub const DATA_OFFSET: u64 = 8 * MIB;
/// The least number of unused bytes at the end of a container.
pub const GUARD: u64 = MIB;

/// The least size of a container for a replica of `blocks` blocks: a multiple of 1 MiB.
pub fn container_bytes(blocks: u64) -> u64 {
    let layout = Layout::new(blocks);
    (map_offset(&layout) + layout.map_pages * PAGE).next_multiple_of(MIB) + GUARD
}

/// The thick logical volume of a snapshot area that needs `bytes` is extended once it has less than this to spare. Each
/// extension adds twice as much.
pub(crate) fn area_margin(bytes: u64) -> u64 {
    (bytes / 8).max(128 * MIB)
}

/// Where the block map begins.
///
/// The data is padded to a multiple of a power of two that exceeds the map's length. A larger replica therefore has its map
/// either in the same place or entirely behind the old one, so growing never overwrites the map that is in use.
pub fn map_offset(layout: &Layout) -> u64 {
    let step = (layout.data_len().next_power_of_two() / 512).max(MIB);
    DATA_OFFSET + layout.data_len().next_multiple_of(step)
}
