//! The commands that replace a disk. They read every device, because udev may not have seen the new
//! disk's label yet.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::{Lvm, LvmError, failed};
use crate::lvm::replacement::{ThinShape, mapper_name};
use crate::lvm::report::Report;
use crate::lvm::scan::{self, Scope};

/// The limit for copying one disk.
const COPY_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);
/// The share of the group that its thin pools get together if their sizes are unknown. The rest
/// lets their metadata grow.
const THIN_PERCENT: usize = 95;
/// A thin volume lies on its pool's device, which lies on the pool's data and metadata.
const MAPPER_LAYERS: usize = 4;
/// If this file exists, the host's own LVM commands see only the disks that it lists.
const DEVICES_FILE: &str = "/etc/lvm/devices/system.devices";

#[doc(hidden)]
impl Lvm {
    /// Like [`Self::report`], with the hidden logical volumes, whose names are in brackets.
    pub async fn report_all(&self) -> Result<Report, LvmError> {
        self.report_on(Scope::All, &["--all"]).await
    }

    /// The device of the physical volume with this UUID, in any volume group or in none.
    pub async fn find_disk(&self, uuid: &str) -> Result<Option<String>, LvmError> {
        let selection = format!("pv_uuid=\"{uuid}\"");
        let found = self
            .run_on_all(
                "pvs",
                &["--noheadings", "-o", "pv_name", "--select", &selection],
            )
            .await?;
        Ok(found
            .split_whitespace()
            .find(|name| name.starts_with('/'))
            .map(str::to_owned))
    }

    /// Makes `device` a physical volume. Without `--yes`, LVM refuses to erase a signature.
    pub async fn label(&self, device: &str, uuid: &str) -> Result<(), LvmError> {
        self.run_on_all("pvcreate", &["--uuid", uuid, "--norestorefile", device])
            .await
            .map(drop)
    }

    /// Lists a new disk in the host's devices file, without which the host's LVM would report it as
    /// missing. md99 ignores that file, so a failure does not stop a replacement. A new file would
    /// hide every other disk, so none is created.
    async fn add_to_devices_file(&self, device: &str) {
        if Path::new(DEVICES_FILE).exists()
            && let Err(error) = self.execute("lvmdevices", ["--adddev", device]).await
        {
            tracing::warn!(%error, "cannot add {device} to LVM's devices file; run `lvmdevices --adddev {device}`");
        }
    }

    pub async fn extend_group(&self, device: &str) -> Result<(), LvmError> {
        self.add_to_devices_file(device).await;
        self.run_on_all("vgextend", &[self.target.group(), device])
            .await
            .map(drop)
    }

    /// Creates a group again after it has disappeared with its only disk. The old group's devices
    /// would block its name.
    pub async fn recreate_group(
        &self,
        device: &str,
        thin_pools: &[String],
    ) -> Result<(), LvmError> {
        let dmsetup = Self {
            program: "dmsetup".into(),
            ..Self::new(self.target.clone())
        };
        for _ in 0..MAPPER_LAYERS {
            let names = topmost_mappings(self.target.group());
            // If only LVM's metadata is lost, such a device is the last way to its data.
            if let Some(name) = names
                .iter()
                .find(|name| !is_own_mapping(name, self.target.group(), thin_pools))
            {
                let why = format!(
                    "/dev/mapper/{name} is not md99's: save its data, and run `dmsetup remove {name}`"
                );
                return Err(failed("vgcreate", &why));
            }
            for name in names {
                dmsetup
                    .execute("remove", ["--retry", name.as_str()])
                    .await?;
            }
        }
        self.add_to_devices_file(device).await;
        self.run_on_all("vgcreate", &[self.target.group(), device])
            .await
            .map(drop)
    }

    /// Moves every extent while it stays in use, or continues a move that was interrupted.
    pub async fn copy_disk(&self, from: &str, to: &str) -> Result<(), LvmError> {
        let with_copy_timeout = Self {
            timeout: COPY_TIMEOUT,
            ..Self::new(self.target.clone())
        };
        with_copy_timeout
            .run_on_all(
                "pvmove",
                &["--interval", "2", "--alloc", "anywhere", from, to],
            )
            .await
            .map(drop)
    }

    /// Ends a move, and keeps the extents that have arrived. Without a source, LVM aborts every
    /// move that it sees, so the command sees only the disks in `report`.
    pub async fn abort_copy(&self, report: &Report, from: Option<&str>) -> Result<(), LvmError> {
        *self.own() = Some(
            report
                .disks
                .iter()
                .filter_map(|it| scan::number_of(Path::new(it.device.as_deref()?)))
                .collect(),
        );
        let args: Vec<&str> = ["--abort"].into_iter().chain(from).collect();
        self.run(Scope::Own, "pvmove", args).await.map(drop)
    }

