//! Unmounts a volume and logs out. This needs neither the API nor a gateway, so it also works on a
//! fenced worker.

use std::time::Duration;

use cli_host::disk::Disk;
use cli_host::wait::wait_for;
use tonic::Status;

use super::Node;
use super::mount_point::{MountPoint, other_use};
use crate::calls::{internal, required};
use crate::transport::{self, Transport};
use crate::{Answer, pb};

/// How long an unmount may wait without any path before its I/O is failed. It lets a gateway
/// restart.
const OUTAGE_GRACE: Duration = Duration::from_secs(20);
const OUTAGE_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Node {
    pub(super) async fn unstage(
        &self,
        request: pb::NodeUnstageVolumeRequest,
    ) -> Answer<pb::NodeUnstageVolumeResponse> {
        let volume = required("volume_id", &request.volume_id)?;
        let directory = MountPoint::parse("staging_target_path", &request.staging_target_path)?;
        let device_file = directory.device_file();
        let points = [&device_file, &directory];
        let _lock = self.locks.take(&[volume]).await?;
        if let Some(staged) = self.share_at(volume, &directory)? {
            self.unstage_share(&staged, &directory).await?;
            return Ok(pb::NodeUnstageVolumeResponse {});
        }

        let mount = device_file.mount()?.or(directory.mount()?);
        let staged = mount.and_then(|mount| match self.source_of(volume, &mount) {
            Some((transport, _)) => Some(transport),
            None => transport::for_empty_map(&self.host, Disk::of_mount(&mount)?),
        });
        if let Some(transport) = staged {
            if let Some(user) = other_use(&transport.disks(), &points)? {
                let message = format!(
                    "volume {volume} is still mounted at {}; unpublish it first",
                    user.display()
                );
                return Err(Status::failed_precondition(message));
            }
            self.release(&*transport, &points).await?;
        } else {
            for point in points {
                point.unmount().await?;
            }
            // After an interrupted call, only the target's name leads to the sessions. A target
            // that is mounted elsewhere belongs to another staging.
            for transport in transport::connected(&self.host, volume) {
                if other_use(&transport.disks(), &[])?.is_none() {
                    self.release(&*transport, &[]).await?;
                }
            }
        }
        transport::forget_records(&self.host, volume)
            .await
            .map_err(internal)?;
        device_file.remove()?;
        tracing::info!(volume, "volume unstaged");
        Ok(pb::NodeUnstageVolumeResponse {})
    }

    /// Unmounts the points and logs out. Without a path, I/O would wait for ever, so it is failed.
    pub(super) async fn release(
        &self,
        transport: &dyn Transport,
        points: &[&MountPoint],
    ) -> Answer {
        let has_path = || (transport.paths().live > 0).then_some(());
        let mut unmounting = std::pin::pin!(async {
            for point in points {
                point.unmount().await?;
            }
            Ok::<_, Status>(())
        });
        let outage = async {
            // This ends with the unmount, which has a time limit.
            while wait_for(OUTAGE_GRACE, has_path).await.is_some() {
                tokio::time::sleep(OUTAGE_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            unmounted = &mut unmounting => unmounted?,
            () = outage => {
                tracing::warn!("the volume has no path; failing its I/O to unmount it");
                transport.fail_io().await.map_err(internal)?;
                unmounting.await?;
            }
        }
        // An earlier unmount may still be waiting in the kernel, and holds the disk.
        if has_path().is_none() {
            transport.fail_io().await.map_err(internal)?;
        }
        transport.disconnect().await.map_err(internal)
    }
}
