//! Decides whether a volume may be formatted.
//!
//! `blkid` cannot decide that, because it also reports nothing when reads fail. A volume is
//! formatted only if raft says that it was never used, and a direct read agrees.

use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::time::Duration;

use cli_host::disk::Disk;
use cli_host::{Failure, Outcome};
use rustix::fs::OFlags;

use crate::capability::FileSystem;
use crate::labels;

/// The start of a volume that is examined. Partition tables, LVM, LUKS and the common file systems
/// have a header there.
const HEAD_BYTES: u64 = 1 << 20;
const BLOCK_BYTES: usize = 4096;
/// A read waits while the cluster is unavailable.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Bytes at a fixed offset from the start of a disk.
#[derive(Clone, Copy)]
struct Signature {
    offset: usize,
    bytes: &'static [u8],
}

/// `s_magic` in ext4's superblock.
const EXT4_MAGIC: Signature = Signature {
    offset: 1080,
    bytes: &[0x53, 0xef],
};
/// `sb_magicnum` and `sb_inprogress` in XFS's superblock.
const XFS_MAGIC: Signature = Signature {
    offset: 0,
    bytes: b"XFSB",
};
const XFS_IN_PROGRESS: Signature = Signature {
    offset: 126,
    bytes: &[1],
};

#[derive(Debug, PartialEq, Eq)]
pub enum Contents {
    /// Nothing, or the remains of the driver's own interrupted `mkfs`.
    Unused,
    FileSystem(FileSystem),
    /// Anything else, including zeroes in a volume that has been used.
    Unknown,
}

/// `label` is the volume's label `csi/contents`, and `head` comes from [`read_head`].
pub fn classify(label: Option<&str>, head: &[u8]) -> Contents {
    let has = |Signature { offset, bytes }| {
        head.get(offset..)
            .is_some_and(|rest| rest.starts_with(bytes))
    };
    let is_zero = |bytes: &[u8]| bytes.len() >= BLOCK_BYTES && bytes.iter().all(|byte| *byte == 0);
    // `mkfs.ext4` writes its first block last, and `mkfs.xfs` clears a flag there last.
    let is_unfinished =
        head.get(..BLOCK_BYTES).is_some_and(is_zero) || (has(XFS_MAGIC) && has(XFS_IN_PROGRESS));
    match label {
        Some(labels::BLANK) if is_zero(head) => Contents::Unused,
        Some(labels::FORMATTING) if is_unfinished => Contents::Unused,
        _ if has(XFS_MAGIC) => Contents::FileSystem(FileSystem::Xfs),
        _ if has(EXT4_MAGIC) => Contents::FileSystem(FileSystem::Ext4),
        _ => Contents::Unknown,
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_is_unused_only_if_its_label_and_its_blocks_agree() {
        let classes = |marks: &[Signature]| {
            let mut head = vec![0; HEAD_BYTES as usize];
            for Signature { offset, bytes } in marks {
                head[*offset..][..bytes.len()].copy_from_slice(bytes);
            }
            [
                Some(labels::BLANK),
                Some(labels::FORMATTING),
                Some("other"),
                None,
            ]
            .map(|label| classify(label, &head))
        };
        let unused =
            |marks: &[Signature]| classes(marks).map(|contents| contents == Contents::Unused);
        assert_eq!(unused(&[]), [true, true, false, false]);
        assert_eq!(
            unused(&[Signature {
                offset: 8192,
                bytes: b"x"
            }]),
            [false, true, false, false]
        );
        assert_eq!(
            unused(&[XFS_MAGIC, XFS_IN_PROGRESS]),
            [false, true, false, false]
        );
        assert_eq!(
            unused(&[Signature {
                offset: 0,
                bytes: b"LUKS"
            }]),
            [false; 4]
        );
        assert!(
            classes(&[EXT4_MAGIC])
                .iter()
                .all(|it| *it == Contents::FileSystem(FileSystem::Ext4))
        );
        assert!(
            classes(&[XFS_MAGIC])
                .iter()
                .all(|it| *it == Contents::FileSystem(FileSystem::Xfs))
        );
        assert_eq!(classify(Some(labels::BLANK), &[]), Contents::Unknown);
    }
}
