//! Finds the physical disks under a device or a directory, without I/O to any of them. Every
//! function blocks.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor};
use serde::{Deserialize, Serialize};

use super::latency::{Kind, Load};
use super::smart::plain;

/// A disk under more layers of devices is not found.
const MAX_LAYERS: usize = 16;
/// Parts of the vendors and models of emulated disks. Their provider watches the real disks.
const VIRTUAL_MODELS: [&str; 12] = [
    "QEMU",
    "VMware",
    "VBOX",
    "Msft",
    "MSFT",
    "Google",
    "nvme_card",
    "Amazon",
    "BlockVolume",
    "NUTANIX",
    "LIO-ORG",
    "scsi_debug",
];

pub(super) fn is_virtual_model(model: &str) -> bool {
    VIRTUAL_MODELS.iter().any(|part| model.contains(part))
}

/// A physical disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Disk {
    /// The kernel's name, such as `sdc`.
    pub name: String,
    pub serial: Option<String>,
    pub kind: Kind,
}

impl Disk {
    pub(super) fn device(&self) -> String {
        format!("/dev/{}", self.name)
    }

    pub(super) fn is_virtual(&self) -> bool {
        let dir = Path::new("/sys/class/block").join(&self.name);
        let mut names = ["device/vendor", "device/model"]
            .into_iter()
            .filter_map(|name| attribute(&dir, name));
        self.name.starts_with("vd")
            || self.name.starts_with("xvd")
            || names.any(|name| is_virtual_model(&name))
    }

    /// A restart of the host can give a disk another name.
    pub(super) fn is_same_hardware(&self, other: &Self) -> bool {
        self.serial == other.serial && (self.serial.is_some() || self.name == other.name)
    }

    pub(super) fn load(&self) -> Option<Load> {
        let stat = attribute(&Path::new("/sys/class/block").join(&self.name), "stat")?;
        let fields: Vec<u64> = stat
            .split_whitespace()
            .map_while(|field| field.parse().ok())
            .collect();
        // Four fields for reads are followed by the same four for writes.
        let both = |at: usize| Some(fields.get(at)?.saturating_add(*fields.get(at + 4)?));
        Some(Load {
            requests: both(0)?,
            sectors: both(2)?,
            waited_ms: both(3)?,
        })
    }
}

/// The disks under the block device or the directory at `path`.
pub(super) fn disks_under(path: &Path) -> Vec<Disk> {
    let mut disks = Vec::new();
    if let Some(dir) = device_dir(path).or_else(|| device_dir(&mount_source(path)?)) {
        collect(&dir, MAX_LAYERS, &mut disks);
    }
    disks
}

fn device_dir(path: &Path) -> Option<PathBuf> {
    let stat = path.metadata().ok()?;
    let number = if stat.file_type().is_block_device() {
        stat.rdev()
    } else {
        stat.dev()
    };
    fs::canonicalize(format!(
        "/sys/dev/block/{}:{}",
        major(number),
        minor(number)
    ))
    .ok()
}

/// The device that a directory's file system was mounted from. The files of btrfs do not have its
/// number.
fn mount_source(dir: &Path) -> Option<PathBuf> {
    let dir = dir.canonicalize().ok()?;
    let mounts = proto_base::file::read_text("/proc/self/mounts").ok()?;
    let mounts = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ');
        Some((fields.next()?, fields.next()?))
    });
    let (source, _) = mounts
        .filter(|(_, point)| dir.starts_with(point))
        .max_by_key(|(_, point)| point.len())?;
    source.starts_with("/dev/").then(|| source.into())
}

fn collect(dir: &Path, layers_left: usize, disks: &mut Vec<Disk>) {
    let slaves = fs::read_dir(dir.join("slaves"))
        .into_iter()
        .flatten()
        .flatten();
    let mut below: Vec<PathBuf> = slaves
        .filter_map(|entry| entry.path().canonicalize().ok())
        .collect();
    below.sort();
    if attribute(dir, "dm/uuid").is_some_and(|uuid| uuid.starts_with("mpath-")) {
        // Every path leads to the same disk.
        below.truncate(1);
    }
    if dir.join("partition").exists() {
        below.extend(dir.parent().map(Path::to_owned));
    }
    if below.is_empty() {
        let disk = describe(dir).filter(|disk| !disks.contains(disk));
        disks.extend(disk);
    } else if layers_left > 0 {
        for lower in below.iter() {
            collect(lower, layers_left - 1, disks);
        }
    }
}

/// `None` for a device without hardware, such as a loop device.
fn describe(dir: &Path) -> Option<Disk> {
    if !dir.join("device").exists() {
        return None;
    }
    let name = dir.file_name()?.to_str()?.to_owned();
    let udev = attribute(dir, "dev")
        .and_then(|number| attribute(Path::new("/run/udev/data"), &format!("b{number}")));
    let property = |key: &str| {
        udev.as_ref()?
            .lines()
            .find_map(|line| line.strip_prefix(key))
            .map(str::to_owned)
    };
    let serial = property("E:ID_SERIAL_SHORT=")
        .or_else(|| attribute(dir, "device/serial"))
        .or_else(|| property("E:ID_SERIAL="));
    let kind = match attribute(dir, "queue/rotational").as_deref() {
        Some("1") => Kind::Rotating,
        _ if name.starts_with("nvme") => Kind::Nvme,
        _ => Kind::Flash,
    };
    Some(Disk {
        name,
        serial: serial
            .as_deref()
            .map(plain)
            .filter(|serial| !serial.is_empty()),
        kind,
    })
}

fn attribute(dir: &Path, name: &str) -> Option<String> {
    proto_base::file::read_text(dir.join(name))
        .ok()
        .map(|text| text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn stacked_devices_lead_to_each_physical_disk_once() {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in [
            ("sda/device/serial", " Z1\n"),
            ("sda/queue/rotational", "1\n"),
            ("sda/sda1/partition", "1\n"),
            ("sda/sda2/partition", "2\n"),
            ("nvme0n1/device/model", "fast\n"),
            ("loop0/size", "8\n"),
        ] {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let slaves = root.path().join("dm-0/slaves");
        fs::create_dir_all(&slaves).unwrap();
        for lower in ["sda/sda1", "sda/sda2", "nvme0n1", "loop0"] {
            symlink(
                root.path().join(lower),
                slaves.join(lower.replace('/', "-")),
            )
            .unwrap();
        }
        let mut disks = Vec::new();
        collect(&root.path().join("dm-0"), MAX_LAYERS, &mut disks);
        let nvme = Disk {
            name: "nvme0n1".into(),
            serial: None,
            kind: Kind::Nvme,
        };
        assert_eq!(
            disks,
            [
                nvme,
                Disk {
                    name: "sda".into(),
                    serial: Some("Z1".into()),
                    kind: Kind::Rotating
                }
            ]
        );
    }
}
