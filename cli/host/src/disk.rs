//! The kernel's iSCSI sessions and their SCSI disks, as sysfs, procfs and udev show them.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use procfs::process::{FDPermissions, FDTarget, MountInfo, Process};
use rustix::fs::{Mode, OFlags, major, minor};
use rustix::io::Errno;

use crate::attach::plan::{COMMAND_TIMEOUT, PATH_COMMAND_TIMEOUT};
use crate::failure::{Failure, Outcome};

/// Opening a disk can block while its gateway is unreachable.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const UDEV_SOCKET: &str = "/run/udev/control";

/// A session of the kernel's initiator.
#[derive(Debug)]
pub struct KernelSession {
    /// The number that `iscsiadm -r` takes.
    pub id: u32,
    /// The portal it logs in to.
    pub portal: Option<SocketAddr>,
    /// The other end of its connection.
    peer: Option<SocketAddr>,
    dir: PathBuf,
}

impl KernelSession {
    /// This host's sessions with a target, including those that have lost their connection.
    pub fn all(iqn: &str) -> Vec<Self> {
        Self::all_in(Path::new("/sys/class"), iqn)
    }

    /// The names of the targets with which this host has a session.
    pub fn targets() -> Vec<String> {
        children(Path::new("/sys/class/iscsi_session"))
            .map(|dir| attribute(&dir, "targetname"))
            .collect()
    }

    /// False while the session has no connection.
    pub fn is_logged_in(&self) -> bool {
        attribute(&self.dir, "state") == "LOGGED_IN"
    }

    /// Whether the session's portal has sent it on to another gateway.
    pub fn is_redirected(&self) -> bool {
        self.peer.is_some_and(|peer| Some(peer) != self.portal)
    }

    fn all_in(class: &Path, iqn: &str) -> Vec<Self> {
        let sessions = children(&class.join("iscsi_session"))
            .filter(|dir| attribute(dir, "targetname") == iqn);
        sessions
            .filter_map(|dir| {
                let id = name(&dir).strip_prefix("session")?.parse().ok()?;
                let connection = class.join(format!("iscsi_connection/connection{id}:0"));
                let endpoint = |address: &str, port: &str| {
                    Some(SocketAddr::new(
                        attribute(&connection, address).parse().ok()?,
                        attribute(&connection, port).parse().ok()?,
                    ))
                };
                Some(Self {
                    id,
                    portal: endpoint("persistent_address", "persistent_port"),
                    peer: endpoint("address", "port"),
                    dir,
                })
            })
            .collect()
    }

    /// The session's disk, once the kernel has scanned it. A volume has only LUN 0.
    pub fn disk(&self) -> Option<Disk> {
        let targets =
            children(&self.dir.join("device")).filter(|dir| name(dir).starts_with("target"));
        targets
            .flat_map(|target| children(&target))
            .flat_map(|lun| children(&lun.join("block")))
            .next()
            .map(Disk)
    }

    /// Makes I/O wait instead of fail during an outage.
    pub fn queue_during_outages(&self, disk: &Disk) -> Outcome {
        // A session that was opened by hand does not have the node record's timeout yet.
        if attribute(&self.dir, "recovery_tmo") != "off" {
            set(self.dir.join("recovery_tmo"), "off")?;
        }
        set(
            disk.0.join("device/timeout"),
            &COMMAND_TIMEOUT.as_secs().to_string(),
        )
    }
}

pub(crate) fn set(path: PathBuf, value: &str) -> Outcome {
    fs::write(&path, value).map_err(|error| Failure::path(&path, "cannot write", error))
}

/// A SCSI disk, an NVMe namespace or a multipath map, by its sysfs directory.
#[derive(Clone, Debug)]
pub struct Disk(pub(crate) PathBuf);

impl Disk {
    /// The kernel's name for it, such as `/dev/sdb`. It can change at every login.
    pub fn node(&self) -> PathBuf {
        node(&self.0)
    }

    /// The last part of [`Self::node`].
    pub fn name(&self) -> &str {
        name(&self.0)
    }

    /// The device number, as `MAJOR:MINOR`.
    pub fn number(&self) -> String {
        attribute(&self.0, "dev")
    }

