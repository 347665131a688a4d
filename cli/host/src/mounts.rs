//! Finds the file systems that this host has mounted from a volume.

use std::path::{Path, PathBuf};

pub use procfs::process::MountInfo;
use procfs::process::Process;
use proto_base::id::VolumeId;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use super::disk::{Disk, KernelSession};
use crate::failure::{Failure, Outcome};
use crate::root::Root;

/// The mounts that this process sees, oldest first.
pub struct Mounts(Vec<MountInfo>);

impl Mounts {
    pub fn read() -> Outcome<Self> {
        Self::read_in(Root::Own)
    }

    /// The mounts that the processes of `root` see.
    pub fn read_in(root: Root) -> Outcome<Self> {
        let process = match root {
            Root::Own => Process::myself(),
            Root::Of(pid) => Process::new(pid),
        };
        let table = process.and_then(|process| process.mountinfo());
        Ok(Self(
            table
                .map_err(|error| Failure::new(format!("cannot read the mount table: {error}")))?
                .0,
        ))
    }

    /// The mounts of a volume's disks, and of the partitions and mapped devices on top of them.
    pub fn of_volume(&self, iqn: &str, volume: VolumeId) -> Vec<&MountInfo> {
        // Another cluster may have a target of the same name.
        let serial = volume.0.simple().to_string();
        let disks = KernelSession::all(iqn)
            .into_iter()
            .filter_map(|session| session.disk());
        let disks = disks.filter(|disk| {
            disk.serial_page()
                .is_none_or(|page| page.ends_with(serial.as_bytes()))
        });
        let devices: Vec<_> = disks
            .chain(super::nvme::namespace(volume.0))
            .flat_map(|disk| disk.stack())
            .collect();
        self.0
            .iter()
            .filter(|mount| devices.iter().any(|device| device.is_source_of(mount)))
            .collect()
    }

    /// The mount at `path`. A directory inside a mount is refused, because it may be an empty mount
    /// point on the root file system.
    pub fn at(&self, path: &Path) -> Outcome<&MountInfo> {
        let real = path
            .canonicalize()
            .map_err(|error| Failure::path(path, "cannot open", error))?;
        self.0
            .iter()
            .rfind(|mount| mount_point(mount) == real)
            .ok_or_else(|| {
                Failure::new(format!("{} is not a mount point", path.display()))
                    .next("`findmnt` lists the mount points")
            })
    }

    /// The mounts at the canonical `path`, oldest first. Unlike [`Self::at`], this never touches
    /// their file systems.
    pub fn stacked_at(&self, path: &Path) -> Vec<&MountInfo> {
        self.0
            .iter()
            .filter(|mount| mount_point(mount) == path)
            .collect()
    }

    /// The mounts of the file system on `disk`, and those that bind its device node.
    pub fn of_disk(&self, disk: &Disk) -> impl Iterator<Item = &MountInfo> {
        self.0.iter().filter(move |mount| disk.provides(mount))
    }

    /// The mounts of the file system on `disk`, including btrfs. It resolves no path outside `/dev`.
    pub fn file_systems_on(&self, disk: &Disk) -> impl Iterator<Item = &MountInfo> {
        self.0.iter().filter(move |mount| {
            let source = mount.mount_source.as_deref().unwrap_or_default();
            source.starts_with("/dev/") && disk.is_source_of(mount)
        })
    }

    /// The paths of [`Self::of_disk`].
    pub fn points_of(&self, disk: &Disk) -> Vec<PathBuf> {
        self.of_disk(disk).map(mount_point).collect()
    }

    /// One path to each file system of `wanted`, newest mount first. A file system in a loop device
    /// thus precedes the one that holds its file.
    pub fn paths(&self, wanted: &[&MountInfo]) -> Outcome<Vec<PathBuf>> {
        let mut systems: Vec<&MountInfo> = Vec::new();
        for mount in self
            .0
            .iter()
            .filter(|mount| wanted.iter().any(|it| it.majmin == mount.majmin))
        {
            if systems.iter().all(|known| known.majmin != mount.majmin) {
                systems.push(mount);
            }
        }
        let path = |system: &&MountInfo| {
            let visible = self
                .0
                .iter()
                .find(|mount| mount.majmin == system.majmin && is_visible(mount));
            let covered = || {
                Failure::new(format!(
                    "another mount covers {}",
                    mount_point(system).display()
                ))
            };
            visible.map(mount_point).ok_or_else(covered)
        };
        systems.iter().rev().map(path).collect()
    }
}

/// Whether the mount point still leads to this mount. Linux reports mount ids since 5.8.
fn is_visible(mount: &MountInfo) -> bool {
    statx(
        CWD,
        mount_point(mount),
        AtFlags::empty(),
        StatxFlags::MNT_ID,
    )
    .is_ok_and(|found| {
        found.stx_mask & StatxFlags::MNT_ID.bits() == 0
            || i32::try_from(found.stx_mnt_id) == Ok(mount.mnt_id)
    })
}

/// The mount table escapes white space and backslashes in octal.
pub fn mount_point(mount: &MountInfo) -> PathBuf {
    let escapes = [
        (r"\040", " "),
        (r"\011", "\t"),
        (r"\012", "\n"),
        (r"\134", r"\"),
    ];
    let escaped = mount.mount_point.to_string_lossy().into_owned();
    escapes
        .iter()
        .fold(escaped, |text, (escape, plain)| text.replace(escape, plain))
        .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_point_is_unescaped() {
        let mount =
            MountInfo::from_line(r"30 1 8:16 / /mnt/my\040disk rw - ext4 /dev/sdb rw").unwrap();
        assert_eq!(mount_point(&mount), Path::new("/mnt/my disk"));
    }

    #[test]
    fn only_a_mount_point_is_accepted_and_each_file_system_is_listed_once() {
        let mounts = Mounts::read().unwrap();
        assert!(
            mounts
                .at(Path::new("/proc/self"))
                .unwrap_err()
                .to_string()
                .contains("not a mount point")
        );
        let proc = mounts.at(Path::new("/proc")).unwrap();
        assert_eq!(mounts.paths(&[proc, proc]).unwrap().len(), 1);
    }
}
