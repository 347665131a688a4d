//! Logs in to a volume, formats it if it was never used, and mounts it at the staging path.

use std::time::Duration;

use cli_host::disk::Disk;
use cli_host::ext4;
use cli_host::head::read_head;
use proto_cluster::cluster::{Chap, Protocol};
use tokio::time::timeout;
use tonic::Status;

use super::contents::{self, Contents};
use super::mount_point::{MountPoint, PointKind, is_read_only, other_use};
use super::{Node, OPTIONAL_TIMEOUT, filesystem};
use crate::calls::{internal, is_uncertain, required};
use crate::capability::{Access, Capability, FileSystem};
use crate::share::ShareAttachment;
use crate::target::{Attachment, Target};
use crate::transport::{self, Transport};
use crate::{Answer, credentials, labels, pb};

/// A request that has been checked.
struct Staging<'a> {
    volume: &'a str,
    directory: MountPoint,
    access: Access,
    attachment: Attachment,
    chap: Option<Chap>,
    read_only: bool,
}

impl<'a> Staging<'a> {
    fn parse(request: &'a pb::NodeStageVolumeRequest) -> Answer<Self> {
        let volume = required("volume_id", &request.volume_id)?;
        let directory = MountPoint::parse("staging_target_path", &request.staging_target_path)?;
        let capability = Capability::required_on_worker(request.volume_capability.as_ref())?;
        capability.check_for_block_volume(volume)?;
        let attachment = Attachment::parse(volume, &request.publish_context)?;
        let chap = credentials::parse(&request.secrets, attachment.target.protocol)?;
        let read_only = attachment.read_only || capability.mounts_read_only();
        Ok(Self {
            volume,
            directory,
            access: capability.access,
            attachment,
            chap,
            read_only,
        })
    }

    fn conflict(&self, how: &str) -> Status {
        Status::already_exists(format!(
            "volume {} is already staged at {}, but {how}",
            self.volume, self.directory
        ))
    }
}

impl Node {
    pub(super) async fn stage(
        &self,
        request: pb::NodeStageVolumeRequest,
    ) -> Answer<pb::NodeStageVolumeResponse> {
        if let Some(attachment) = ShareAttachment::parse(&request.publish_context)? {
            self.stage_share(&request, &attachment).await?;
            return Ok(pb::NodeStageVolumeResponse {});
        }
        let staging = Staging::parse(&request)?;
        let volume = staging.volume;
        let _lock = self.locks.take(&[volume]).await?;
        transport::guard_shutdown(&self.host).await;
        let transport = transport::for_target(&self.host, &staging.attachment.target);
        let is_kept = self.keep_or_clear(&staging, &*transport).await?;
        let staged = async {
            if !is_kept {
                let disk = self.open(&staging, &*transport).await?;
                match &staging.access {
                    Access::Block => self.stage_device(&staging, &disk).await?,
                    Access::Mount { kind, flags } => {
                        self.stage_file_system(&staging, &disk, *kind, flags)
                            .await?
                    }
                }
                tracing::info!(
                    volume,
                    device = disk.name(),
                    "volume mounted at its staging path"
                );
            }
            self.check_propagated(&staging.directory.device_file())
                .await?;
            self.check_propagated(&staging.directory).await?;
            if staging.attachment.replays {
                self.report_replay(volume).await?;
            }
            Ok(pb::NodeStageVolumeResponse {})
        };
        let staged: Answer<_> = staged.await;
        // Kubernetes does not unstage a volume whose staging has failed.
        if staged.is_err() && other_use(&transport.disks(), &[])?.is_none() {
            let released = async {
                self.release(&*transport, &[]).await?;
                transport::forget_records(&self.host, volume)
                    .await
                    .map_err(internal)
            };
            if let Err(status) = released.await {
                tracing::warn!(
                    volume,
                    "cannot log out after the failed staging: {}",
                    status.message()
                );
            }
        }
        staged
    }

    /// Lets other readers attach. ext4 and XFS replay their journals, and leave them clean, even in
    /// a read-only mount.
    async fn report_replay(&self, volume: &str) -> Answer {
        let reported = self
            .api
            .set_label(volume, labels::JOURNAL, labels::REPLAYED)
            .await;
        // The volume stays mounted. After a final error code, Kubernetes would never unstage it.
        reported.map_err(|status| Status::unavailable(status.message()))
    }

