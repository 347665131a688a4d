//! Reads the start of a disk, which tells what it holds.

use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::time::Duration;

use rustix::fs::OFlags;

use crate::disk::Disk;
use crate::{Failure, Outcome};

/// The start of a volume that is examined. Partition tables, LVM, LUKS and the common file systems
/// have a header there.
pub const HEAD_BYTES: u64 = 1 << 20;
pub const BLOCK_BYTES: usize = 4096;
/// A read waits while the cluster is unavailable.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads the start of a disk, bypassing the page cache.
pub async fn read_head(disk: &Disk) -> Outcome<Vec<u8>> {
    let node = disk.node();
    let length = disk.size_bytes().clamp(BLOCK_BYTES as u64, HEAD_BYTES) as usize;
    let read = tokio::task::spawn_blocking(move || {
        let file = std::fs::File::options()
            .read(true)
            .custom_flags(OFlags::DIRECT.bits().cast_signed())
            .open(node)?;
        let mut buffer = vec![0; length + BLOCK_BYTES];
        let start = buffer.as_ptr().align_offset(BLOCK_BYTES);
        let head = &mut buffer[start..start + length];
        file.read_exact_at(head, 0)?;
        Ok(head.to_vec())
    });
    let outcome = async { tokio::time::timeout(READ_TIMEOUT, read).await?? };
    outcome.await.map_err(|error: std::io::Error| {
        Failure::path(&disk.node(), "cannot read", error).next("see `cluster status`")
    })
}
