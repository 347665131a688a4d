//! Detects the class of a pool's disks from sysfs. A disk whose kind is in doubt gets no class.

use std::fs;
use std::path::{Path, PathBuf};

use proto_base::id::NodeId;
use proto_base::pool::LVM_KIND;
use proto_cluster::cluster::{ClusterView, PoolClass};

use super::agent::PoolUsage;

/// Most layers of partitions, device-mapper and md that are followed. A deeper stack gets no class.
const MAX_LAYERS: usize = 16;
/// Parts of the vendors and models, in upper case, of virtual disks and of RAID controllers'
/// logical disks.
const VIRTUAL_MODELS: [&str; 14] = [
    "QEMU",
    "VMWARE",
    "VIRTUAL",
    "VBOX",
    "MSFT",
    "XEN",
    "GOOGLE",
    "NVME_CARD-PD",
    "ELASTIC BLOCK STORE",
    "LIO-ORG",
    "SCSI_DEBUG",
    "LOGICAL",
    "PERC",
    "RAID",
];
/// Prefixes of the sysfs directories above a disk that is attached through virtio, iSCSI or Fibre
/// Channel.
const INDIRECT_BUSES: [&str; 3] = ["virtio", "session", "rport-"];
/// The lowest rotation rate in the Block Device Characteristics VPD page that is a speed in rpm
/// (SBC-4).
const MIN_RPM: u16 = 0x401;

/// The path of a pool whose device is to be examined.
enum Place {
    Lvm(String),
    Directory(String),
}

/// Sets the detected class of each pool. A pool that cannot be examined keeps the class that it
/// last reported.
pub(super) async fn classify(pools: &mut [PoolUsage], view: &ClusterView, node: NodeId) {
    // The file system of a closed directory pool may hang.
    let place = |pool: &PoolUsage| {
        if pool.kind == LVM_KIND {
            Some(Place::Lvm(pool.path.clone()))
        } else if pool.capacity > 0 && !pool.detail.closed {
            Some(Place::Directory(pool.path.clone()))
        } else {
            None
        }
    };
    let places: Vec<Option<Place>> = pools.iter().map(place).collect();
    let detect = move || {
        let sys = Path::new("/sys");
        let class = |place: Place| {
            let device = match place {
                Place::Lvm(path) => lvm_device(sys, &path),
                Place::Directory(path) => directory_device(sys, &path),
            };
            device.map(|device| class_of(&device, MAX_LAYERS))
        };
        places
            .into_iter()
            .map(|place| place.and_then(class))
            .collect::<Vec<_>>()
    };
    let found = tokio::task::spawn_blocking(detect)
        .await
        .unwrap_or_default();
    for (pool, class) in pools.iter_mut().zip(found) {
        let known = view
            .pools
            .iter()
            .find(|it| it.node == node && it.name == pool.name && it.kind == pool.kind);
        let is_unusable =
            pool.capacity == 0 || pool.detail.closed || pool.path.ends_with(":missing");
        let last = if is_unusable {
            known.map(|known| known.detected_class())
        } else {
            None
        };
        pool.detail.class = class.or(last).unwrap_or_default();
    }
}

fn attribute(dir: &Path, name: &str) -> Option<String> {
    fs::read_to_string(dir.join(name))
        .ok()
        .map(|text| text.trim().to_owned())
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .collect()
}

/// The sysfs directory of a device node.
fn named_device(sys: &Path, node: &str) -> Option<PathBuf> {
    let node = fs::canonicalize(Some(node).filter(|node| node.starts_with("/dev/"))?).ok()?;
    Some(sys.join("class/block").join(node.file_name()?))
}

/// The device of `VG:DISK`, or the data volume of `VG/THINPOOL`.
fn lvm_device(sys: &Path, path: &str) -> Option<PathBuf> {
    if let Some((_, disk)) = path.split_once(':') {
        return named_device(sys, disk);
    }
    let (group, pool) = path.split_once('/')?;
    let name = format!(
        "{}-{}_tdata",
        group.replace('-', "--"),
        pool.replace('-', "--")
    );
    entries(&sys.join("class/block"))
        .into_iter()
        .find(|device| attribute(device, "dm/name").as_ref() == Some(&name))
}

fn directory_device(sys: &Path, path: &str) -> Option<PathBuf> {
    let mounts = fs::read("/proc/self/mountinfo").ok()?;
    let mounts = String::from_utf8_lossy(&mounts);
    let (number, source) = mount_of(&mounts, &fs::canonicalize(path).ok()?)?;
    // btrfs has an anonymous device number.
    Some(sys.join("dev/block").join(number))
        .filter(|device| device.exists())
        .or_else(|| named_device(sys, source))
}

/// The device number and the source of the mount that holds `dir`. A later mount hides an earlier
/// one.
fn mount_of<'a>(mountinfo: &'a str, dir: &Path) -> Option<(&'a str, &'a str)> {
    let holders = mountinfo.lines().filter_map(|line| {
        let (mount, file_system) = line.split_once(" - ")?;
        let fields: Vec<&str> = mount.split(' ').collect();
        let point = fields.get(4)?.replace("\\040", " ");
        let source = file_system.split(' ').nth(1)?;
        dir.starts_with(&point)
            .then_some((point.len(), fields[2], source))
    });
    holders
        .max_by_key(|(length, ..)| *length)
        .map(|(_, number, source)| (number, source))
}

/// The class of the slowest disk under a block device.
fn class_of(device: &Path, layers_left: usize) -> PoolClass {
    let (Ok(device), Some(layers_left)) = (fs::canonicalize(device), layers_left.checked_sub(1))
    else {
        return PoolClass::Auto;
    };
    let lower = if device.join("partition").exists() {
        vec![device.join("..")]
    } else {
        entries(&device.join("slaves"))
    };
    lower
        .iter()
        .map(|lower| class_of(lower, layers_left))
        .max()
        .unwrap_or_else(|| class_of_disk(&device))
}