    /// Returns true if the volume is staged as requested. Otherwise it removes stale mounts, so
    /// that none is covered.
    async fn keep_or_clear(
        &self,
        staging: &Staging<'_>,
        transport: &dyn Transport,
    ) -> Answer<bool> {
        let Staging {
            volume, directory, ..
        } = staging;
        let device_file = directory.device_file();
        let disks = if transport.serves(staging.attachment.target.id) {
            transport.disks()
        } else {
            Vec::new()
        };
        for point in [&device_file, directory] {
            let Some(mount) = point.mount()? else {
                continue;
            };
            let Some(disk) = disks.iter().find(|disk| disk.provides(&mount)) else {
                tracing::warn!(volume, path = %point, "removing a mount that is not of the volume's disk");
                match Disk::of_mount(&mount)
                    .and_then(|disk| transport::for_empty_map(&self.host, disk))
                {
                    Some(map) => self.release(&*map, &[point]).await?,
                    None => point.unmount().await?,
                }
                continue;
            };
            if let Some(fault) = point.fault(&mount) {
                // While a pod has the file system, mounting it again would only share the failed
                // one.
                if let Some(user) = other_use(&disks, &[point])? {
                    let message = format!(
                        "volume {volume} is staged, but {fault}; stop the pod at {}",
                        user.display()
                    );
                    return Err(Status::failed_precondition(message));
                }
                tracing::warn!(volume, "mounting the volume again, because {fault}");
                self.release(transport, &[point]).await?;
                continue;
            }
            let is_block = *point == device_file;
            return match &staging.access {
                Access::Block if is_block => Ok(true),
                Access::Block => Err(staging.conflict("as a file system")),
                Access::Mount { .. } if is_block => Err(staging.conflict("as a raw block device")),
                Access::Mount {
                    kind: Some(kind), ..
                } if kind.name() != mount.fs_type => {
                    Err(staging.conflict(&format!("as {}", mount.fs_type)))
                }
                Access::Mount { .. } if is_read_only(&mount) != staging.read_only => Err(staging
                    .conflict(if staging.read_only {
                        "writable"
                    } else {
                        "read-only"
                    })),
                Access::Mount { .. } => {
                    // An earlier call may have ended between mounting and growing.
                    if let Some(kind) = FileSystem::named(&mount.fs_type) {
                        fill_disk(staging, kind, disk).await;
                    }
                    Ok(true)
                }
            };
        }
        Ok(false)
    }

    /// The volume's device. Unused sessions are replaced, because their portals, rights or size may
    /// be stale.
    async fn open(&self, staging: &Staging<'_>, transport: &dyn Transport) -> Answer<Disk> {
        for disk in transport.disks() {
            let Some(user) = other_use(std::slice::from_ref(&disk), &[])? else {
                continue;
            };
            if transport.serves(staging.attachment.target.id) {
                return Ok(disk);
            }
            let target = &staging.attachment.target.name;
            let user = user.display();
            return Err(Status::failed_precondition(format!(
                "the target {target} leads to another volume on this worker, which is mounted at {user}; give each \
                 md99 cluster its own IQN prefix"
            )));
        }
        self.release(transport, &[]).await?;
        let target = self.current_target(staging).await?;
        let connected = transport.connect(&target, staging.chap.as_ref()).await;
        let disk = connected.map_err(|failure| Status::unavailable(failure.to_string()))?;
        let io_timeout = self.io_timeout(staging).await;
        if let Err(failure) = transport.raise_io_timeout(io_timeout).await {
            tracing::warn!(
                volume = staging.volume,
                "a path keeps the kernel's I/O timeout: {failure}"
            );
        }
        Ok(disk)
    }

    /// The timeout that the volume's limits need, or `None` for the kernel's default.
    async fn io_timeout(&self, staging: &Staging<'_>) -> Option<Duration> {
        if staging.attachment.target.protocol != Protocol::Nvme {
            return None;
        }
        let Ok(Ok(volume)) = timeout(OPTIONAL_TIMEOUT, self.api.volume(staging.volume)).await
        else {
            tracing::warn!(
                volume = staging.volume,
                "the API does not answer; keeping the kernel's I/O timeout"
            );
            return None;
        };
        transport::io_timeout(&volume.limits)
    }

    /// Kubernetes keeps a publish context across reboots, and the volume may have moved to other
    /// gateways since.
    async fn current_target(&self, staging: &Staging<'_>) -> Answer<Target> {
        let attached = &staging.attachment.target;
        let current = match timeout(OPTIONAL_TIMEOUT, self.api.connection(staging.volume)).await {
            Ok(Ok(connection)) => Target::of(connection),
            Ok(Err(status)) if !is_uncertain(&status) => return Err(status),
            _ => return Ok(attached.clone()),
        };
        if current.id != attached.id || current.name != attached.name {
            return Err(replaced(staging.volume));
        }
        if current.portals.is_empty() {
            let volume = staging.volume;
            return Err(Status::failed_precondition(format!(
                "volume {volume} is not exported; run `cluster export-volume {volume}`"
            )));
        }
        Ok(current)
    }

