//! The leader's checks before a volume grows.

use std::collections::BTreeMap;

use node_metadata::Command;
use node_metadata::state::resize::{ResizeCommand, check_size};
use proto_base::id::{NodeId, VolumeId};
use proto_base::limits::BLOCK_SIZE;
use proto_base::pool::footprint::container_bytes;
use proto_cluster::cluster::{
    ClusterStatus, ClusterView, Refusal, Refused, VolumeInfo, VolumeResize,
};
use proto_cluster::level::FeatureLevel;
use proto_placement::rooms::{is_charged, rooms};
use proto_placement::shortage::{trash_in_pool, with_empty_trash};

/// The command that asks for `size` bytes, if the cluster can provide them.
///
/// # Errors
/// The size is invalid, a pool lacks room, or the cluster or the volume's gateway is too old.
pub fn request(status: &ClusterStatus, volume: VolumeId, size: u64) -> Result<Command, Refused> {
    status
        .view
        .feature_level
        .check_feature(FeatureLevel::HEALING, "resizing a volume")?;
    if let Some(volume) = status
        .view
        .volume(volume)
        .filter(|volume| volume.resize.target != Some(size))
    {
        check_size(volume, size)?;
        check_room(&status.view, volume, size)?;
        let grown = VolumeInfo {
            resize: VolumeResize {
                grown: true,
                ..Default::default()
            },
            ..volume.clone()
        };
        let serves =
            |name: &str| [volume.export.as_deref(), volume.session.owner()].contains(&Some(name));
        for gateway in status
            .gateways
            .iter()
            .filter(|gateway| serves(&gateway.name))
        {
            gateway
                .software
                .iter()
                .try_for_each(|software| grown.check_gateway(&gateway.name, software))?;
        }
    }
    let absent = status
        .members
        .iter()
        .filter(|member| !member.up)
        .map(|member| member.id)
        .collect();
    Ok(Command::Resize(ResizeCommand::Request {
        volume,
        size,
        absent,
    }))
}

/// The entries of the trash that keep the volume from growing to `size` bytes, oldest first.
pub fn trash_in_way(view: &ClusterView, volume: VolumeId, size: u64) -> Vec<VolumeId> {
    let Some(volume) = view.volume(volume) else {
        return Vec::new();
    };
    match first_lack(view, volume, size) {
        Some(lack) if first_lack(&with_empty_trash(view), volume, size).is_none() => {
            trash_in_pool(view, lack.node, &lack.pool, 0)
        }
        _ => Vec::new(),
    }
}

/// A pool that has too little room.
struct Lack {
    node: NodeId,
    pool: String,
    wanted: u64,
    available: u64,
}

fn check_room(view: &ClusterView, volume: &VolumeInfo, size: u64) -> Result<(), Refused> {
    let Some(Lack {
        node,
        pool,
        wanted,
        available,
    }) = first_lack(view, volume, size)
    else {
        return Ok(());
    };
    let node = view
        .member(node)
        .map_or_else(|| node.to_string(), |member| member.name.clone());
    Err(Refusal::NoSpace {
        place: format!("pool {pool} of {node}"),
        wanted,
        available,
    }
    .into())
}

/// A failed pool has no room, but does not hold up the resize unless it has an in-sync replica.
fn first_lack(view: &ClusterView, volume: &VolumeInfo, size: u64) -> Option<Lack> {
    let rooms = rooms(view);
    let mut needs = BTreeMap::new();
    for (mirror, new) in volume.mirrors_at(size) {
        for replica in &mirror.replicas {
            let pool = view
                .pools
                .iter()
                .find(|pool| (pool.node, &pool.name) == (replica.node, &replica.pool));
            let Some((pool, detail)) =
                pool.map(|pool| (pool, pool.detail.clone().unwrap_or_default()))
            else {
                continue;
            };
            if (detail.closed || pool.capacity == 0)
                && !mirror.in_sync.members.contains(&replica.id)
            {
                continue;
            }
            if !is_charged(volume, pool) {
                continue;
            }
            let cost =
                |size| container_bytes(size / BLOCK_SIZE).next_multiple_of(detail.extent_bytes);
            *needs.entry((pool.node, &pool.name)).or_insert(0) += match detail.extent_bytes {
                0 => new.saturating_sub(mirror.size),
                // A failed resize may have left the logical volume extended.
                _ => cost(new)
                    .saturating_sub(cost(volume.storage_of(mirror, replica.id).max(mirror.size))),
            };
        }
    }
    for ((node, pool), wanted) in needs {
        let available = rooms
            .get(&node)
            .and_then(|pools| pools.get(pool))
            .map_or(0, |room| room.bytes);
        if wanted > available {
            return Some(Lack {
                node,
                pool: pool.clone(),
                wanted,
                available,
            });
        }
    }
    None
}