fn class_of_disk(disk: &Path) -> PoolClass {
    let name = disk.file_name().unwrap_or_default().to_string_lossy();
    let device = disk.join("device");
    let model = ["vendor", "model"]
        .map(|part| attribute(&device, part).unwrap_or_default())
        .join(" ")
        .to_uppercase();
    let is_below = |bus: &str| {
        disk.iter()
            .any(|part| part.to_string_lossy().starts_with(bus))
    };
    if VIRTUAL_MODELS.into_iter().any(|part| model.contains(part))
        || INDIRECT_BUSES.into_iter().any(is_below)
    {
        return PoolClass::Auto;
    }
    if name.starts_with("nvme") {
        // With native multipath, `device` is the subsystem, which holds the controllers.
        let of_controllers = || {
            entries(&device)
                .iter()
                .find_map(|controller| attribute(controller, "transport"))
        };
        let transport = attribute(&device, "transport").or_else(of_controllers);
        return if transport.as_deref() == Some("pcie") {
            PoolClass::Nvme
        } else {
            PoolClass::Auto
        };
    }
    // The kernel calls a disk rotational unless the disk denies it, so the reported speed counts
    // where there is one.
    let page = fs::read(device.join("vpd_pgb1")).ok();
    let rpm = page.and_then(|page| Some(u16::from_be_bytes([*page.get(4)?, *page.get(5)?])));
    let spins = rpm.map_or_else(|| !is_below("usb"), |rpm| rpm >= MIN_RPM);
    let is_scsi = name.starts_with("sd");
    match attribute(disk, "queue/rotational").as_deref() {
        Some("0") if is_scsi => PoolClass::Ssd,
        Some("1") if is_scsi && spins => PoolClass::Hdd,
        _ => PoolClass::Auto,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use PoolClass::*;

    use super::*;

    fn device(sys: &Path, path: &str, attributes: &[(&str, &str)]) -> PathBuf {
        let dir = sys.join(path);
        fs::create_dir_all(dir.join("slaves")).unwrap();
        for (name, value) in attributes {
            fs::create_dir_all(dir.join(name).parent().unwrap()).unwrap();
            fs::write(dir.join(name), format!("{value}\n")).unwrap();
        }
        dir
    }

    const SPINS: (&str, &str) = ("queue/rotational", "1");
    const SOLID: (&str, &str) = ("queue/rotational", "0");

    #[test]
    fn only_a_local_physical_disk_gets_a_class() {
        let sys = tempfile::tempdir().unwrap();
        for (path, attributes, expected) in [
            (
                "ata1/sda",
                vec![SPINS, ("device/model", "ST4000NM0035")],
                Hdd,
            ),
            ("ata2/sdb", vec![SOLID], Ssd),
            (
                "ata3/sdc",
                vec![
                    SPINS,
                    ("device/vendor", "ATA"),
                    ("device/model", "QEMU HARDDISK"),
                ],
                Auto,
            ),
            (
                "host0/sdd",
                vec![SPINS, ("device/vpd_pgb1", "\0\0\0\0\0\0")],
                Auto,
            ),
            (
                "host1/sde",
                vec![SPINS, ("device/vpd_pgb1", "\0\0\0\0\x1c\x20")],
                Hdd,
            ),
            ("host2/session1/sdf", vec![SPINS], Auto),
            ("usb1/sdg", vec![SPINS], Auto),
            ("virtio1/vda", vec![SPINS], Auto),
            ("block/loop0", vec![SOLID], Auto),
            (
                "pci/nvme0n1",
                vec![SOLID, ("device/transport", "pcie")],
                Nvme,
            ),
            (
                "subsystem/nvme1n1",
                vec![SOLID, ("device/nvme1/transport", "pcie")],
                Nvme,
            ),
            (
                "subsystem/nvme2n1",
                vec![SOLID, ("device/nvme2/transport", "tcp")],
                Auto,
            ),
        ] {
            assert_eq!(
                class_of(&device(sys.path(), path, &attributes), MAX_LAYERS),
                expected,
                "{path}"
            );
        }
    }

    #[test]
    fn a_thin_pool_on_md_on_partitions_has_the_class_of_its_slowest_disk() {
        let sys = tempfile::tempdir().unwrap();
        let sys = sys.path();
        let thin = device(
            sys,
            "class/block/dm-1",
            &[("dm/name", "my--vg-pool_tdata"), SPINS],
        );
        let array = device(sys, "class/block/md0", &[SPINS]);
        symlink(&array, thin.join("slaves/md0")).unwrap();
        for (disk, rotational, expected) in [("sda", SOLID, Ssd), ("sdb", SPINS, Hdd)] {
            device(sys, disk, &[rotational]);
            let partition = device(sys, &format!("{disk}/{disk}1"), &[("partition", "1")]);
            symlink(partition, array.join("slaves").join(disk)).unwrap();
            assert_eq!(
                class_of(&lvm_device(sys, "my-vg/pool").unwrap(), MAX_LAYERS),
                expected
            );
        }
        assert_eq!(lvm_device(sys, "my-vg:missing"), None);
    }

    #[test]
    fn a_directory_belongs_to_its_innermost_mount() {
        let mounts = "1 0 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n2 1 0:40 / /srv/my\\040pool rw - btrfs /dev/sdb rw";
        assert_eq!(
            mount_of(mounts, Path::new("/srv/my pool/a")),
            Some(("0:40", "/dev/sdb"))
        );
        assert_eq!(
            mount_of(mounts, Path::new("/srv/my pools")),
            Some(("8:1", "/dev/sda1"))
        );
    }
}
