//! What a growing volume takes of each pool: now, while its replicas move, and at its new size.

use std::collections::BTreeMap;

use proto_base::id::NodeId;
use proto_cluster::cluster::*;

use crate::layout::{Spot, projected};
use crate::rooms::{Room, is_charged, is_thick, new_area_bytes};

/// One volume's use of one pool, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Demand {
    /// Every placed replica at the present size, tombstones included.
    pub now: u64,
    /// The growth of the defined replicas, if none of them leaves.
    pub growth: u64,
    /// The replicas that have yet to move here, at the present size.
    pub arriving: u64,
    /// The replicas that are here after all moves, at the new size.
    pub after: u64,
    /// Some of those replicas need more room here than they have.
    needs_more: bool,
}

impl Demand {
    /// Adds a replica of the mirror that moves to the pool, and then grows to `new_size`.
    pub fn add_arrival(
        &mut self,
        volume: &VolumeInfo,
        pool: &Pool,
        mirror: &MirrorInfo,
        new_size: u64,
    ) {
        // A thick pool's capacity shrinks by the extents that its snapshot areas take.
        let has_area = is_thick(pool) && volume.snapshots.layers > 0;
        let area = if has_area { new_area_bytes(pool) } else { 0 };
        self.arriving += cost(volume, pool, mirror.size) + area;
        self.after += cost(volume, pool, new_size) + area;
        self.needs_more |= is_charged(volume, pool);
    }

    /// Whether the plan works if the other volumes leave `room` bytes. A copy never counts on the
    /// room of a replica that leaves, so no two moves wait for each other.
    pub fn fits(self, room: u64) -> bool {
        let can_copy = self.arriving == 0 || self.now + self.arriving <= room;
        can_copy && (!self.needs_more || self.after <= room)
    }

    /// The bytes that the volume's request holds beyond its placed replicas.
    pub fn reserved(self, volume: &VolumeInfo) -> u64 {
        if volume.resize.target.is_some() {
            return self.growth;
        }
        self.arriving.max(self.after.saturating_sub(self.now))
    }
}

pub(crate) fn find_pool<'a>(view: &'a ClusterView, node: NodeId, name: &str) -> Option<&'a Pool> {
    view.pools
        .iter()
        .find(|pool| pool.node == node && pool.name == name)
}

pub(crate) fn has_failed(pool: &Pool) -> bool {
    pool.capacity == 0 || pool.detail.as_ref().is_some_and(|detail| detail.closed)
}

fn extent_bytes(pool: &Pool) -> u64 {
    pool.detail.as_ref().map_or(0, |detail| detail.extent_bytes)
}

fn cost(volume: &VolumeInfo, pool: &Pool, size: u64) -> u64 {
    if !is_charged(volume, pool) {
        return 0;
    }
    let room = Room {
        bytes: pool.capacity,
        extent_bytes: extent_bytes(pool),
    };
    room.cost(size)
}

/// The volume's demands if it makes the `moves` that have not begun, and grows to `size` bytes.
pub(crate) fn demands(
    view: &ClusterView,
    volume: &VolumeInfo,
    size: u64,
    moves: &[ResizeMove],
) -> BTreeMap<Spot, Demand> {
    let mut demands = BTreeMap::<Spot, Demand>::new();
    for (mirror, new_size) in volume.mirrors_at(size) {
        let changed = projected(mirror);
        for replica in mirror.placed() {
            let is_kept = changed.replica(replica.id).is_some();
            let planned = moves.iter().find(|it| is_kept && it.replica == replica.id);
            if let Some(pool) = planned.and_then(|it| find_pool(view, it.node, &it.pool)) {
                let demand = demands.entry((pool.node, pool.name.clone())).or_default();
                demand.add_arrival(volume, pool, mirror, new_size);
            }
            let Some(pool) = find_pool(view, replica.node, &replica.pool) else {
                continue;
            };
            let present = cost(volume, pool, mirror.size);
            let allocated = if has_failed(pool) && !mirror.is_in_sync(replica.id) {
                // A failed pool has no room, but only an in-sync replica holds up the resize.
                new_size
            } else if extent_bytes(pool) > 0 {
                // A failed resize may have left the logical volume extended.
                volume.storage_of(mirror, replica.id).max(mirror.size)
            } else {
                mirror.size
            };
            let growth = cost(volume, pool, new_size).saturating_sub(cost(volume, pool, allocated));
            let demand = demands.entry((pool.node, pool.name.clone())).or_default();
            demand.now += present;
            if mirror.replica(replica.id).is_some() {
                demand.growth += growth;
            }
            if is_kept && planned.is_none() {
                demand.after += present + growth;
                demand.needs_more |= growth > 0;
            }
        }
    }
    demands
}

pub(crate) fn is_growing(volume: &VolumeInfo) -> bool {
    volume.state == VolumeState::Ready && volume.resize.requested().is_some()
}

/// The demands of the volume's recorded request.
pub(crate) fn recorded_demands(view: &ClusterView, volume: &VolumeInfo) -> BTreeMap<Spot, Demand> {
    let size = volume.resize.requested().unwrap_or(volume.size);
    demands(view, volume, size, volume.resize.moves())
}

/// The bytes that the resizes of these volumes have reserved in each pool.
pub(crate) fn reservations<'a>(
    view: &ClusterView,
    volumes: impl Iterator<Item = &'a VolumeInfo>,
) -> BTreeMap<Spot, u64> {
    let mut reserved = BTreeMap::<Spot, u64>::new();
    for volume in volumes.filter(|volume| is_growing(volume)) {
        for (spot, demand) in recorded_demands(view, volume) {
            let total = reserved.entry(spot).or_default();
            *total = total.saturating_add(demand.reserved(volume));
        }
    }
    reserved
}