    /// The size that the kernel has last read, or 0 if the device is gone.
    pub fn size_bytes(&self) -> u64 {
        attribute(&self.0, "size")
            .parse()
            .map_or(0, |sectors: u64| sectors * 512)
    }

    /// Whether the kernel has read the size and made the device node.
    pub fn is_ready(&self) -> bool {
        self.size_bytes() > 0 && self.node().exists()
    }

    /// The device whose file system or node is mounted, if it still exists.
    pub fn of_mount(mount: &MountInfo) -> Option<Self> {
        let link = match mount.fs_type.as_str() {
            "devtmpfs" if mount.root != "/" => format!("/sys/block{}", mount.root),
            _ => format!("/sys/dev/block/{}", mount.majmin),
        };
        fs::canonicalize(link).ok().map(Self)
    }

    /// Whether the mount is of this device's file system, or binds its node. A node that was
    /// deleted no longer matches.
    pub fn provides(&self, mount: &MountInfo) -> bool {
        let is_node =
            mount.fs_type.ends_with("tmpfs") && mount.root.strip_prefix('/') == Some(self.name());
        is_node || mount.majmin == self.number()
    }

    /// Whether this is a multipath map that has lost all its paths.
    pub fn is_empty_map(&self) -> bool {
        is_map(&self.0) && children(&self.0.join("slaves")).next().is_none()
    }

    /// A map's name in `/dev/mapper`.
    pub fn mapper_name(&self) -> String {
        attribute(&self.0, "dm/name")
    }

    /// The multipath map that holds this disk as a path.
    pub fn map(&self) -> Option<Self> {
        self.holders().find(|dir| is_map(dir)).map(Self)
    }

    /// Sets the command timeout of a path under dm-multipath.
    pub fn set_path_timeout(&self) -> Outcome {
        set(
            self.0.join("device/timeout"),
            &PATH_COMMAND_TIMEOUT.as_secs().to_string(),
        )
    }

    /// The Unit Serial Number page (VPD 80h) that the kernel read at login.
    pub fn serial_page(&self) -> Option<Vec<u8>> {
        fs::read(self.0.join("device/vpd_pg80")).ok()
    }

    /// Makes udev apply its rules to the device again.
    pub fn announce_change(&self) -> Outcome {
        set(self.0.join("uevent"), "change")
    }

    /// The link that udev derives from the volume's NAA 3 designator. A map may have a second
    /// `wwn-` link.
    pub fn stable_path(&self) -> Option<PathBuf> {
        children(Path::new("/dev/disk/by-id"))
            .filter(|link| name(link).starts_with("wwn-0x3"))
            .find(|link| fs::canonicalize(link).is_ok_and(|target| target == self.node()))
    }

    /// Fails if the disk or one of its partitions is in use. Otherwise the returned exclusive
    /// handle, if any, keeps it from being mounted.
    pub async fn claim(&self) -> Outcome<Option<File>> {
        refuse(&self.uses(&Users::read()?, MapHolder::Counted))?;
        // The kernel also knows of users that the tables omit, such as a mount in a container.
        let partitions: Vec<_> = self
            .holders()
            .filter(|dir| is_mapped_partition(dir))
            .map(Self)
            .collect();
        if partitions.is_empty() {
            return self.open_exclusively().await;
        }
        // The partitions hold a map exclusively, so only they can be tested.
        for partition in partitions {
            partition.open_exclusively().await?;
        }
        Ok(None)
    }

    /// Fails if anything but its multipath map uses this path. The map holds it exclusively, so it
    /// cannot be claimed.
    pub(crate) fn check_path_unused(&self) -> Outcome {
        refuse(&self.uses(&Users::read()?, MapHolder::Ignored))
    }

    async fn open_exclusively(&self) -> Outcome<Option<File>> {
        let node = self.node();
        let flags = OFlags::RDONLY | OFlags::EXCL | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let open =
            tokio::task::spawn_blocking(move || rustix::fs::open(node, flags, Mode::empty()));
        match tokio::time::timeout(OPEN_TIMEOUT, open).await {
            Ok(Ok(Ok(handle))) => Ok(Some(handle.into())),
            Ok(Ok(Err(Errno::BUSY))) => Err(Failure::new(format!(
                "{} is in use",
                self.node().display()
            ))
            .next(
                "look for a mount in a container or another mount namespace, or for a lazy unmount",
            )),
            // An offline or blocked disk must still be disconnectable.
            _ => Ok(None),
        }
    }

