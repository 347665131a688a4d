//! The system calls that only block devices need.

use std::fs::{File, Metadata, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use proto_base::id::ReplicaId;
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::ioctl::{Setter, opcode};

use super::aligned::ALIGNMENT;
use super::cache_generation;
use super::file::{FileProblem, LOCK_WAIT};

/// Opens a device with `O_EXCL`. The claim of a killed predecessor lasts until its last I/O has
/// ended (R1).
pub(super) fn open_exclusive(path: &Path) -> Result<File, FileProblem> {
    let until = Instant::now() + LOCK_WAIT;
    loop {
        let opened = OpenOptions::new()
            .read(true)
            .write(true)
            .custom_flags(OFlags::EXCL.bits() as i32)
            .open(path);
        match opened {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy && Instant::now() < until => {
                std::thread::sleep(Duration::from_millis(20));
            }
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                return Err(FileProblem::Locked {
                    path: path.to_owned(),
                });
            }
            other => return other.map_err(|source| FileProblem::opening(path, source)),
        }
    }
}

/// Refuses a device whose sectors are larger than a block.
pub(super) fn check_sector_size(device: &File) -> io::Result<()> {
    match rustix::fs::ioctl_blksszget(device)? {
        size if size as usize <= ALIGNMENT => Ok(()),
        size => Err(io::Error::other(format!(
            "sectors of {size} bytes are not supported; the limit is {ALIGNMENT}"
        ))),
    }
}

/// Discards a range and waits for the device. The range may hold anything afterwards.
#[expect(unsafe_code, reason = "rustix has no wrapper for BLKDISCARD")]
pub(super) fn discard(device: &File, offset: u64, len: u64) -> io::Result<()> {
    const BLKDISCARD: rustix::ioctl::Opcode = opcode::none(0x12, 119);
    // SAFETY: BLKDISCARD reads two u64 values, the offset and the length, and writes nothing.
    let result =
        unsafe { rustix::ioctl::ioctl(device, Setter::<BLKDISCARD, [u64; 2]>::new([offset, len])) };
    match result {
        Err(Errno::OPNOTSUPP) => Ok(()),
        other => Ok(other?),
    }
}

/// The unit in which a thin volume takes space. dm-thin reports it as the least I/O size, and it is
/// never below 64 KiB.
pub(super) fn thin_chunk_bytes(device: u64) -> u64 {
    let major = rustix::fs::major(device);
    let minor = rustix::fs::minor(device);
    let size = std::fs::read_to_string(format!(
        "/sys/dev/block/{major}:{minor}/queue/minimum_io_size"
    ));
    size.unwrap_or_default()
        .trim()
        .parse::<u64>()
        .unwrap_or(0)
        .max(64 << 10)
}

/// Names one activation of a replica's device; see [`cache_generation`].
///
/// Completed direct writes outlive a killed process, but may sit in a volatile disk cache that is
/// lost while the device is inactive. Device-mapper reuses device numbers, so the key adds the
/// kernel's disk sequence number (Linux 5.15) and the inode of the device node, both of which
/// change with every activation.
pub(super) fn cache_key(replica: ReplicaId, node: &Metadata) -> String {
    let major = rustix::fs::major(node.rdev());
    let minor = rustix::fs::minor(node.rdev());
    let sequence = std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/diskseq"))
        .unwrap_or_default();
    format!(
        "{}{major}.{minor}-{:x}-{}",
        cache_key_prefix(replica),
        node.ino(),
        sequence.trim()
    )
}

fn cache_key_prefix(replica: ReplicaId) -> String {
    format!("device-{replica}-")
}

/// Removes what `/run/md99` records about the device of a deleted replica. Blocks.
pub fn forget_device(replica: ReplicaId) {
    cache_generation::end_all(&cache_key_prefix(replica));
}