    /// Removes a logical volume. A thin pool goes with its volumes, even if its metadata is
    /// unreadable.
    pub async fn discard(&self, name: &str) -> Result<(), LvmError> {
        self.run_on_all(
            "lvremove",
            &["--yes", "--force", "--force", &self.full_name(name)],
        )
        .await
        .map(drop)
    }

    /// Takes an empty disk out of the group, or without a `device`, every missing disk that is
    /// empty.
    pub async fn reduce_group(&self, device: Option<&str>) -> Result<(), LvmError> {
        self.run_on_all(
            "vgreduce",
            &[self.target.group(), device.unwrap_or("--removemissing")],
        )
        .await
        .map(drop)
    }

    /// See [`ThinShape::chunks`].
    pub async fn thin_chunks(&self, pool: &str) -> Result<(u64, bool), LvmError> {
        let name = self.full_name(pool);
        let args = [
            "--noheadings",
            "--units",
            "b",
            "--nosuffix",
            "--binary",
            "-o",
            "chunk_size,zero",
            name.as_str(),
        ];
        let output = self.run_on_all("lvs", &args).await?;
        let mut numbers = output.split_whitespace().map(str::parse::<u64>);
        match (numbers.next(), numbers.next()) {
            (Some(Ok(bytes)), Some(Ok(zero))) => Ok((bytes, zero == 1)),
            _ => Err(failed("lvs", &format!("unexpected output: {output}"))),
        }
    }

    /// Creates one of the group's `count` lost thin pools on `devices`.
    pub async fn create_thin_pool(
        &self,
        shape: &ThinShape,
        count: usize,
        devices: &[String],
    ) -> Result<(), LvmError> {
        let mut options = vec![match shape.data_bytes {
            Some(bytes) => format!("--size={bytes}b"),
            None => format!("--extents={}%VG", THIN_PERCENT / count.max(1)),
        }];
        options.extend(
            shape
                .metadata_bytes
                .map(|bytes| format!("--poolmetadatasize={bytes}b")),
        );
        if let Some((bytes, is_zeroed)) = shape.chunks {
            options.extend([
                format!("--chunksize={bytes}b"),
                format!("--zero={}", if is_zeroed { 'y' } else { 'n' }),
            ]);
        }
        let mut args = vec![
            "--yes",
            "--type",
            "thin-pool",
            "--name",
            shape.name.as_str(),
        ];
        args.extend(options.iter().map(String::as_str));
        args.push(self.target.group());
        args.extend(devices.iter().map(String::as_str));
        self.run_on_all("lvcreate", &args).await.map(drop)
    }

    async fn run_on_all(&self, name: &str, args: &[&str]) -> Result<String, LvmError> {
        let output = self.run(Scope::All, name, args.to_vec()).await?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

/// Whether a device-mapper device is a replica, a snapshot area, or a part of one of the
/// `thin_pools`.
fn is_own_mapping(name: &str, group: &str, thin_pools: &[String]) -> bool {
    let mut parts = thin_pools
        .iter()
        .filter_map(|pool| name.strip_prefix(mapper_name(group, pool).as_str()));
    name.starts_with(&mapper_name(group, "md99-"))
        || parts.any(|part| matches!(part, "" | "-tpool" | "_tdata" | "_tmeta"))
}

/// The names of the group's device-mapper devices that no other device lies on.
fn topmost_mappings(group: &str) -> Vec<String> {
    let prefix = mapper_name(group, "");
    let mut names = Vec::new();
    for dir in fs::read_dir("/sys/class/block")
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
    {
        let Some(name) = scan::attribute(&dir, "dm/name") else {
            continue;
        };
        // A second hyphen would be a part of a longer group's name.
        let is_in_group = name
            .strip_prefix(&prefix)
            .is_some_and(|volume| !volume.starts_with('-'));
        let is_logical_volume =
            scan::attribute(&dir, "dm/uuid").is_some_and(|uuid| uuid.starts_with("LVM-"));
        let is_topmost =
            fs::read_dir(dir.join("holders")).is_ok_and(|mut holders| holders.next().is_none());
        if is_in_group && is_logical_volume && is_topmost {
            names.push(name);
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_replicas_and_their_thin_pool_are_own_mappings() {
        let is_own = |name: &str| is_own_mapping(name, "v-g", &["pool".to_owned()]);
        assert_eq!(
            [
                "v--g-md99--1234--area",
                "v--g-pool-tpool",
                "v--g-pool_tdata"
            ]
            .map(is_own),
            [true; 3]
        );
        assert_eq!(
            ["v--g-home", "v--g-pool2", "v--g-pool2-tpool"].map(is_own),
            [false; 3]
        );
    }
}