    /// The disk, its partitions, and every device on top of them, such as a multipath map, a LUKS
    /// mapping or a logical volume.
    pub fn stack(self) -> Vec<Self> {
        let partitions = children(&self.0).filter(|dir| dir.join("partition").exists());
        let mut stack: Vec<Self> = partitions
            .chain(self.holders())
            .flat_map(|dir| Self(dir).stack())
            .collect();
        stack.push(self);
        stack
    }

    /// Whether the mounted file system is on this device. btrfs reports a device number of its own,
    /// so the source counts too.
    pub fn is_source_of(&self, mount: &MountInfo) -> bool {
        let is_node = |source: &String| {
            self.node() == Path::new(source)
                || fs::canonicalize(source).is_ok_and(|source| source == self.node())
        };
        mount.majmin == attribute(&self.0, "dev")
            || mount.mount_source.as_ref().is_some_and(is_node)
    }

    fn holders(&self) -> impl Iterator<Item = PathBuf> {
        children(&self.0.join("holders"))
    }

    /// One sentence for each use of the disk or of a partition.
    fn uses(&self, users: &Users, maps: MapHolder) -> Vec<String> {
        let partitions = children(&self.0).filter(|dir| dir.join("partition").exists());
        let partitions = partitions.chain(self.holders().filter(|dir| is_mapped_partition(dir)));
        let mut uses = Vec::new();
        for dir in std::iter::once(self.0.clone()).chain(partitions) {
            let node = node(&dir);
            let number = attribute(&dir, "dev");
            let mut add = |what: String| uses.push(format!("{} is {what}", node.display()));
            for mount in users
                .mounts
                .iter()
                .filter(|mount| Self(dir.clone()).is_source_of(mount))
            {
                add(format!("mounted on {}", mount.mount_point.display()));
            }
            if users.swaps.contains(&number) {
                add("in use as swap".into());
            }
            let is_expected = |holder: &Path| {
                is_mapped_partition(holder) || (maps == MapHolder::Ignored && is_map(holder))
            };
            for holder in children(&dir.join("holders")).filter(|dir| !is_expected(dir)) {
                let mapped = attribute(&holder, "dm/name");
                add(format!(
                    "held by {}",
                    if mapped.is_empty() {
                        name(&holder)
                    } else {
                        &mapped
                    }
                ));
            }
            for Writer { pid, .. } in users.writers.iter().filter(|it| it.node == node) {
                add(format!("open for writing in process {pid}"));
            }
        }
        uses
    }
}

fn refuse(uses: &[String]) -> Outcome {
    if uses.is_empty() {
        return Ok(());
    }
    Err(Failure::new(uses.join("; ")).next("unmount or release it, then repeat the command"))
}

fn is_map(dir: &Path) -> bool {
    attribute(dir, "dm/uuid").starts_with("mpath-")
}

/// Whether this is a partition that kpartx made of a multipath map.
fn is_mapped_partition(dir: &Path) -> bool {
    attribute(dir, "dm/uuid")
        .split_once('-')
        .is_some_and(|(kind, of)| kind.starts_with("part") && of.starts_with("mpath-"))
}

/// Whether udev runs on this host, and so creates the links in `/dev/disk`.
pub fn has_udev() -> bool {
    Path::new(UDEV_SOCKET).exists()
}

/// Whether a multipath map that holds a disk counts as a use of it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MapHolder {
    Counted,
    Ignored,
}

/// A process that has a device open for writing.
#[derive(PartialEq)]
struct Writer {
    node: PathBuf,
    pid: i32,
}

/// The users of this host's block devices.
#[derive(Default)]
struct Users {
    mounts: Vec<MountInfo>,
    /// As `MAJOR:MINOR`.
    swaps: Vec<String>,
    /// Readers are left out because udev is one.
    writers: Vec<Writer>,
}

