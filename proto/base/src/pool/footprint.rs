//! The size of a replica's container. `node_store::store::container` has the offsets within it.

use crate::limits::{BLOCK_SIZE, REGION_BLOCKS};

const MIB: u64 = 1 << 20;

/// Block *n* of the replica is at this offset plus *n* × 4096.
pub const DATA_OFFSET: u64 = 8 * MIB;
/// The least number of unused bytes at the end of a container.
pub const GUARD: u64 = MIB;
/// Blocks that one page of the block map describes.
pub const MAP_PAGE_BLOCKS: u64 = 3 * REGION_BLOCKS;

/// The least size of a container for a replica of `blocks` blocks: a multiple of 1 MiB.
pub fn container_bytes(blocks: u64) -> u64 {
    let map_pages = blocks.div_ceil(MAP_PAGE_BLOCKS);
    (map_offset(blocks) + map_pages * BLOCK_SIZE).next_multiple_of(MIB) + GUARD
}

/// The thick logical volume of a snapshot area that needs `bytes` is extended once it has less than
/// this to spare. Each extension adds twice as much.
pub fn area_margin(bytes: u64) -> u64 {
    (bytes / 8).max(128 * MIB)
}

/// Where the block map begins.
///
/// The data is padded to a multiple of a power of two that exceeds the map's length. A larger
/// replica therefore has its map either in the same place or entirely behind the old one, so
/// growing never overwrites the map that is in use.
pub fn map_offset(blocks: u64) -> u64 {
    let data_bytes = blocks * BLOCK_SIZE;
    let step = (data_bytes.next_power_of_two() / 512).max(MIB);
    DATA_OFFSET + data_bytes.next_multiple_of(step)
}
