//! dm-multipath, which joins the paths through a volume's two gateways into one device.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::disk::Disk;
use super::package::Package;
use super::root::Root;
use super::tool::Tool;
use super::{install, udev};
use crate::failure::{Failure, Outcome};

const CONFIG: &str = include_str!("../../../deploy/multipath/md99.conf");
const MAIN_CONFIG: &str = "/etc/multipath.conf";
const CONFIG_DIR: &str = "/etc/multipath/conf.d";
const WWIDS_DIR: &str = "/etc/multipath";
const DEFERRED_DIR: &str = "/var/lib/md99/multipath";

/// The programs of multipath-tools.
pub struct Multipath {
    tool: Tool,
    daemon: Tool,
    root: Root,
}

impl Multipath {
    /// Fails unless `root` has multipath-tools installed.
    pub fn find_in(root: Root) -> Outcome<Self> {
        let (tool, daemon) = Tool::find_in(root, "multipath")
            .zip(Tool::find_in(root, "multipathd"))
            .ok_or_else(|| {
                Failure::new(
                    "a volume with two gateways needs dm-multipath, which is not installed",
                )
                .next(Package::Multipath.advice(root))
            })?;
        Ok(Self { tool, daemon, root })
    }

    /// Installs md99's udev rules, and its settings unless the file exists. Also checks that the
    /// daemon runs.
    pub async fn configure(&self) -> Outcome {
        // Without this file, Red Hat's multipathd does not start, or ignores every device. Only
        // that family has mpathconf.
        if self.root.path(MAIN_CONFIG).symlink_metadata().is_err()
            && Tool::find_in(self.root, "mpathconf").is_some()
        {
            return Err(Failure::new(format!(
                "the volume needs multipathd, which is off without {MAIN_CONFIG}"
            ))
            .next("run `mpathconf --enable --with_multipathd y`"));
        }
        if !self.is_running().await {
            return Err(
                Failure::new("the volume needs multipathd, which is not running")
                    .next("run `systemctl enable --now multipathd`"),
            );
        }
        udev::install_rules(self.root).await?;
        let path = self.root.path(CONFIG_DIR).join("md99.conf");
        if path.exists() {
            return Ok(());
        }
        if self.root.is_read_only(CONFIG_DIR) {
            return self.check_settings().await;
        }
        install(&path, CONFIG)?;
        self.daemon.run(&["reconfigure"], &[]).await.map(drop)
    }

    /// Fails unless the host's own configuration has a section for md99. Without it, I/O would fail
    /// in a take-over.
    async fn check_settings(&self) -> Outcome {
        let config = self.daemon.run(&["show", "config"], &[]).await?;
        if config
            .lines()
            .any(|line| line.trim_start().starts_with("vendor") && line.contains("md99"))
        {
            return Ok(());
        }
        Err(Failure::new(format!("multipathd has no settings for md99, and {CONFIG_DIR} is read-only"))
            .next("add deploy/multipath/md99.conf to the host's configuration, or use NVMe/TCP, which needs none"))
    }

    pub(crate) async fn is_running(&self) -> bool {
        self.daemon.run(&["show", "daemon"], &[]).await.is_ok()
    }

    /// Makes `disk` a path of its volume's map, now and at every boot. The map appears shortly
    /// afterwards.
    pub async fn add(&self, disk: &Disk) -> Outcome {
        self.remember(disk).await?;
        // It fails if the daemon has already added the path, or is adding it.
        self.daemon
            .run(&["add", "path", disk.name()], &[1])
            .await
            .map(drop)
    }

    /// Makes dm-multipath claim each path of a volume as it appears, before anything else can open
    /// it.
    pub async fn claim(&self, deferred: &Deferred) -> Outcome {
        let Some(volume) = deferred.volume() else {
            return Ok(());
        };
        for wwid in wwids(volume) {
            self.tool.run(&["-a", &wwid], &[]).await?;
        }
        deferred.remove()
    }

    /// Whether the daemon runs, and its settings make `disk` a path without a request.
    pub async fn will_claim(&self, disk: &Disk) -> bool {
        self.is_running().await
            && self
                .tool
                .run(&["-c", &disk.node().to_string_lossy()], &[])
                .await
                .is_ok()
    }

