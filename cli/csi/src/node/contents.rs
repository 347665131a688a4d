//! Decides whether a volume may be formatted.
//!
//! `blkid` cannot decide that, because it also reports nothing when reads fail. A volume is
//! formatted only if raft says that it was never used, and a direct read agrees.

use cli_host::head::BLOCK_BYTES;

use crate::capability::FileSystem;
use crate::labels;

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

/// `label` is the volume's label `csi/contents`, and `head` comes from `read_head`.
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

#[cfg(test)]
mod tests {
    use cli_host::head::HEAD_BYTES;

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
