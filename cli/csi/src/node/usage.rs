//! The size, usage and health of a volume that is in use.

use cli_host::Failure;
use cli_host::disk::Disk;
use cli_host::mounts::{MountInfo, Mounts, mount_point};
use tonic::Status;

use super::mount_point::{MountPoint, is_device_node, is_read_only};
use super::{Node, filesystem};
use crate::calls::{internal, required, signed};
use crate::capability::{Capability, FileSystem};
use crate::pb::volume_usage::Unit;
use crate::transport::Paths;
use crate::{Answer, pb};

fn absent(volume: &str, path: &str) -> Status {
    Status::not_found(format!("volume {volume} is not mounted at {path}"))
}

/// The mount at a target path or a staging path.
fn locate(volume: &str, path: &str) -> Answer<(MountPoint, MountInfo)> {
    required("volume_path", path)?;
    let point = MountPoint::parse("volume_path", path).map_err(|_| absent(volume, path))?;
    for point in [point.device_file(), point] {
        if let Some(mount) = point.mount()? {
            return Ok((point, mount));
        }
    }
    Err(absent(volume, path))
}

/// Whether the mount is of a disk that has gone, or of a map that has lost its paths.
fn has_lost_disk(mount: &MountInfo) -> bool {
    let was_disk = FileSystem::named(&mount.fs_type).is_some() || mount.fs_type == "devtmpfs";
    was_disk && Disk::of_mount(mount).is_none_or(|disk| disk.is_empty_map())
}

fn path_fault(paths: Paths) -> Option<String> {
    match paths.live {
        0 => Some("no gateway is connected, so its I/O waits".into()),
        live if live < paths.all => Some(format!(
            "only {live} of its {} paths is connected",
            paths.all
        )),
        _ => None,
    }
}

pub(super) fn usage(unit: Unit, total: u64, used: u64, available: u64) -> pb::VolumeUsage {
    pb::VolumeUsage {
        unit: unit.into(),
        total: signed(total),
        used: signed(used),
        available: signed(available),
    }
}

pub(super) fn report(
    usage: Vec<pb::VolumeUsage>,
    fault: Option<String>,
) -> pb::NodeGetVolumeStatsResponse {
    let condition = pb::VolumeCondition {
        abnormal: fault.is_some(),
        message: fault.unwrap_or_else(|| "healthy".into()),
    };
    pb::NodeGetVolumeStatsResponse {
        usage,
        volume_condition: Some(condition),
    }
}

impl Node {
    /// It takes no lock and does no I/O on the volume, so it answers during an outage too.
    pub(super) async fn stats(
        &self,
        request: pb::NodeGetVolumeStatsRequest,
    ) -> Answer<pb::NodeGetVolumeStatsResponse> {
        let volume = required("volume_id", &request.volume_id)?;
        let (point, mount) = locate(volume, &request.volume_path)?;
        if let Some(staged) = self.share_behind(volume, &mount) {
            return Ok(self.share_stats(&staged).await);
        }
        // The kubelet discards a report without any usage.
        let size_only = |bytes| vec![usage(Unit::Bytes, bytes, 0, 0)];
        let Some((transport, disk)) = self.source_of(volume, &mount) else {
            if has_lost_disk(&mount) {
                return Ok(report(
                    size_only(0),
                    Some("its disk is gone; restart the pod".into()),
                ));
            }
            return Err(absent(volume, &request.volume_path));
        };
        let fault = point
            .fault(&mount)
            .or_else(|| path_fault(transport.paths()))
            .or_else(|| filesystem::recorded_errors(&disk));
        if is_device_node(&mount) {
            return Ok(report(size_only(disk.size_bytes()), fault));
        }
        let space = match rustix::fs::statvfs(point.path()) {
            Ok(space) => space,
            Err(_) if fault.is_some() => return Ok(report(size_only(disk.size_bytes()), fault)),
            Err(error) => {
                return Err(internal(Failure::path(
                    point.path(),
                    "cannot read the usage",
                    error,
                )));
            }
        };
        let bytes = |blocks: u64| blocks.saturating_mul(space.f_frsize);
        let used_blocks = space.f_blocks.saturating_sub(space.f_bfree);
        let all = vec![
            usage(
                Unit::Bytes,
                bytes(space.f_blocks),
                bytes(used_blocks),
                bytes(space.f_bavail),
            ),
            usage(
                Unit::Inodes,
                space.f_files,
                space.f_files.saturating_sub(space.f_ffree),
                space.f_ffree,
            ),
        ];
        Ok(report(all, fault))
    }

    pub(super) async fn expand(
        &self,
        request: pb::NodeExpandVolumeRequest,
    ) -> Answer<pb::NodeExpandVolumeResponse> {
        let volume = required("volume_id", &request.volume_id)?;
        let range = request.capacity_range.unwrap_or_default();
        let negative = |_| Status::invalid_argument("the capacity_range is negative");
        let min_bytes = u64::try_from(range.required_bytes).map_err(negative)?;
        let max_bytes = u64::try_from(range.limit_bytes).map_err(negative)?;
        Capability::check_supported(request.volume_capability.as_ref())?;
        let _lock = self.locks.take(&[volume]).await?;
        let (_, mount) = locate(volume, &request.volume_path)?;
        // Some kubelets ask although the controller has said that a share needs no such step.
        if self.share_behind(volume, &mount).is_some() {
            return Ok(pb::NodeExpandVolumeResponse::default());
        }
        let (transport, disk) = self
            .source_of(volume, &mount)
            .ok_or_else(|| absent(volume, &request.volume_path))?;
        let stuck =
            |failure| Status::unavailable(format!("cannot expand volume {volume}: {failure}"));
        transport.grow(min_bytes).await.map_err(stuck)?;
        if max_bytes > 0 && disk.size_bytes() > max_bytes {
            return Err(Status::out_of_range(format!(
                "volume {volume} has more than {max_bytes} bytes"
            )));
        }
        if let Some(kind) = FileSystem::named(&mount.fs_type) {
            // The pod's own mount may be read-only.
            let mounts = Mounts::read().map_err(internal)?;
            let writable = mounts
                .of_disk(&disk)
                .find(|mount| !is_read_only(mount))
                .map(mount_point)
                .ok_or_else(|| {
                    Status::failed_precondition(format!(
                        "volume {volume} is mounted read-only, so its file system cannot grow"
                    ))
                })?;
            filesystem::grow(kind, &disk, &writable)
                .await
                .map_err(|failure| match filesystem::recorded_errors(&disk) {
                    Some(fault) => Status::failed_precondition(format!(
                        "volume {volume} cannot grow, because {fault}"
                    )),
                    None => internal(failure),
                })?;
        }
        tracing::info!(
            volume,
            bytes = disk.size_bytes(),
            "volume expanded on the worker"
        );
        Ok(pb::NodeExpandVolumeResponse {
            capacity_bytes: signed(disk.size_bytes()),
        })
    }
}