    /// Gives a map the size of its paths, which must all agree.
    pub async fn resize(&self, map: &Disk) -> Outcome {
        self.daemon
            .run(&["resize", "map", &map.mapper_name()], &[])
            .await
            .map(drop)
    }

    /// Makes a map without a working path fail its I/O. Queued I/O would block unmounting and
    /// [`Self::remove`] for ever.
    pub async fn stop_queueing(&self, map: &Disk) -> Outcome {
        self.set_queueing(map, "disablequeueing", "fail_if_no_path")
            .await
    }

    /// Reverts [`Self::stop_queueing`].
    pub(crate) async fn restore_queueing(&self, map: &Disk) -> Outcome {
        self.set_queueing(map, "restorequeueing", "queue_if_no_path")
            .await
    }

    /// Gives the daemon `command`. If the daemon has stopped or does not know the map, the kernel
    /// gets `message` instead.
    async fn set_queueing(&self, map: &Disk, command: &str, message: &str) -> Outcome {
        let name = map.mapper_name();
        if self.daemon.run(&[command, "map", &name], &[]).await.is_ok() {
            return Ok(());
        }
        self.dmsetup(&["message", &name, "0", message]).await
    }

    /// Removes a map now, or when its last user closes it.
    pub async fn remove_when_closed(&self, map: &Disk) -> Outcome {
        self.dmsetup(&["remove", "--deferred", &map.mapper_name()])
            .await
    }

    async fn dmsetup(&self, args: &[&str]) -> Outcome {
        let dmsetup = Tool::find_in(self.root, "dmsetup").ok_or_else(|| {
            Failure::new("dmsetup is not installed").next(Package::Dmsetup.advice(self.root))
        })?;
        dmsetup.run(args, &[]).await.map(drop)
    }

    /// Removes a map that is not in use.
    pub async fn remove(&self, map: &Disk) -> Outcome {
        self.tool
            .run(&["-f", &map.mapper_name()], &[])
            .await
            .map(drop)
    }

    /// Makes dm-multipath claim the volume of `disk` from now on.
    pub(crate) async fn remember(&self, disk: &Disk) -> Outcome {
        // A host that cannot store WWIDs claims paths by its setting `find_multipaths` alone.
        let harmless: &[i32] = if self.root.is_read_only(WWIDS_DIR) {
            &[1]
        } else {
            &[]
        };
        self.tool
            .run(&["-a", &disk.node().to_string_lossy()], harmless)
            .await
            .map(drop)
    }

    /// Keeps dm-multipath from claiming the volume of `disk` again.
    pub async fn forget(&self, disk: &Disk) -> Outcome {
        self.tool
            .run(&["-w", &disk.node().to_string_lossy()], &[1])
            .await
            .map(drop)
    }
}

/// A note that dm-multipath is to take over a volume at its next login.
///
/// Its WWID cannot be added while the volume is in use as a plain disk. At the disk's next udev
/// event, multipath would declare the disk a path, and systemd would unmount it.
pub struct Deferred(PathBuf);

impl Deferred {
    /// The note for a target, which need not exist.
    pub fn for_target(iqn: &str) -> Self {
        Self(Path::new(DEFERRED_DIR).join(format!("{iqn}.volume")))
    }

    pub fn write(&self, volume: Uuid) -> Outcome {
        install(&self.0, &format!("{volume}\n"))
    }

    /// The volume's id, if the note exists.
    pub fn volume(&self) -> Option<Uuid> {
        proto_base::file::read_text(&self.0)
            .ok()?
            .trim()
            .parse()
            .ok()
    }

    pub fn remove(&self) -> Outcome {
        match std::fs::remove_file(&self.0) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(Failure::path(&self.0, "cannot remove", error))
            }
            _ => Ok(()),
        }
    }
}

/// The WWIDs that a host may derive from a volume's designators: from the NAA with `scsi_id`, and
/// from the T10 vendor identification with sg3-utils-udev. The disk in use does not tell which,
/// because it may predate that package.
pub fn wwids(volume: Uuid) -> [String; 2] {
    let (high, low) = volume.as_u64_pair();
    [
        format!("33{:015x}", (high ^ low) & ((1 << 60) - 1)),
        format!("1md99_{}", volume.simple()),
    ]
}
