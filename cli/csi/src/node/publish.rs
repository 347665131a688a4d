//! Binds a staged volume into a pod's directory.

use cli_host::mounts::MountInfo;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::mount_point::{MountPoint, PointKind, is_device_node, is_read_only, other_use};
use super::{Node, OPTIONAL_TIMEOUT, write_protection};
use crate::calls::required;
use crate::capability::{Access, Capability};
use crate::pb::volume_capability::access_mode::Mode;
use crate::target::Attachment;
use crate::{Answer, pb};

/// How a volume's mount differs from the access that is requested.
fn mismatch(access: &Access, mount: &MountInfo) -> Option<String> {
    match access {
        Access::Block if is_device_node(mount) => None,
        Access::Mount { .. } if is_device_node(mount) => Some("as a raw block device".into()),
        Access::Mount { kind, .. } if kind.is_none_or(|kind| kind.name() == mount.fs_type) => None,
        _ => Some(format!("as {}", mount.fs_type)),
    }
}

impl Node {
    pub(super) async fn publish(
        &self,
        request: pb::NodePublishVolumeRequest,
    ) -> Answer<pb::NodePublishVolumeResponse> {
        let volume = required("volume_id", &request.volume_id)?;
        let target = MountPoint::parse("target_path", &request.target_path)?;
        let capability = Capability::required_on_worker(request.volume_capability.as_ref())?;
        if request.staging_target_path.is_empty() {
            return Err(Status::failed_precondition(
                "the request has no staging_target_path; stage the volume first",
            ));
        }
        let directory = MountPoint::parse("staging_target_path", &request.staging_target_path)?;
        let _lock = self.locks.take(&[volume]).await?;
        if let Some(staged) = self.share_at(volume, &directory)? {
            capability.check_for_share(volume)?;
            let read_only = request.readonly || capability.mounts_read_only();
            self.publish_share(&staged, &directory, &target, read_only)
                .await?;
            return Ok(pb::NodePublishVolumeResponse {});
        }
        let is_block = capability.access == Access::Block;
        let source = if is_block {
            directory.device_file()
        } else {
            directory
        };

        // Binding a bare staging directory would let the pod write to the worker's root disk.
        let unstaged = || {
            Status::failed_precondition(format!(
                "volume {volume} is not staged at {source}; stage it first"
            ))
        };
        let published = target
            .mount()?
            .filter(|mount| self.source_of(volume, mount).is_some());
        if let Some(how) = published.and_then(|mount| mismatch(&capability.access, &mount)) {
            return Err(Status::already_exists(format!(
                "volume {volume} is published at {target}, but {how}"
            )));
        }
        let Some(staged) = source.mount()? else {
            return Err(
                match timeout(OPTIONAL_TIMEOUT, self.api.volume(volume)).await {
                    Ok(Err(status)) if status.code() == Code::NotFound => status,
                    _ => unstaged(),
                },
            );
        };
        let (transport, disk) = self.source_of(volume, &staged).ok_or_else(unstaged)?;
        capability.check_for_block_volume(volume)?;
        let mut gateways_refuse_writes = false;
        if !request.publish_context.is_empty() {
            let attachment = Attachment::parse(volume, &request.publish_context)?;
            if !transport.serves(attachment.target.id) {
                return Err(unstaged());
            }
            gateways_refuse_writes = attachment.read_only;
        }
        if let Some(how) = mismatch(&capability.access, &staged) {
            return Err(Status::failed_precondition(format!(
                "volume {volume} is staged, but {how}"
            )));
        }
        if let Some(fault) = source.fault(&staged) {
            let next = "stop all its pods on this worker, so that it is staged again";
            return Err(Status::failed_precondition(format!(
                "volume {volume} is staged, but {fault}; {next}"
            )));
        }

        target.clear_scratch().await?;
        let read_only = request.readonly || capability.mounts_read_only() || is_read_only(&staged);
        if let Some(mount) = target.mount()? {
            if !disk.provides(&mount) {
                tracing::warn!(volume, path = %target, "removing a mount that is not of the volume's disk");
                target.unmount().await?;
            } else if is_read_only(&mount) == read_only {
                self.check_propagated(&target).await?;
                return Ok(pb::NodePublishVolumeResponse {});
            } else {
                let mode = if read_only { "writable" } else { "read-only" };
                return Err(Status::already_exists(format!(
                    "volume {volume} is published at {target}, but {mode}"
                )));
            }
        }
        if capability.mode == Mode::SingleNodeSingleWriter
            && let Some(user) = other_use(std::slice::from_ref(&disk), &[&source])?
        {
            let message = format!(
                "volume {volume} is for one pod, and is published at {}",
                user.display()
            );
            return Err(Status::failed_precondition(message));
        }
        if is_block && !gateways_refuse_writes {
            write_protection::set(volume, &disk, &source, read_only).await?;
        }
        let kind = if is_block {
            PointKind::DeviceFile
        } else {
            PointKind::Directory
        };
        if read_only {
            target.bind_read_only(source.path(), kind, &staged).await?;
        } else {
            target.bind(source.path(), kind).await?;
        }
        self.check_propagated(&target).await?;
        tracing::info!(volume, path = %target, read_only, "volume published");
        Ok(pb::NodePublishVolumeResponse {})
    }

    pub(super) async fn unpublish(
        &self,
        request: pb::NodeUnpublishVolumeRequest,
    ) -> Answer<pb::NodeUnpublishVolumeResponse> {
        let volume = required("volume_id", &request.volume_id)?;
        let target = MountPoint::parse("target_path", &request.target_path)?;
        let _lock = self.locks.take(&[volume]).await?;
        target.clear_scratch().await?;
        target.unmount().await?;
        target.remove()?;
        tracing::info!(volume, path = %target, "volume unpublished");
        Ok(pb::NodeUnpublishVolumeResponse {})
    }
}
