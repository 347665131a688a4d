//! LVM as storage for replicas.

mod target;

pub use target::{BadTarget, Target};

/// The number of the disk that `name` stands for, if it names a disk of the thick pool `pool`: `pool.3` is disk 3.
pub fn disk_number(pool: &str, name: &str) -> Option<u32> {
    name.strip_prefix(pool)?.strip_prefix('.')?.parse().ok()
}
