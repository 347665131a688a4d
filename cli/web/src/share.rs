//! A volume's share, as the API and the dashboard show it.

use cli_api::shares::Share;
use client_admin::admin::{ShareState, share_state};
use proto_cluster::cluster::{ClusterStatus, NFS_PORT, VolumeInfo};

/// Returns `None` unless the volume is a share.
pub(crate) fn describe(status: &ClusterStatus, volume: &VolumeInfo) -> Option<Share> {
    if volume.is_deleted() {
        return None;
    }
    let options = volume.share()?;
    let state = share_state(status, volume);
    let served = state.served();
    let port = if volume.options.failover.floating_ip.is_some() {
        NFS_PORT
    } else {
        options.port
    };
    Some(Share {
        state: state.word().to_owned(),
        addresses: status.view.share_addresses(volume),
        port,
        allow: options.allow.iter().map(ToString::to_string).collect(),
        trust_root: options.trust_root,
        allow_read_only: options
            .allow_read_only
            .iter()
            .map(ToString::to_string)
            .collect(),
        read_only: options.read_only,
        any_port: options.any_port,
        manage_gids: options.manage_gids,
        nfs_4_2: options.nfs_4_2,
        clients: served.map(|it| it.clients),
        size_bytes: served.map(|it| it.size_bytes),
        used_bytes: served.map(|it| it.used_bytes),
        reason: state.reason().map(|reason| reason.cause.clone()),
    })
}

/// Keeps only the settings, for a status that is out of date.
pub(crate) fn without_state(share: Share) -> Share {
    Share {
        state: ShareState::Unknown.word().to_owned(),
        clients: None,
        size_bytes: None,
        used_bytes: None,
        reason: None,
        ..share
    }
}