impl Users {
    fn read() -> Outcome<Self> {
        let unreadable =
            |error| Failure::new(format!("cannot tell whether the device is in use: {error}"));
        let mounts = Process::myself()
            .and_then(|process| process.mountinfo())
            .map_err(unreadable)?
            .0;
        let swaps = fs::read_to_string("/proc/swaps").unwrap_or_default();
        let swaps = swaps
            .lines()
            .filter_map(|line| line.split_whitespace().next())
            .filter(|p| p.starts_with("/dev/"));
        let swaps = swaps
            .filter_map(|path| fs::metadata(path).ok())
            .filter(|file| file.file_type().is_block_device());
        let swaps = swaps
            .map(|device| format!("{}:{}", major(device.rdev()), minor(device.rdev())))
            .collect();
        let mut writers = Vec::new();
        for process in procfs::process::all_processes()
            .map_err(unreadable)?
            .flatten()
        {
            let open = process.fd().into_iter().flatten().flatten();
            for file in open.filter(|file| file.mode().contains(FDPermissions::WRITE)) {
                if let FDTarget::Path(path) = file.target
                    && path.starts_with("/dev")
                    // Some versions keep every path open for writing.
                    && !process.stat().is_ok_and(|stat| stat.comm == "multipathd")
                {
                    writers.push(Writer {
                        node: path,
                        pid: process.pid,
                    });
                }
            }
        }
        writers.dedup();
        Ok(Self {
            mounts,
            swaps,
            writers,
        })
    }
}

