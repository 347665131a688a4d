//! A staging or target path, and what is mounted there.

use std::fmt;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use cli_host::Failure;
use cli_host::disk::Disk;
use cli_host::mounts::{MountInfo, Mounts};
use tonic::Status;

use super::filesystem::run;
use crate::Answer;
use crate::calls::{internal, required};

/// The file in a staging directory to which a raw block volume's device node is bound.
const DEVICE_FILE: &str = "device";
const SCRATCH_SUFFIX: &str = ".read-only";
/// Making a bind mount read-only would clear these flags of its source.
const INHERITED_FLAGS: [&str; 3] = ["nosuid", "nodev", "noexec"];

/// What a mount point must be, which depends on what is mounted there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PointKind {
    /// For a file system.
    Directory,
    /// For a raw block volume's device node.
    DeviceFile,
}

/// A path as the mount table has it.
#[derive(Debug, PartialEq, Eq)]
pub struct MountPoint(PathBuf);

impl MountPoint {
    pub fn parse(field: &str, text: &str) -> Answer<Self> {
        let path = Path::new(required(field, text)?);
        let invalid =
            || Status::invalid_argument(format!("the {field} {text:?} is not an absolute path"));
        if !path.is_absolute() {
            return Err(invalid());
        }
        let parent = path.parent().ok_or_else(invalid)?;
        let name = path.file_name().ok_or_else(invalid)?;
        let Ok(parent) = parent.canonicalize() else {
            return Ok(Self(path.to_owned()));
        };
        // A mounted file system may have failed, or may wait for its server.
        let point = Self(parent.join(name));
        if point.mount()?.is_some() {
            return Ok(point);
        }
        Ok(path.canonicalize().map_or(point, Self))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Where a raw block volume is staged, if this is its staging path.
    pub fn device_file(&self) -> Self {
        Self(self.0.join(DEVICE_FILE))
    }

    /// The visible mount at this path.
    pub fn mount(&self) -> Answer<Option<MountInfo>> {
        Ok(Mounts::read()
            .map_err(internal)?
            .stacked_at(&self.0)
            .pop()
            .cloned())
    }

    /// Why the file system that is mounted here can no longer be used.
    pub fn fault(&self, mount: &MountInfo) -> Option<String> {
        if is_device_node(mount) {
            return None;
        }
        // ext4 stays mounted after an error. XFS fails every access instead.
        let has = |option: &str| mount.super_options.contains_key(option);
        if has("emergency_ro") || has("shutdown") || (has("ro") && !is_read_only(mount)) {
            return Some("its file system has become read-only".into());
        }
        fs::metadata(&self.0)
            .err()
            .map(|error| format!("its file system has failed: {error}"))
    }

    pub async fn mount_disk(&self, disk: &Disk, kind: &str, options: &[&str]) -> Answer {
        self.create(PointKind::Directory)?;
        let options = options.join(",");
        let mounted = self
            .run_mount(&["-t", kind, "-o", &options], &disk.node())
            .await;
        // CSI treats mount flags as secret, and the message reaches logs and events.
        mounted.map_err(|status| {
            Status::internal(
                status
                    .message()
                    .replace(&format!("-o {options}"), "-o OPTIONS"),
            )
        })
    }

    pub async fn bind(&self, source: &Path, kind: PointKind) -> Answer {
        self.create(kind)?;
        self.run_mount(&["--bind"], source).await
    }

    /// Like [`Self::bind`], where `staged` is the mount at `source`.
    ///
    /// `mount` makes a bind mount read-only in a second step, which does not propagate from the
    /// container to the host. A mount that is read-only already keeps that flag in every copy, so
    /// the bind passes through a scratch point.
    pub async fn bind_read_only(
        &self,
        source: &Path,
        kind: PointKind,
        staged: &MountInfo,
    ) -> Answer {
        let inherited = INHERITED_FLAGS
            .into_iter()
            .filter(|flag| staged.mount_options.contains_key(*flag));
        let options: Vec<_> = ["bind", "ro"].into_iter().chain(inherited).collect();
        let scratch = self.scratch();
        scratch.create(kind)?;
        scratch
            .run_mount(&["-o", &options.join(",")], source)
            .await?;
        self.bind(&scratch.0, kind).await?;
        self.clear_scratch().await
    }

    /// Removes what an interrupted [`Self::bind_read_only`] has left.
    pub async fn clear_scratch(&self) -> Answer {
        let scratch = self.scratch();
        scratch.unmount().await?;
        scratch.remove()
    }

    fn scratch(&self) -> Self {
        let mut path = self.0.clone().into_os_string();
        path.push(SCRATCH_SUFFIX);
        Self(path.into())
    }

    async fn run_mount(&self, args: &[&str], source: &Path) -> Answer {
        let source = source.to_string_lossy();
        let target = self.0.to_string_lossy();
        run(
            "mount",
            &[&["--no-mtab"], args, &[&*source, &*target]].concat(),
        )
        .await
        .map_err(internal)
    }

    /// Removes every mount at this path.
    pub async fn unmount(&self) -> Answer {
        let count = Mounts::read().map_err(internal)?.stacked_at(&self.0).len();
        for _ in 0..count {
            // Removing one mount can remove its propagated copy too.
            if self.mount()?.is_some() {
                run(
                    "umount",
                    &[
                        "--no-mtab",
                        "--no-canonicalize",
                        "--internal-only",
                        &self.0.to_string_lossy(),
                    ],
                )
                .await
                .map_err(internal)?;
            }
        }
        Ok(())
    }

    pub fn create(&self, kind: PointKind) -> Answer {
        let created = match kind {
            PointKind::Directory => fs::create_dir_all(&self.0),
            PointKind::DeviceFile => create_file(&self.0),
        };
        created.map_err(|error| internal(Failure::path(&self.0, "cannot create", error)))
    }

    /// Removes the empty directory or file that was a mount point. It never removes data.
    pub fn remove(&self) -> Answer {
        match remove_empty(&self.0) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(internal(Failure::path(&self.0, "cannot remove", error)))
            }
            _ => Ok(()),
        }
    }
}

impl fmt::Display for MountPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0.display())
    }
}

fn create_file(path: &Path) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    fs::File::options()
        .append(true)
        .create(true)
        .open(path)
        .map(drop)
}

fn remove_empty(path: &Path) -> io::Result<()> {
    let file = fs::symlink_metadata(path)?;
    if file.is_dir() {
        fs::remove_dir(path)
    } else if file.len() == 0 {
        fs::remove_file(path)
    } else {
        Err(io::Error::other("the file is not empty"))
    }
}

pub fn is_read_only(mount: &MountInfo) -> bool {
    mount.mount_options.contains_key("ro")
}

/// Whether a volume's mount is a raw block device rather than a file system.
pub fn is_device_node(mount: &MountInfo) -> bool {
    mount.fs_type.ends_with("tmpfs")
}

/// A path other than `own` at which one of the disks is mounted.
pub fn other_use(disks: &[Disk], own: &[&MountPoint]) -> Answer<Option<PathBuf>> {
    let mounts = Mounts::read().map_err(internal)?;
    Ok(disks
        .iter()
        .flat_map(|disk| mounts.points_of(disk))
        .find(|path| own.iter().all(|own| own.0 != *path)))
}