    /// The volume's label `csi/contents`, as raft has it now.
    async fn contents_label(&self, staging: &Staging<'_>) -> Answer<Option<String>> {
        if staging.attachment.used {
            return Ok(None);
        }
        let mut volume = self.api.volume(staging.volume).await?;
        if volume.id != staging.attachment.target.id {
            return Err(replaced(staging.volume));
        }
        Ok(volume.labels.remove(labels::CONTENTS))
    }

    async fn stage_device(&self, staging: &Staging<'_>, disk: &Disk) -> Answer {
        // A pod may leave the start of the device empty, so the blocks alone would not show that it
        // holds data.
        if !staging.attachment.read_only && self.contents_label(staging).await?.is_some() {
            self.api
                .remove_label(staging.volume, labels::CONTENTS)
                .await?;
        }
        staging
            .directory
            .device_file()
            .bind(&disk.node(), PointKind::DeviceFile)
            .await
    }

    async fn stage_file_system(
        &self,
        staging: &Staging<'_>,
        disk: &Disk,
        wanted: Option<FileSystem>,
        flags: &[String],
    ) -> Answer {
        let volume = staging.volume;
        let label = self.contents_label(staging).await?;
        let head = read_head(disk).await.map_err(internal)?;
        let contents = contents::classify(label.as_deref(), &head);
        let refuse = |why: String| {
            Err(Status::failed_precondition(format!(
                "volume {volume} {why}"
            )))
        };
        let kind = match contents {
            Contents::Unused if staging.read_only => {
                return refuse("is blank, and cannot be formatted read-only".into());
            }
            Contents::Unused => {
                let kind = wanted.unwrap_or_default();
                self.api
                    .set_label(volume, labels::CONTENTS, labels::FORMATTING)
                    .await?;
                filesystem::format(kind, disk).await.map_err(internal)?;
                tracing::info!(volume, %kind, "volume formatted");
                kind
            }
            Contents::FileSystem(kind) if wanted.is_none_or(|wanted| wanted == kind) => kind,
            Contents::FileSystem(kind) => {
                return refuse(format!("holds {kind}; use a class with that fsType"));
            }
            Contents::Unknown => {
                return refuse(format!(
                    "holds neither ext4 nor xfs, and may have data, so it is not formatted; if it is empty, give it \
                     the label {}={} and attach it again",
                    labels::CONTENTS,
                    labels::BLANK
                ));
            }
        };
        // Raft must know that the volume is in use before any pod can write to it.
        if label.is_some() {
            self.api.remove_label(volume, labels::CONTENTS).await?;
        }
        let is_existing_ext4 = contents == Contents::FileSystem(FileSystem::Ext4);
        if is_existing_ext4
            && !staging.read_only
            && other_use(std::slice::from_ref(disk), &[])?.is_none()
        {
            ext4::repair(disk, ext4::State::of(&head)).await.map_err(|failure| {
                Status::failed_precondition(format!(
                    "volume {volume} has file system errors that were not repaired: {failure}; take a snapshot, and \
                     run e2fsck by hand on a host that has the volume, or mount it with the option ro"
                ))
            })?;
        }
        let mut options: Vec<&str> = flags.iter().map(String::as_str).collect();
        if kind == FileSystem::Xfs {
            // A clone has the UUID of its source, which may be mounted on this worker too.
            options.push("nouuid");
        }
        options.push(if staging.read_only { "ro" } else { "rw" });
        staging
            .directory
            .mount_disk(disk, kind.name(), &options)
            .await
            .map_err(|status| {
                // The option `norecovery` would mount it, but silently without changes that were
                // acknowledged.
                let hint =
                    "a read-only volume cannot replay its journal, so attach it writable once";
                if staging.attachment.read_only {
                    Status::internal(format!("{}; {hint}", status.message()))
                } else {
                    status
                }
            })?;
        if contents != Contents::Unused {
            fill_disk(staging, kind, disk).await;
        }
        Ok(())
    }
}

/// Grows the file system of a clone that is larger than its source, for which Kubernetes requests
/// no expansion. A failure does not keep the pod from its data.
async fn fill_disk(staging: &Staging<'_>, kind: FileSystem, disk: &Disk) {
    if !staging.read_only
        && let Err(failure) = filesystem::grow(kind, disk, staging.directory.path()).await
    {
        tracing::warn!(
            volume = staging.volume,
            "the file system is smaller than its volume: {failure}"
        );
    }
}

pub(super) fn replaced(volume: &str) -> Status {
    Status::failed_precondition(format!(
        "volume {volume} has changed its id or protocol since it was attached; stop its pods to attach it again"
    ))
}
