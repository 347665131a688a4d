//! The node service's calls for a share. The kernel mounts it through a relay on loopback, whose
//! address stays the same when the share's owner changes.
//!
//! The driver itself never accesses a mounted share, because that would wait for a dead server.
//!
//! - `relay`, `dial` and `rpc`: pass the kernel's connection to the current server;
//! - `staged`: the relays and their records;
//! - `follow`: admits the worker, and follows the gateways;
//! - `kernel`: mounts.

mod dial;
mod follow;
mod kernel;
mod relay;
mod rpc;
mod staged;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cli_api::shares::Share;
use cli_host::mounts::{MountInfo, mount_point};
use cli_host::wait::wait_for;
use tokio::time::timeout;
use tonic::Status;

pub use self::staged::Shares;
use self::staged::Staged;
use super::mount_point::{MountPoint, PointKind, is_read_only};
use super::stage::replaced;
use super::usage::{report, usage};
use super::{Node, OPTIONAL_TIMEOUT};
use crate::calls::{is_uncertain, required};
use crate::capability::{Access, Capability};
use crate::pb::volume_usage::Unit;
use crate::share::ShareAttachment;
use crate::{Answer, pb, transport};

/// How long a call waits for the share's server. The kubelet then repeats the call.
const SERVER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the kernel may take to end its session after an unmount.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

impl Node {
    pub(super) async fn stage_share(
        &self,
        request: &pb::NodeStageVolumeRequest,
        attachment: &ShareAttachment,
    ) -> Answer {
        let volume = required("volume_id", &request.volume_id)?;
        let directory = MountPoint::parse("staging_target_path", &request.staging_target_path)?;
        let capability = Capability::required_on_worker(request.volume_capability.as_ref())?;
        capability.check_for_share(volume)?;
        let read_only = attachment.read_only || capability.mounts_read_only();
        let id = attachment.id;
        let _lock = self.locks.take(&[volume]).await?;
        transport::guard_shutdown(&self.host).await;

        let known = self.share_at(volume, &directory)?;
        if known.as_ref().is_some_and(|it| it.record.id != id) {
            return Err(replaced(volume));
        }
        if let Some(mount) = directory.mount()? {
            if known.is_none()
                || kernel::share_of(&mount) != Some(id)
                || is_read_only(&mount) != read_only
            {
                return Err(Status::already_exists(format!(
                    "{directory} has another mount than the requested one of share {volume}; unstage it first"
                )));
            }
            return self.check_propagated(&directory).await;
        }
        let servers = match timeout(OPTIONAL_TIMEOUT, self.api.volume(volume)).await {
            Ok(Ok(current)) => {
                let share = current.share.as_ref().filter(|_| current.id == id);
                let servers =
                    follow::resolve(&share.ok_or_else(|| replaced(volume))?.addresses).await;
                self.admit(&current, &servers).await?;
                servers
            }
            Ok(Err(status)) if !is_uncertain(&status) => return Err(status),
            // A worker that has rebooted is still admitted.
            _ => match &known {
                Some(staged) => staged.relay.state().servers,
                None => follow::resolve(&attachment.addresses).await,
            },
        };
        cli_host::module::load(self.host.place().root(), "nfsv4")
            .await
            .map_err(|failure| Status::failed_precondition(failure.to_string()))?;
        self.await_server(volume, &servers).await?;
        directory.create(PointKind::Directory)?;
        let staged = match known {
            Some(staged) => {
                staged.relay.set_lost(false);
                self.shares.set_servers(&staged, servers)?;
                staged
            }
            None => self.shares.add(directory.path(), volume, id, servers)?,
        };
        let flags: &[String] = match &capability.access {
            Access::Mount { flags, .. } => flags,
            Access::Block => &[],
        };
        let options = kernel::options(staged.record.relay, flags, read_only);
        let mut mounted = kernel::mount(&self.host.node, id, &options, &directory).await;
        if mounted.is_ok() {
            tracing::info!(volume, "share mounted at its staging path");
            mounted = self.check_propagated(&directory).await;
        }
        // Kubernetes may not unstage a volume whose staging has failed.
        if mounted.is_err() && !kernel::is_in_use(id) {
            self.shares.remove(&staged)?;
        }
        mounted
    }

    /// Returns once a server accepts this worker's calls.
    async fn await_server(&self, volume: &str, servers: &[SocketAddr]) -> Answer {
        let Err(cause) = dial::dial(servers, SERVER_TIMEOUT).await else {
            return Ok(());
        };
        let state = describe(self.reported_share(volume).await.as_ref());
        Err(Status::unavailable(format!(
            "this worker cannot reach share {volume} ({cause}), and {state}; see `cluster list-shares`"
        )))
    }

    async fn reported_share(&self, volume: &str) -> Option<Share> {
        timeout(OPTIONAL_TIMEOUT, self.api.volume(volume))
            .await
            .ok()?
            .ok()?
            .share
    }