/// Empty if the directory does not exist: sysfs entries come and go at any time.
pub(crate) fn children(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

/// Empty if the attribute does not exist.
pub(crate) fn attribute(dir: &Path, name: &str) -> String {
    fs::read_to_string(dir.join(name))
        .unwrap_or_default()
        .trim()
        .to_owned()
}

pub(crate) fn name(path: &Path) -> &str {
    path.file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default()
}

fn node(sysfs_dir: &Path) -> PathBuf {
    Path::new("/dev").join(name(sysfs_dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DISK: &str = "iscsi_session/session7/device/target2:0:0/2:0:0:0/block/sdb";

    /// A `/sys/class` with two sessions, of which the first has a disk with two partitions.
    fn sysfs(more: &[(&str, &str)]) -> tempfile::TempDir {
        let class = tempfile::tempdir().unwrap();
        let sessions = [
            ("iscsi_session/session7/targetname", "iqn.x:tank"),
            ("iscsi_session/session8/targetname", "iqn.x:tank2"),
            (
                "iscsi_connection/connection7:0/persistent_address",
                "fd00::8",
            ),
            ("iscsi_connection/connection7:0/persistent_port", "3260"),
        ];
        let disk = [
            ("dev", "8:16"),
            ("sdb1/dev", "8:17"),
            ("sdb1/partition", "1"),
            ("sdb2/dev", "8:18"),
            ("sdb2/partition", "2"),
        ];
        let disk = disk
            .iter()
            .chain(more)
            .map(|(path, value)| (Path::new(DISK).join(path), *value));
        for (path, value) in disk.chain(sessions.map(|(path, value)| (path.into(), value))) {
            let path = class.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{value}\n")).unwrap();
        }
        class
    }

    fn mount(number: &str, source: &str) -> MountInfo {
        MountInfo::from_line(&format!("30 1 {number} / /mnt rw - ext4 {source} rw")).unwrap()
    }

    #[test]
    fn a_session_is_found_with_its_portal_and_disk() {
        let class = sysfs(&[]);
        let [session] = &KernelSession::all_in(class.path(), "iqn.x:tank")[..] else {
            panic!("expected one session")
        };
        assert_eq!(
            (session.id, session.portal),
            (7, "[fd00::8]:3260".parse().ok())
        );
        assert_eq!(session.disk().unwrap().node(), Path::new("/dev/sdb"));
        assert!(
            KernelSession::all_in(class.path(), "iqn.x:tank2")[0]
                .disk()
                .is_none()
        );
    }

    #[test]
    fn session_is_redirected_if_its_peer_is_not_its_portal() {
        let class = sysfs(&[]);
        let connection = class.path().join("iscsi_connection/connection7:0");
        fs::write(connection.join("port"), "3260\n").unwrap();
        let is_redirected = |peer: &str| {
            fs::write(connection.join("address"), peer).unwrap();
            KernelSession::all_in(class.path(), "iqn.x:tank")[0].is_redirected()
        };
        let peers = ["fd00:0000:0000:0000:0000:0000:0000:0008", "fd00::9", ""];
        assert_eq!(peers.map(is_redirected), [false, true, false]);
    }

    #[test]
    fn stack_includes_partitions_and_the_devices_on_a_multipath_map() {
        let class = sysfs(&[
            ("holders/dm-0/dev", "253:0"),
            ("holders/dm-0/holders/dm-1/dev", "253:1"),
        ]);
        let stack = Disk(class.path().join(DISK)).stack();
        let holds = |number| {
            stack
                .iter()
                .any(|device| device.is_source_of(&mount(number, "none")))
        };
        assert_eq!(
            ["8:16", "8:18", "253:0", "253:1", "8:1"].map(holds),
            [true, true, true, true, false]
        );
    }

    #[test]
    fn every_use_of_the_disk_or_a_partition_is_named() {
        let mounted = |number, source| Users {
            mounts: vec![mount(number, source)],
            ..Users::default()
        };
        let check = |files: &[(&str, &str)], users: Users, expected: &[&str]| {
            let class = sysfs(files);
            assert_eq!(
                Disk(class.path().join(DISK)).uses(&users, MapHolder::Counted),
                expected
            );
        };
        check(&[], mounted("8:1", "/dev/sda1"), &[]);
        check(
            &[],
            mounted("8:17", "/dev/root"),
            &["/dev/sdb1 is mounted on /mnt"],
        );
        check(
            &[],
            mounted("0:40", "/dev/sdb"),
            &["/dev/sdb is mounted on /mnt"],
        );
        check(
            &[],
            Users {
                swaps: vec!["8:18".into()],
                ..Users::default()
            },
            &["/dev/sdb2 is in use as swap"],
        );
        check(
            &[("sdb1/holders/dm-0/dm/name", "vg-lv")],
            Users::default(),
            &["/dev/sdb1 is held by vg-lv"],
        );
        check(
            &[("holders/md0/dev", "9:0")],
            Users::default(),
            &["/dev/sdb is held by md0"],
        );
        let partition = [
            ("holders/dm-1/dm/uuid", "part1-mpath-36"),
            ("holders/dm-1/dev", "253:1"),
        ];
        check(&partition, Users::default(), &[]);
        check(
            &partition,
            mounted("253:1", "/dev/mapper/36-part1"),
            &["/dev/dm-1 is mounted on /mnt"],
        );
        let writer = Users {
            writers: vec![Writer {
                node: "/dev/sdb".into(),
                pid: 42,
            }],
            ..Users::default()
        };
        check(&[], writer, &["/dev/sdb is open for writing in process 42"]);
    }

    #[test]
    fn path_is_in_use_if_anything_but_its_map_holds_it() {
        let map = [
            ("holders/dm-0/dm/uuid", "mpath-36"),
            ("holders/dm-0/dm/name", "tank"),
        ];
        let uses = |more: &[(&str, &str)], users: Users, maps| {
            let class = sysfs(&[&map[..], more].concat());
            Disk(class.path().join(DISK)).uses(&users, maps)
        };
        assert_eq!(uses(&[], Users::default(), MapHolder::Ignored), [""; 0]);
        assert_eq!(
            uses(&[], Users::default(), MapHolder::Counted),
            ["/dev/sdb is held by tank"]
        );
        assert_eq!(
            uses(
                &[("holders/dm-1/dm/name", "vg-lv")],
                Users::default(),
                MapHolder::Ignored
            ),
            ["/dev/sdb is held by vg-lv"]
        );
        assert_eq!(
            uses(
                &[("sdb1/holders/md0/dev", "9:0")],
                Users::default(),
                MapHolder::Ignored
            ),
            ["/dev/sdb1 is held by md0"]
        );
        let writer = Users {
            writers: vec![Writer {
                node: "/dev/sdb".into(),
                pid: 42,
            }],
            ..Users::default()
        };
        assert_eq!(
            uses(&[], writer, MapHolder::Ignored),
            ["/dev/sdb is open for writing in process 42"]
        );
    }
}
