//! dm-multipath, which joins the paths through a volume's two gateways into one device.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::disk::Disk;
use super::tool::Tool;
use super::{install, udev};
use crate::failure::{Failure, Outcome};

const CONFIG: &str = include_str!("../../../deploy/multipath/md99.conf");
const CONFIG_DIR: &str = "/etc/multipath/conf.d";
const DEFERRED_DIR: &str = "/var/lib/md99/multipath";

/// The programs of multipath-tools.
pub struct Multipath {
    tool: Tool,
    daemon: Tool,
}

impl Multipath {
    /// Fails unless multipath-tools is installed.
    pub fn find() -> Outcome<Self> {
        let (tool, daemon) = Tool::find("multipath").zip(Tool::find("multipathd")).ok_or_else(|| {
            Failure::new("a volume with two gateways needs dm-multipath, which is not installed")
                .next("run `apt-get install multipath-tools`")
        })?;
        Ok(Self { tool, daemon })
    }

    /// Installs md99's udev rules, and its settings unless the file exists. Also checks that the daemon runs.
    pub async fn configure(&self) -> Outcome {
        self.daemon.run(&["show", "daemon"], &[]).await.map_err(|_| {
            Failure::new("a volume with two gateways needs multipathd, which is not running")
                .next("run `systemctl enable --now multipathd`")
        })?;
        udev::install_rules().await?;
        let path = Path::new(CONFIG_DIR).join("md99.conf");
        if path.exists() {
            return Ok(());
        }
        install(&path, CONFIG)?;
        self.daemon.run(&["reconfigure"], &[]).await.map(drop)
    }

    /// Makes `disk` a path of its volume's map, now and at every boot. The map appears shortly afterwards.
    pub async fn add(&self, disk: &Disk) -> Outcome {
        self.tool.run(&["-a", &disk.node().to_string_lossy()], &[]).await?;
        // It fails if the daemon has already added the path, or is adding it.
        self.daemon.run(&["add", "path", disk.name()], &[1]).await.map(drop)
    }

    /// Makes dm-multipath claim each path of a volume as it appears, before anything else can open it.
    pub async fn claim(&self, deferred: &Deferred) -> Outcome {
        let Some(volume) = deferred.volume() else { return Ok(()) };
        for wwid in wwids(volume) {
            self.tool.run(&["-a", &wwid], &[]).await?;
        }
        deferred.remove()
    }

    /// Removes a map that is not in use.
    pub async fn remove(&self, map: &Disk) -> Outcome {
        self.tool.run(&["-f", &map.mapper_name()], &[]).await.map(drop)
    }

    /// Keeps dm-multipath from claiming the volume of `disk` again.
    pub async fn forget(&self, disk: &Disk) -> Outcome {
        self.tool.run(&["-w", &disk.node().to_string_lossy()], &[1]).await.map(drop)
    }
}

/// A note that dm-multipath is to take over a volume at its next login.
///
/// Its WWID cannot be added while the volume is in use as a plain disk. At the disk's next udev event, multipath would
/// declare the disk a path, and systemd would unmount it.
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
        proto::file::read_text(&self.0).ok()?.trim().parse().ok()
    }

    pub fn remove(&self) -> Outcome {
        match std::fs::remove_file(&self.0) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(Failure::path(&self.0, "cannot remove", error)),
            _ => Ok(()),
        }
    }
}

/// The WWIDs that a host may derive from a volume's designators: from the NAA with `scsi_id`, and from the T10 vendor
/// identification with sg3-utils-udev. The disk in use does not tell which, because it may predate that package.
pub(crate) fn wwids(volume: Uuid) -> [String; 2] {
    let (high, low) = volume.as_u64_pair();
    [format!("33{:015x}", (high ^ low) & ((1 << 60) - 1)), format!("1md99_{}", volume.simple())]
}

#[cfg(test)]
mod tests {
    use client::block::DeviceInfo;

    use super::*;

    /// The program in the udev rule, with udev's escapes removed.
    fn naa_by_udev(dm_uuid: &str) -> String {
        let rules = include_str!("../../../deploy/udev/60-md99.rules");
        let script = rules.split_once("/bin/sh -c '").unwrap().1.split_once('\'').unwrap().0;
        let script = script.replace("$$", "$").replace("%%", "%");
        let output = std::process::Command::new("sh").args(["-c", &script, "sh", dm_uuid]).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn the_wwids_and_the_udev_rule_agree_with_the_targets_designators() {
        for id in [0xf123_4567_89ab_4def_8899_aabb_ccdd_eeff, u128::MAX, 1].map(Uuid::from_u128) {
            let info = DeviceInfo { id, name: "tank".into(), bytes: 1 << 30, chunk: 4096, write_cache: true };
            let page = client::scsi::inquiry::vpd(0x83, true, &info, "iqn.x").unwrap();
            let (naa, t10) = (hex::encode(&page[8..16]), String::from_utf8_lossy(&page[20..60]));
            let [by_naa, by_t10] = wwids(id);
            assert_eq!(by_naa, format!("3{naa}"));
            assert_eq!(by_t10, format!("1{}", t10.split_whitespace().collect::<Vec<_>>().join("_")));
            assert_eq!(naa_by_udev(&format!("mpath-{by_t10}")), naa);
            assert_eq!(naa_by_udev(&format!("part12-mpath-{by_t10}")), naa);
        }
    }
}
