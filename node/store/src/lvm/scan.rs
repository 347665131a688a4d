//! The block devices that LVM may read.
//!
//! By default LVM reads every device of the host. A read from an md99 volume can wait for a replica
//! that waits for LVM, so each command gets a list of the devices that it may read. This module
//! makes those lists from sysfs and udev's database, without I/O to any device.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor};

/// The T10 vendor identification of md99's volumes.
const VENDOR: &str = "md99";
/// A device with more layers below it is left out.
const MAX_LAYERS: usize = 16;

/// Device numbers, as `MAJOR:MINOR`.
pub(super) type Numbers = BTreeSet<String>;

/// Which devices a command reads. No scope includes a device that depends on an md99 volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// The physical volumes of the volume group.
    Own,
    /// Also every device that may be a physical volume, according to udev.
    Labelled,
    /// Every device. udev's database can be out of date.
    All,
}

/// A block device that depends on no md99 volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Device {
    number: String,
    /// Its names under `/dev`.
    nodes: Vec<String>,
    is_logical_volume: bool,
    /// udev has found an LVM label on it, or has not examined it.
    may_be_labelled: bool,
}

/// Lists the devices of the host whose `/sys` and `/run` are under `root`. It blocks.
pub(super) fn devices(root: &Path) -> io::Result<Vec<Device>> {
    let dirs = fs::read_dir(root.join("sys/class/block"))?
        .flatten()
        .map(|entry| entry.path());
    let safe = dirs.filter(|dir| !may_wait_for_a_volume(root, dir, MAX_LAYERS));
    let mut devices: Vec<Device> = safe.filter_map(|dir| describe(root, &dir)).collect();
    devices.sort_by(|a, b| a.number.cmp(&b.number));
    Ok(devices)
}

/// Whether the block device with this number may become a physical volume: it is no logical volume,
/// and depends on no md99 volume. It blocks.
pub(super) fn may_join_a_group(number: &str) -> io::Result<bool> {
    Ok(devices(Path::new("/"))?
        .iter()
        .any(|device| device.number == number && !device.is_logical_volume))
}

fn describe(root: &Path, dir: &Path) -> Option<Device> {
    let number = attribute(dir, "dev")?;
    // sysfs writes the slash of a name such as cciss/c0d0 as `!`.
    let kernel_name = dir.file_name()?.to_str()?.replace('!', "/");
    let mapper_name = attribute(dir, "dm/name").map(|name| format!("mapper/{name}"));
    let properties = proto_base::file::read_text(root.join(format!("run/udev/data/b{number}")));
    Some(Device {
        nodes: mapper_name.into_iter().chain([kernel_name]).collect(),
        is_logical_volume: attribute(dir, "dm/uuid").is_some_and(|uuid| uuid.starts_with("LVM-")),
        may_be_labelled: properties
            .ok()
            .is_none_or(|text| text.lines().any(|it| it == "E:ID_FS_TYPE=LVM2_member")),
        number,
    })
}

/// Whether the device is an md99 volume, or lies on one: as a partition, a device-mapper or md
/// device, or a loop device.
fn may_wait_for_a_volume(root: &Path, dir: &Path, layers_left: usize) -> bool {
    if layers_left == 0 || attribute(dir, "device/vendor").is_some_and(|vendor| vendor == VENDOR) {
        return true;
    }
    let slaves = fs::read_dir(dir.join("slaves"))
        .into_iter()
        .flatten()
        .flatten();
    let mut below: Vec<PathBuf> = slaves.map(|entry| entry.path()).collect();
    // A multipath map that has lost all its paths no longer shows its vendor, and may queue reads.
    if below.is_empty() && attribute(dir, "dm/uuid").is_some_and(|uuid| uuid.starts_with("mpath-"))
    {
        return true;
    }
    if dir.join("partition").exists() {
        below.push(dir.join(".."));
    }
    if let Some(backing) =
        attribute(dir, "loop/backing_file").and_then(|file| number_of(Path::new(&file)))
    {
        below.push(root.join("sys/dev/block").join(backing));
    }
    below
        .iter()
        .any(|lower| may_wait_for_a_volume(root, lower, layers_left - 1))
}

/// The number of the block device at `path`, or of the one that holds the file at `path`.
pub(super) fn number_of(path: &Path) -> Option<String> {
    let stat = path.metadata().ok()?;
    let number = if stat.file_type().is_block_device() {
        stat.rdev()
    } else {
        stat.dev()
    };
    Some(format!("{}:{}", major(number), minor(number)))
}

/// `None` if the attribute does not exist: devices come and go at any time.
pub(super) fn attribute(dir: &Path, name: &str) -> Option<String> {
    proto_base::file::read_text(dir.join(name))
        .ok()
        .map(|text| text.trim().to_owned())
}

