//! The space that snapshots and clones need. The leader checks it, so these figures may change
//! between versions.

use std::collections::BTreeMap;

use proto_base::id::{NodeId, VolumeId};
use proto_cluster::cluster::{
    ClusterView, OverLimit, Pool, Refusal, Refused, VolumeInfo, VolumeSpec,
};
use proto_placement::rooms::{Rooms, area_bytes, is_charged, is_thick, new_area_bytes, rooms};

use super::mirror_size;
use crate::Metadata;

/// A pool is nearly full when less than 1/`NEARLY_FULL` of its capacity is free.
const NEARLY_FULL: u64 = 50;

/// Whether the pool is so full that the leader needs to know which of its areas have room of their
/// own.
pub fn is_nearly_full(pool: &Pool, replicas: usize) -> bool {
    pool.free
        < (pool.capacity / NEARLY_FULL).max(new_area_bytes(pool).saturating_mul(replicas as u64))
}

fn find_pool<'a>(view: &'a ClusterView, node: NodeId, name: &str) -> Option<&'a Pool> {
    view.pools
        .iter()
        .find(|pool| pool.node == node && pool.name == name)
}

/// The rooms in which to place a clone. It fits any open pool that is neither thick nor full, and
/// prefers those that have the most free space for each clone.
pub fn rooms_for_clone(view: &ClusterView, spec: &VolumeSpec) -> Rooms {
    let mut clones: BTreeMap<(NodeId, &str), u64> = BTreeMap::new();
    let sparse = view
        .volumes
        .iter()
        .filter(|volume| volume.snapshots.is_sparse());
    for replica in sparse
        .flat_map(|volume| &volume.mirrors)
        .flat_map(|mirror| mirror.kept())
    {
        *clones.entry((replica.node, &replica.pool)).or_default() += 1;
    }
    let mut rooms = rooms(view);
    for pool in view.pools.iter().filter(|pool| !is_thick(pool)) {
        let is_closed = pool.detail.as_ref().is_some_and(|detail| detail.closed)
            || view.healing.drain_of(pool.node, &pool.name).is_some();
        let room = rooms
            .get_mut(&pool.node)
            .and_then(|pools| pools.get_mut(&pool.name));
        if let Some(room) = room
            && !is_closed
            && pool.free > 0
        {
            let share =
                pool.free / (1 + clones.get(&(pool.node, pool.name.as_str())).unwrap_or(&0));
            room.bytes = room
                .cost(mirror_size(spec, 0))
                .saturating_mul(spec.stripes.into())
                .saturating_add(share);
        }
    }
    rooms
}

/// Checks that a clone's pools can be charged its full size.
pub fn check_flatten(view: &ClusterView, volume: &VolumeInfo) -> Result<(), Refused> {
    let rooms = rooms(view);
    let mut needs = BTreeMap::new();
    for mirror in &volume.mirrors {
        // A failed pool has no room, but its replica is going to be rebuilt elsewhere.
        let pools = mirror
            .kept()
            .filter_map(|replica| find_pool(view, replica.node, &replica.pool));
        for pool in pools.filter(|pool| pool.capacity > 0 && !is_charged(volume, pool)) {
            let room = rooms[&pool.node][&pool.name];
            needs
                .entry((pool.node, &pool.name))
                .or_insert((0, room.bytes))
                .0 += room.cost(mirror.size);
        }
    }
    let Some(((node, pool), (wanted, available))) =
        needs.into_iter().find(|(_, (wanted, room))| wanted > room)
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

#[doc(hidden)]
impl Metadata {
    /// Each pool in which the volumes' areas must grow, with the free space that a snapshot of them
    /// needs there. Replicas that are out of sync or on nodes that are down do not count, because
    /// the snapshot does not wait for them.
    fn area_needs(
        &self,
        volumes: &[VolumeId],
        is_up: &impl Fn(NodeId) -> bool,
    ) -> Vec<(&Pool, u64)> {
        let mut needs = BTreeMap::new();
        for volume in volumes
            .iter()
            .filter_map(|volume| self.volumes().get(volume))
        {
            let in_sync = volume
                .mirrors
                .iter()
                .flat_map(|m| m.replicas.iter().filter(|it| m.is_in_sync(it.id)));
            for replica in in_sync.filter(|replica| is_up(replica.node)) {
                let Some(pool) = self.pool(replica.node, &replica.pool) else {
                    continue;
                };
                let is_spare = pool
                    .detail
                    .as_ref()
                    .is_some_and(|detail| detail.spare_areas.contains(&replica.id));
                // A pool without capacity has failed, and its replicas leave their sets.
                if pool.capacity > 0 && !is_spare {
                    let need = needs.entry((pool.node, &pool.name)).or_insert((pool, 0));
                    need.1 += area_bytes(pool, volume);
                }
            }
        }
        needs.into_values().collect()
    }

    /// Checks that a snapshot of the volumes has room to grow.
    pub fn check_areas(
        &self,
        volumes: &[VolumeId],
        is_up: impl Fn(NodeId) -> bool,
    ) -> Result<(), Refused> {
        let lacking = self
            .area_needs(volumes, &is_up)
            .into_iter()
            .find(|(pool, wanted)| pool.free < *wanted);
        let Some((pool, wanted)) = lacking else {
            return Ok(());
        };
        let node = self
            .members()
            .get(&pool.node)
            .map_or_else(|| pool.node.to_string(), |member| member.name.clone());
        Err(OverLimit::SnapshotArea {
            node,
            pool: pool.name.clone(),
            wanted,
            available: pool.free,
        }
        .into())
    }

    /// The volumes whose areas can hardly grow any more, if all of them are to be snapshotted.
    pub fn cramped(&self, volumes: &[VolumeId], is_up: impl Fn(NodeId) -> bool) -> Vec<VolumeId> {
        let mut full = self.area_needs(volumes, &is_up);
        full.retain(|(pool, wanted)| pool.free < (pool.capacity / NEARLY_FULL).max(*wanted));
        let is_cramped = |volume: &VolumeId| {
            let own = self.area_needs(&[*volume], &is_up);
            own.iter().any(|(pool, _)| {
                full.iter()
                    .any(|(it, _)| (it.node, &it.name) == (pool.node, &pool.name))
            })
        };
        volumes.iter().copied().filter(is_cramped).collect()
    }
}
