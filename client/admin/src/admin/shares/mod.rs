//! Turns volumes into shares and back, and changes shares. See `docs/design/shares.md`.

mod state;
mod wait;

use futures::future::BoxFuture;
use proto_base::id::VolumeId;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;

pub(super) use self::state::is_host_unready;
pub use self::state::{ShareState, ready_share_partner, share_state};
use super::error::require_level;
use super::state::is_locked;
use super::{
    Admin, Change, Error, ErrorKind, ExportVolume, GatewayRequest, Operation, Result, exports,
};

/// A request to serve the files of a volume that already holds a share's file system.
#[derive(Clone, Debug, Default)]
pub struct ShareVolume {
    pub volume: String,
    pub gateways: GatewayRequest,
    pub floating_ip: Option<IpNet>,
    /// Its field `is_shared` is ignored.
    pub settings: ShareChange,
}

impl Admin {
    /// Changes a share's settings, or turns an unused volume into a share or back. The volume keeps
    /// its contents and its gateways. A new share gets the protocol NVMe/TCP, and a former share
    /// loses its floating address. This does not wait for the NFS server.
    pub fn change_share<'a>(
        &'a self,
        volume: &'a VolumeInfo,
        change: ShareChange,
    ) -> Operation<'a> {
        Box::pin(async move {
            let was_shared = volume.share().is_some();
            let is_shared = change.is_shared.unwrap_or(was_shared);
            let mut change = OptionsChange {
                share: change,
                ..OptionsChange::default()
            };
            if is_shared == was_shared {
                return self.change_options(&volume.name, change).await.map(drop);
            }
            if is_shared {
                change.protocol = Some(Protocol::Nvme);
            } else {
                change.failover.no_floating_ip = true;
            }
            let status = self.status().await?;
            self.change_closed(&status, volume, change).await
        })
    }

    async fn change_closed(
        &self,
        status: &ClusterStatus,
        volume: &VolumeInfo,
        change: OptionsChange,
    ) -> Result {
        require_level(&status.view, FeatureLevel::SHARES, "a share")?;
        require_level(&status.view, change.needed_level(), "this option")?;
        let send = || Box::pin(self.control.change_options(volume.id, change.clone())) as _;
        let changed = self.while_closed(status, volume, &send).await;
        changed.map_err(|error| error.while_doing(&format!("changing volume {}", volume.name)))
    }

    /// Exports an unused volume as a share, and waits until it is served. After a failure, the
    /// volume gets its earlier settings back. This never formats a volume that has held data.
    pub fn share_volume<'a>(
        &'a self,
        request: ShareVolume,
        mut interrupt: BoxFuture<'a, &'a str>,
    ) -> Operation<'a, ClusterStatus> {
        Box::pin(async move {
            let status = self.status_with_gateways().await?;
            let before = super::state::volume(&status, &request.volume)?;
            if before.share().is_some() && before.export.is_some() {
                return Err(ErrorKind::AlreadyExists
                    .error(format!("volume {} is already a share", before.name))
                    .next("change its settings or its export instead"));
            }
            let mut change = OptionsChange {
                protocol: Some(Protocol::Nvme),
                share: ShareChange {
                    is_shared: Some(true),
                    nfs_4_2: request
                        .settings
                        .nfs_4_2
                        .or(allows_nfs_4_2(&status).then_some(true)),
                    ..request.settings
                },
                ..OptionsChange::default()
            };
            let mut shared = before.clone();
            shared.options = before.options.changed(&change);
            let export = ExportVolume {
                gateways: request.gateways,
                floating_ip: Some(request.floating_ip),
                protocol: change.protocol,
                ..ExportVolume::default()
            };
            let host = self.caller_host(&status.view).await;
            let (owner, failover) = exports::plan(&status, &host, &shared, &export)?;
            change.failover = FailoverChange {
                owner: Some(owner),
                ..failover
            };
            let undo = undoing(before, &change.share);
            self.change_closed(&status, before, change).await?;
            let error = match self.wait_new_share(before.id, &mut interrupt).await {
                Ok(served) => return Ok(served),
                Err(error) => error,
            };
            Err(match self.undo_sharing(before, undo).await {
                Ok(()) if before.access.restricted => {
                    error.and("; the volume has its earlier settings again")
                }
                Ok(()) => error.and(
                    "; the volume has its earlier settings again, but admits only listed \
                     initiators",
                ),
                Err(why) => error.and(&format!(
                    "; restoring the volume's settings failed ({})",
                    why.message
                )),
            })
        })
    }

    async fn undo_sharing(&self, before: &VolumeInfo, undo: OptionsChange) -> Result {
        self.unexport_volume(before).await?;
        let changed = self.control.change_options(before.id, undo).await;
        changed.map_err(|error| Error::of_control(&error))?;
        if let Some(gateway) = &before.export {
            let volume = &before.name;
            self.applied(Change::Exported { volume, gateway }).await?;
        }
        Ok(())
    }

    /// Waits until a share that the caller has just created is served. After a failure it removes
    /// the volume, provided that it is still blank and does not just wait for its key.
    pub fn finish_new_share<'a>(
        &'a self,
        volume: &'a VolumeInfo,
        mut interrupt: BoxFuture<'a, &'a str>,
    ) -> Operation<'a, ClusterStatus> {
        Box::pin(async move {
            let error = match self.wait_new_share(volume.id, &mut interrupt).await {
                Ok(served) => return Ok(served),
                Err(error) => error,
            };
            if !self
                .status()
                .await
                .is_ok_and(|status| is_disposable(&status, volume.id))
            {
                return Err(error.and("; the share was not removed"));
            }
            // A server may prepare the volume and admit a client until the volume is closed.
            let closed = self.unexport_volume(volume).await;
            if !closed.is_ok_and(|status| is_disposable(&status, volume.id)) {
                return Err(error.and("; the share was not removed, but may no longer be exported"));
            }
            Err(self.remove_unfinished(volume.id, error).await)
        })
    }
}

