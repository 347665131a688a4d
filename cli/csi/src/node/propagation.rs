//! Checks that a mount has reached the host. Otherwise the kubelet would give the pod a directory
//! on the root disk.

use cli_host::mounts::{MountInfo, Mounts};
use cli_host::root::Root;
use tonic::Status;

use super::Node;
use super::mount_point::MountPoint;
use crate::Answer;
use crate::calls::internal;

fn has_copy(root: Root, point: &MountPoint, own: &MountInfo) -> Answer<bool> {
    let mounts = Mounts::read_in(root).map_err(internal)?;
    // The mount point itself is not a link, and a share may wait for its server.
    let path = point.path();
    let parent = root.resolve(path.parent().unwrap_or(path));
    let visible = mounts
        .stacked_at(&parent.join(path.file_name().unwrap_or_default()))
        .pop();
    Ok(visible.is_some_and(|mount| mount.majmin == own.majmin && mount.root == own.root))
}

impl Node {
    /// Removes the mount at `point` and fails, unless the kubelet sees it.
    pub(super) async fn check_propagated(&self, point: &MountPoint) -> Answer {
        let Some(own) = point.mount()? else {
            return Ok(());
        };
        if !self.host.is_contained {
            return Ok(());
        }
        // Some distributions hide the kubelet's mounts from init.
        if has_copy(Root::INIT, point, &own)? || has_copy(Root::of_daemon("kubelet"), point, &own)?
        {
            return Ok(());
        }
        point.unmount().await?;
        Err(Status::failed_precondition(format!(
            "the host cannot see the driver's mounts at {point}; set the chart's node.kubeletDir to the kubelet's \
             --root-dir, which is /var/snap/microk8s/common/var/lib/kubelet on MicroK8s"
        )))
    }
}