    /// The caller holds the volume's lock.
    pub(super) async fn publish_share(
        &self,
        staged: &Staged,
        source: &MountPoint,
        target: &MountPoint,
        read_only: bool,
    ) -> Answer {
        let volume = staged.record.volume.as_str();
        let is_own = |mount: &MountInfo| kernel::share_of(mount) == Some(staged.record.id);
        let mount = source.mount()?.filter(is_own).ok_or_else(|| {
            Status::failed_precondition(format!(
                "share {volume} is not staged at {source}; stage it first"
            ))
        })?;
        let read_only = read_only || is_read_only(&mount);
        target.clear_scratch().await?;
        if let Some(published) = target.mount()? {
            if !is_own(&published) || is_read_only(&published) != read_only {
                return Err(Status::already_exists(format!(
                    "{target} has another mount than the requested one of share {volume}; unpublish it first"
                )));
            }
            return self.check_propagated(target).await;
        }
        // `mount` reads the attributes of its source.
        self.await_server(volume, &staged.relay.state().servers)
            .await?;
        if read_only {
            target
                .bind_read_only(source.path(), PointKind::Directory, &mount)
                .await?;
        } else {
            target.bind(source.path(), PointKind::Directory).await?;
        }
        tracing::info!(volume, path = %target, read_only, "share published");
        self.check_propagated(target).await
    }

    /// It succeeds only once the kernel has nothing left to write, because the controller then
    /// revokes the worker. The caller holds the volume's lock.
    pub(super) async fn unstage_share(&self, staged: &Staged, directory: &MountPoint) -> Answer {
        let volume = staged.record.volume.as_str();
        let id = staged.record.id;
        let mounts = kernel::mounts()?;
        let is_other_use = |it: &&MountInfo| {
            kernel::share_of(it) == Some(id) && mount_point(it) != directory.path()
        };
        if let Some(user) = mounts.iter().find(is_other_use) {
            return Err(Status::failed_precondition(format!(
                "share {volume} is still mounted at {}; unpublish it first",
                mount_point(user).display()
            )));
        }
        let state = staged.relay.state();
        if directory.mount()?.is_some() && !state.is_lost {
            self.await_server(volume, &state.servers).await?;
        }
        directory.unmount().await?;
        if kernel::is_in_use(id) {
            // Removing a mount point also removes the copies of its mount in other namespaces.
            directory.remove()?;
            directory.create(PointKind::Directory)?;
        }
        let is_released = || (!kernel::is_in_use(id)).then_some(());
        if wait_for(RELEASE_TIMEOUT, is_released).await.is_none() {
            return Err(Status::unavailable(format!(
                "share {volume} is unmounted, but may still have unwritten data or open files; see `cluster list-shares`, \
                 and stop the processes that use it"
            )));
        }
        self.shares.remove(staged)?;
        tracing::info!(volume, "share unstaged");
        Ok(())
    }

    /// The share of this staging directory. It fails if that is another volume.
    pub(super) fn share_at(
        &self,
        volume: &str,
        directory: &MountPoint,
    ) -> Answer<Option<Arc<Staged>>> {
        match self.shares.at(directory.path())? {
            Some(other) if other.record.volume != volume => {
                Err(Status::failed_precondition(format!(
                    "{directory} is the staging path of share {}; unstage that first",
                    other.record.volume
                )))
            }
            staged => Ok(staged),
        }
    }

    /// The staged share behind a mount, if the mount is of this volume.
    pub(super) fn share_behind(&self, volume: &str, mount: &MountInfo) -> Option<Arc<Staged>> {
        let id = kernel::share_of(mount)?;
        self.shares
            .all()
            .into_iter()
            .find(|it| it.record.id == id && it.record.volume == volume)
    }

    /// The figures are those that the share's server has reported to md99.
    pub(super) async fn share_stats(&self, staged: &Staged) -> pb::NodeGetVolumeStatsResponse {
        let share = self.reported_share(&staged.record.volume).await;
        let figures = share
            .as_ref()
            .and_then(|it| it.size_bytes.zip(it.used_bytes));
        let fault = match staged.relay.state().outage {
            Some(outage) => Some(format!("no server is connected: {}", outage.cause)),
            None if figures.is_none() => Some(describe(share.as_ref())),
            None => None,
        };
        let (size, used) = figures.unwrap_or_default();
        report(
            vec![usage(Unit::Bytes, size, used, size.saturating_sub(used))],
            fault,
        )
    }
}

fn describe(share: Option<&Share>) -> String {
    let Some(Share { state, reason, .. }) = share else {
        return "md99's API does not report its state".to_owned();
    };
    match reason {
        Some(reason) => format!("its state is {state}: {reason}"),
        None => format!("its state is {state}"),
    }
}