/// Whether a new share gets NFS 4.2, which would keep it from an older gateway.
pub(super) fn allows_nfs_4_2(status: &ClusterStatus) -> bool {
    let gateways = status.gateways.iter().filter_map(|it| it.software.as_ref());
    let levels = gateways.map(|software| software.level);
    levels.fold(status.view.feature_level, FeatureLevel::min) >= FeatureLevel::SHARE_SETTINGS
}

fn is_disposable(status: &ClusterStatus, id: VolumeId) -> bool {
    status.view.volume(id).is_some_and(|volume| {
        volume.share().is_some_and(|share| share.is_blank)
            && !volume.is_deleted()
            && !is_locked(status, volume)
    })
}

/// The change that returns an unexported volume to its settings from `before` it was shared.
fn undoing(before: &VolumeInfo, change: &ShareChange) -> OptionsChange {
    let failover = &before.options.failover;
    let share = before.share().cloned().unwrap_or_default();
    OptionsChange {
        protocol: Some(before.protocol()),
        failover: FailoverChange {
            owner: before.export.clone(),
            partner: failover.partner.clone(),
            no_partner: failover.partner.is_none(),
            floating_ip: failover.floating_ip,
            no_floating_ip: failover.floating_ip.is_none(),
            initiator_timeout_secs: None,
        },
        share: ShareChange {
            is_shared: Some(before.share().is_some()),
            revoke: &(&change.allow | &change.allow_read_only) - &share.allow,
            allow: share.allow,
            trust_root: Some(share.trust_root),
            allow_read_only: share.allow_read_only,
            // A cluster below feature level 7 would refuse these, even with their defaults.
            read_only: change.read_only.map(|_| share.read_only),
            any_port: change.any_port.map(|_| share.any_port),
            manage_gids: change.manage_gids.map(|_| share.manage_gids),
            nfs_4_2: change.nfs_4_2.map(|_| share.nfs_4_2),
        },
        ..OptionsChange::default()
    }
}

/// Refuses to let an initiator use a share's volume, which only its server may mount.
pub(super) fn check_not_share(volume: &VolumeInfo) -> Result {
    if volume.share().is_none() {
        return Ok(());
    }
    Err(ErrorKind::WrongState
        .error(format!(
            "volume {} is a share, so no initiator may log in to it",
            volume.name
        ))
        .next(
            "add the host's network to the share's list and mount it over NFS, or unshare the \
             volume",
        ))
}

#[cfg(test)]
mod tests {
    use proto_cluster::level::Software;

    use super::*;
    use crate::admin::tests::cluster;

    #[test]
    fn only_a_blank_share_is_removed_after_a_failure() {
        let mut status = cluster(&[]);
        let id = status.view.volumes[0].id;
        assert!(!is_disposable(&status, id));
        for is_blank in [false, true] {
            status.view.volumes[0].options.share = Some(ShareOptions {
                is_blank,
                ..ShareOptions::default()
            });
            assert_eq!(is_disposable(&status, id), is_blank);
        }
    }

    #[test]
    fn new_share_gets_nfs_4_2_only_if_the_cluster_and_its_gateways_have_it() {
        for (cluster_level, gateway_level, expected) in [(7, 7, true), (6, 7, false), (7, 6, false)]
        {
            let mut status = cluster(&[("a", "10.0.0.1", "10.0.0.1")]);
            status.view.feature_level = FeatureLevel(cluster_level);
            status.gateways[0].software = Some(Software {
                level: FeatureLevel(gateway_level),
                ..Software::current()
            });
            assert_eq!(allows_nfs_4_2(&status), expected);
        }
    }

    #[test]
    fn undoing_restores_a_block_volume_and_an_undeleted_share() {
        let old: IpNet = "10.0.0.0/24".parse().unwrap();
        let mut change = OptionsChange::default();
        change.share.is_shared = Some(true);
        change.share.allow = [old, "10.0.1.0/24".parse().unwrap()].into();
        change.share.allow_read_only = [old, "10.0.2.0/24".parse().unwrap()].into();
        change.share.trust_root = Some(true);
        change.share.read_only = Some(true);
        change.failover.floating_ip = "10.0.0.50/24".parse().ok();
        let undeleted = ShareOptions {
            allow: [old].into(),
            ..ShareOptions::default()
        };
        for share in [None, Some(undeleted)] {
            let mut before = cluster(&[]).view.volumes.remove(0);
            before.options.share = share;
            let shared = before.options.changed(&change);
            assert_eq!(
                shared.changed(&undoing(&before, &change.share)),
                before.options
            );
        }
    }
}
