//! What both the metadata and the storage back ends must know about pools. There is no I/O.
//!
//! - [`target`]: the names of volume groups and thin pools;
//! - [`footprint`]: the space that a replica takes on a device.

pub mod footprint;
pub mod target;

/// The `kind` that a node reports for a pool in a directory.
pub const FILE_KIND: &str = "file";
/// The `kind` that a node reports for a thin pool, or for a disk of a volume group.
pub const LVM_KIND: &str = "lvm";

/// The number of the disk that `name` stands for, if it names a disk of the thick pool `pool`:
/// `pool.3` is disk 3.
pub fn disk_number(pool: &str, name: &str) -> Option<u32> {
    name.strip_prefix(pool)?.strip_prefix('.')?.parse().ok()
}