/// An LVM filter that accepts exactly the devices in `scope`. `own` are the volume group's. Logical
/// volumes, of which there may be thousands, are listed only if the host has LVM scan them.
pub(super) fn filter(
    devices: &[Device],
    scope: Scope,
    own: &Numbers,
    scans_logical_volumes: bool,
) -> String {
    let is_in_scope = |device: &&Device| match scope {
        _ if own.contains(&device.number) => true,
        _ if device.is_logical_volume && !scans_logical_volumes => false,
        Scope::Own => false,
        Scope::Labelled => device.may_be_labelled,
        Scope::All => true,
    };
    // A mapper name with other characters would need quoting. The kernel's name selects that device
    // too.
    let is_plain = |node: &&String| {
        node.chars()
            .all(|c| c.is_ascii_alphanumeric() || "/_-.:".contains(c))
    };
    let nodes = devices
        .iter()
        .filter(is_in_scope)
        .flat_map(|device| &device.nodes)
        .filter(is_plain);
    let accepted: Vec<String> = nodes
        .map(|node| format!("\"a|^/dev/{}$|\",", node.replace('.', "[.]")))
        .collect();
    format!("[{}\"r|.*|\"]", accepted.concat())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// A host with local disks, and with a volume (`sdb`) under every kind of stacked device.
    fn host() -> Vec<Device> {
        let root = tempfile::tempdir().unwrap();
        let write = |path: String, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        };
        let link = |path: String, device: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            symlink(root.path().join("sys/devices").join(device), path).unwrap();
        };
        let image = root.path().join("image");
        fs::write(&image, "").unwrap();
        link(
            format!("sys/dev/block/{}", number_of(&image).unwrap()),
            "dm-1",
        );
        for (device, number, slave, attributes) in [
            ("sda", "8:0", "", vec![("device/vendor", "ATA     ")]),
            ("sda/sda1", "8:1", "", vec![("partition", "1")]),
            ("sdb", "8:16", "", vec![("device/vendor", "md99    ")]),
            ("sdb/sdb1", "8:17", "", vec![("partition", "1")]),
            ("sdc", "8:32", "", vec![]),
            (
                "dm-0",
                "253:0",
                "sdb",
                vec![("dm/uuid", "mpath-1md99"), ("dm/name", "mpatha")],
            ),
            (
                "dm-1",
                "253:1",
                "dm-0",
                vec![("dm/uuid", "CRYPT-LUKS2-1"), ("dm/name", "secret")],
            ),
            (
                "dm-2",
                "253:2",
                "",
                vec![("dm/uuid", "mpath-2md99"), ("dm/name", "pathless")],
            ),
            (
                "dm-3",
                "253:3",
                "sdc",
                vec![("dm/uuid", "CRYPT-LUKS2-2"), ("dm/name", "pool.crypt")],
            ),
            (
                "dm-4",
                "253:4",
                "sda/sda1",
                vec![("dm/uuid", "LVM-1"), ("dm/name", "odd\"name")],
            ),
            ("md0", "9:0", "sdb/sdb1", vec![]),
            (
                "loop0",
                "7:0",
                "",
                vec![("loop/backing_file", image.to_str().unwrap())],
            ),
        ] {
            write(format!("sys/devices/{device}/dev"), number);
            for (name, text) in attributes {
                write(format!("sys/devices/{device}/{name}"), text);
            }
            link(
                format!("sys/class/block/{}", device.rsplit('/').next().unwrap()),
                device,
            );
            if !slave.is_empty() {
                link(format!("sys/devices/{device}/slaves/lower"), slave);
            }
        }
        write("run/udev/data/b8:0".into(), "E:ID_PART_TABLE_TYPE=gpt");
        write("run/udev/data/b8:1".into(), "E:ID_FS_TYPE=LVM2_member");
        write("run/udev/data/b8:32".into(), "E:ID_FS_TYPE=crypto_LUKS");
        devices(root.path()).unwrap()
    }

    fn accepted(scope: Scope, own: &[&str], scans_logical_volumes: bool) -> String {
        let own = own.iter().map(ToString::to_string).collect();
        let filter = filter(&host(), scope, &own, scans_logical_volumes);
        let names = filter
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix("\"r|.*|\"]"))
            .unwrap();
        names
            .replace("\"a|^/dev/", "")
            .replace("$|\",", " ")
            .trim_end()
            .to_owned()
    }

    #[test]
    fn no_scope_includes_a_device_on_a_volume() {
        assert_eq!(
            accepted(Scope::All, &[], true),
            "mapper/pool[.]crypt dm-3 dm-4 sda sda1 sdc"
        );
        // A volume has taken the number of a disk that was pulled.
        assert_eq!(accepted(Scope::Own, &["8:16"], false), "");
    }

    #[test]
    fn narrower_scopes_leave_other_disks_alone() {
        assert_eq!(accepted(Scope::Own, &["8:1"], false), "sda1");
        assert_eq!(
            accepted(Scope::Labelled, &["8:32"], false),
            "mapper/pool[.]crypt dm-3 sda1 sdc"
        );
    }
}
