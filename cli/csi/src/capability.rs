//! The ways in which a volume can be used.

use std::fmt;

use proto_cluster::cluster::MIN_SHARE_BYTES;
use tonic::Status;

use crate::calls::missing;
use crate::pb::volume_capability::AccessType;
use crate::pb::volume_capability::access_mode::Mode;
use crate::{Answer, pb};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FileSystem {
    #[default]
    Ext4,
    Xfs,
}

impl FileSystem {
    pub fn named(name: &str) -> Option<Self> {
        [Self::Ext4, Self::Xfs]
            .into_iter()
            .find(|kind| kind.name() == name)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
        }
    }
}

impl fmt::Display for FileSystem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum Access {
    Block,
    /// Without a kind, a blank volume gets ext4, and another is mounted as what it holds.
    Mount {
        kind: Option<FileSystem>,
        flags: Vec<String>,
    },
}

impl Access {
    fn is_xfs(&self) -> bool {
        matches!(
            self,
            Self::Mount {
                kind: Some(FileSystem::Xfs),
                ..
            }
        )
    }
}

/// A capability that the driver supports.
#[derive(Debug)]
pub struct Capability {
    pub access: Access,
    pub mode: Mode,
}

impl Capability {
    pub fn required(given: Option<&pb::VolumeCapability>) -> Answer<Self> {
        Self::parse(given.ok_or_else(|| missing("volume_capability"))?)
    }

    /// Like [`Self::required`], with the code that staging and publishing have for a capability
    /// that is not supported.
    pub fn required_on_worker(given: Option<&pb::VolumeCapability>) -> Answer<Self> {
        let is_unsupported = given.is_some_and(Self::is_unsupported);
        Self::required(given).map_err(|status| {
            if is_unsupported {
                Status::failed_precondition(status.message())
            } else {
                status
            }
        })
    }

    /// Checks a capability that a request may omit.
    pub fn check_supported(given: Option<&pb::VolumeCapability>) -> Answer {
        if let Some(given) = given
            && Self::is_unsupported(given)
        {
            Self::parse(given)?;
        }
        Ok(())
    }

    /// Whether the capability is complete, and no volume has it.
    pub fn is_unsupported(given: &pb::VolumeCapability) -> bool {
        let has_mode = given
            .access_mode
            .as_ref()
            .is_some_and(|it| it.mode() != Mode::Unknown);
        has_mode && given.access_type.is_some() && Self::parse(given).is_err()
    }

    pub fn parse(given: &pb::VolumeCapability) -> Answer<Self> {
        let access = match given
            .access_type
            .as_ref()
            .ok_or_else(|| missing("access_type"))?
        {
            AccessType::Block(_) => Access::Block,
            AccessType::Mount(mount) => {
                let kind = FileSystem::named(&mount.fs_type);
                if kind.is_none() && !mount.fs_type.is_empty() {
                    let message = format!(
                        "the file system {:?} is not supported; use ext4 or xfs",
                        mount.fs_type
                    );
                    return Err(Status::invalid_argument(message));
                }
                Access::Mount {
                    kind,
                    flags: mount.mount_flags.clone(),
                }
            }
        };
        match given
            .access_mode
            .as_ref()
            .map_or(Mode::Unknown, |it| it.mode())
        {
            Mode::Unknown => Err(missing("access_mode")),
            Mode::MultiNodeSingleWriter => Err(Status::invalid_argument(
                "one writer with readers on other workers is not supported",
            )),
            Mode::MultiNodeMultiWriter if access.is_xfs() => Err(Status::invalid_argument(
                "a ReadWriteMany file system is a share, which holds ext4; use a class with that fsType",
            )),
            mode => Ok(Self { access, mode }),
        }
    }

    pub fn needs_share(&self) -> bool {
        self.mode == Mode::MultiNodeMultiWriter && self.access != Access::Block
    }

    pub fn may_be_read_only_share(&self) -> bool {
        self.mode == Mode::MultiNodeReaderOnly
            && self.access != Access::Block
            && !self.access.is_xfs()
    }

    pub fn check_for_share(&self, volume: &str) -> Answer {
        if self.access == Access::Block || self.access.is_xfs() {
            return Err(Status::invalid_argument(format!(
                "volume {volume} is a share; use volumeMode: Filesystem with ext4"
            )));
        }
        Ok(())
    }

    pub fn check_for_block_volume(&self, volume: &str) -> Answer {
        if self.needs_share() {
            return Err(Status::failed_precondition(format!(
                "volume {volume} is not a share, so writers on several workers would corrupt its file system; use \
                 ReadWriteOnce, or copy the files to a new ReadWriteMany claim"
            )));
        }
        Ok(())
    }

    pub fn is_read_only(&self) -> bool {
        matches!(
            self.mode,
            Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly
        )
    }

    /// Whether the access mode or a mount flag forbids writing.
    pub fn mounts_read_only(&self) -> bool {
        let has_flag = |flags: &[String]| {
            flags
                .iter()
                .flat_map(|flag| flag.split(','))
                .any(|flag| flag == "ro")
        };
        self.is_read_only()
            || matches!(&self.access, Access::Mount { flags, .. } if has_flag(flags))
    }

    pub fn is_multi_node(&self) -> bool {
        matches!(
            self.mode,
            Mode::MultiNodeReaderOnly | Mode::MultiNodeMultiWriter
        )
    }

    /// The smallest volume that can be used in this way. `mkfs.xfs` refuses less, and ext4 needs
    /// room for a journal.
    pub fn min_bytes(&self) -> u64 {
        match self.access {
            Access::Block => 1 << 20,
            Access::Mount {
                kind: Some(FileSystem::Xfs),
                ..
            } => 300 << 20,
            Access::Mount { .. } if self.needs_share() => MIN_SHARE_BYTES,
            Access::Mount { .. } => 16 << 20,
        }
    }
}
