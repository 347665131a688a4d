//! Checks on the block device of an active logical volume. All of them block.

use std::fs::OpenOptions;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::{OFlags, major, minor};

const BLOCK_BYTES: usize = 4096;

/// A buffer for direct I/O.
#[repr(align(4096))]
struct Block([u8; BLOCK_BYTES]);

/// Whether the disk under this device is gone: both its first and its last block fail to read. One
/// bad sector is not enough, and neither is a device that cannot be opened.
pub fn is_unreadable(path: &Path) -> bool {
    let opened = OpenOptions::new()
        .read(true)
        .custom_flags(OFlags::DIRECT.bits() as i32)
        .open(path);
    let Ok(mut device) = opened else { return false };
    let Ok(last) = device.seek(SeekFrom::End(-(BLOCK_BYTES as i64))) else {
        return false;
    };
    let mut block = Block([0; BLOCK_BYTES]);
    [0, last]
        .into_iter()
        .all(|offset| device.read_exact_at(&mut block.0, offset).is_err())
}

/// Whether `path` is the device of another logical volume than the one with this device-mapper
/// UUID. A report is some seconds old, and volumes may have been renamed since.
///
/// # Errors
/// The device does not exist, or does not belong to device-mapper.
pub fn is_another_volume(path: &Path, mapper_uuid: &str) -> io::Result<bool> {
    let node = path.metadata()?;
    if !node.file_type().is_block_device() {
        return Ok(true);
    }
    let found = std::fs::read_to_string(format!(
        "/sys/dev/block/{}:{}/dm/uuid",
        major(node.rdev()),
        minor(node.rdev())
    ))?;
    Ok(found.trim_end() != mapper_uuid)
}
