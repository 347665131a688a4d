//! Views in which an unchanged volume has only its id. A complete volume always has a name.

use proto_base::id::VolumeId;
use proto_cluster::check::{BadMessage, Checked, volume_id};
use proto_cluster::cluster::{ClusterView, VolumeInfo};

use crate::pb;

/// Asks a watch to send only the id of each volume that is the same as in its previous view. Older
/// members ignore it.
pub const ABRIDGE_HEADER: &str = "md99-abridge";

fn find(view: &ClusterView, id: VolumeId) -> Option<&VolumeInfo> {
    view.volumes
        .binary_search_by_key(&id, |volume| volume.id)
        .ok()
        .map(|at| &view.volumes[at])
}

/// The message of `view`, for a receiver that has `previous`.
pub fn abridge_view(view: &ClusterView, previous: &ClusterView) -> pb::ClusterView {
    let volumes = view.volumes.iter().map(|volume| {
        if find(previous, volume.id) == Some(volume) {
            pb::Volume {
                id: volume.id.into(),
                ..pb::Volume::default()
            }
        } else {
            volume.clone().into()
        }
    });
    let rest = ClusterView {
        name: view.name.clone(),
        members: view.members.clone(),
        pools: view.pools.clone(),
        backups: view.backups.clone(),
        gateways: view.gateways.clone(),
        volumes: Vec::new(),
        iqn_prefix: view.iqn_prefix.clone(),
        trash_ms: view.trash_ms,
        membership: view.membership.clone(),
        security: view.security.clone(),
        healing: view.healing.clone(),
        ..*view
    };
    pb::ClusterView {
        volumes: volumes.collect(),
        ..rest.into()
    }
}

/// Validates a view that may be abridged, and takes its unchanged volumes from `previous`.
///
/// # Errors
/// The message is invalid, or `previous` lacks such a volume.
pub fn complete_view(mut message: pb::ClusterView, previous: &ClusterView) -> Checked<ClusterView> {
    let mut volumes = Vec::with_capacity(message.volumes.len());
    for volume in std::mem::take(&mut message.volumes) {
        if volume.name.is_empty() {
            let known = find(previous, volume_id("volume id", &volume.id)?);
            volumes.push(
                known
                    .ok_or_else(|| BadMessage::new("volume", "is new and has no name"))?
                    .clone(),
            );
        } else {
            volumes.push(volume.try_into()?);
        }
    }
    Ok(ClusterView {
        volumes,
        ..message.try_into()?
    })
}
