//! Which pools lack room, and by how much. The trash gives up its oldest entries there.
//!
//! Placement does not count what only the trash holds, so the trash never changes its result. A
//! pool is then *overcommitted* until the purged replicas are gone, and its node creates and
//! extends nothing in it meanwhile.

use std::collections::{BTreeMap, BTreeSet};

use proto_base::catalogue::MAX_ORIGINS;
use proto_base::id::{NodeId, VolumeId};
use proto_base::limits::BLOCK_SIZE;
use proto_base::pool::footprint::container_bytes;
use proto_cluster::cluster::{ClusterView, Pool, ReasonCode, VolumeInfo, VolumeState, trash_among};

use super::rooms::{Rooms, area_bytes, is_charged, is_thick, new_area_bytes};

/// The share of a pool that the trash leaves free for volumes that can grow into it. `status` asks
/// for the same reserve.
const RESERVE_PERCENT: u64 = 15;
/// The share of a pool that a drill leaves free beside the trash. It exceeds that reserve, and the
/// free share at which a thin pool is nearly full.
const DRILL_RESERVE_PERCENT: u64 = 25;
/// [`Shortage::needless`] examines no more entries than this.
const MAX_EXAMINED: usize = 64;

/// The bytes that a replica of `size` bytes needs in a pool.
type Need = fn(&VolumeInfo, u64, &Pool) -> u64;

/// The bytes that each pool lacks.
#[derive(Clone)]
pub struct Shortage {
    pools: BTreeMap<NodeId, BTreeMap<String, (Pool, u64)>>,
    /// What the deletion of a replica returns.
    freed: Need,
}

impl Shortage {
    /// The pools whose replicas exceed the capacity.
    pub fn of_capacity<'a>(pools: &[Pool], volumes: impl Iterator<Item = &'a VolumeInfo>) -> Self {
        // A closed pool has lost capacity to a fault, which is no reason to destroy anything.
        let is_closed = |pool: &Pool| pool.detail.as_ref().is_some_and(|detail| detail.closed);
        let lack = |pool: &Pool, wanted: u64| {
            if is_closed(pool) {
                0
            } else {
                wanted.saturating_sub(pool.capacity)
            }
        };
        Self::new(pools, volumes, charge, &lack, charge)
    }

    /// The pools that are too full for the writes and the scheduled snapshots of these volumes.
    pub fn of_free_space<'a>(
        pools: &[Pool],
        volumes: impl Iterator<Item = &'a VolumeInfo>,
    ) -> Self {
        let lack = |pool: &Pool, growth: u64| {
            let reserve = physical_bytes(pool) / 100 * RESERVE_PERCENT;
            let mut problems = pool
                .detail
                .iter()
                .flat_map(|detail| detail.problem_reasons());
            let is_full = problems
                .any(|it| matches!(it.code, ReasonCode::PoolFull | ReasonCode::PoolNearlyFull));
            growth
                .min(reserve)
                .saturating_sub(pool.free)
                .max(u64::from(is_full))
        };
        Self::new(pools, volumes, growth, &lack, |_, size, _| size)
    }

    /// The pools that lack the free space to begin a snapshot of these volumes.
    pub fn of_areas<'a>(pools: &[Pool], volumes: impl Iterator<Item = &'a VolumeInfo>) -> Self {
        let need: Need = |volume, _, pool| area_bytes(pool, volume);
        Self::new(
            pools,
            volumes,
            need,
            &|pool, wanted| wanted.saturating_sub(pool.free),
            |_, size, _| size,
        )
    }

    fn new<'a>(
        pools: &[Pool],
        volumes: impl Iterator<Item = &'a VolumeInfo>,
        need: Need,
        lack: &dyn Fn(&Pool, u64) -> u64,
        freed: Need,
    ) -> Self {
        let mut shortage = Self {
            pools: BTreeMap::new(),
            freed,
        };
        // A pool without capacity has failed.
        for pool in pools.iter().filter(|pool| pool.capacity > 0) {
            shortage
                .pools
                .entry(pool.node)
                .or_default()
                .insert(pool.name.clone(), (pool.clone(), 0));
        }
        for volume in volumes {
            shortage.update(volume, need, u64::saturating_add);
        }
        for (pool, bytes) in shortage.pools.values_mut().flat_map(BTreeMap::values_mut) {
            *bytes = lack(pool, *bytes);
        }
        shortage
    }

    fn update(&mut self, volume: &VolumeInfo, need: Need, combine: fn(u64, u64) -> u64) {
        for (node, name, size) in replicas(volume) {
            if let Some((pool, bytes)) = self
                .pools
                .get_mut(&node)
                .and_then(|pools| pools.get_mut(name))
            {
                *bytes = combine(*bytes, need(volume, size, pool));
            }
        }
    }

    fn lacking(&self, node: NodeId, name: &str) -> Option<&Pool> {
        self.pools
            .get(&node)?
            .get(name)
            .filter(|(_, bytes)| *bytes > 0)
            .map(|(pool, _)| pool)
    }

    /// Whether the deletion of the volume would return space to a pool that lacks some.
    pub fn is_eased_by(&self, volume: &VolumeInfo) -> bool {
        replicas(volume).any(|(node, name, size)| {
            self.lacking(node, name)
                .is_some_and(|pool| (self.freed)(volume, size, pool) > 0)
        })
    }

    /// Counts the volume as deleted.
    pub fn credit(&mut self, volume: &VolumeInfo) {
        self.update(volume, self.freed, u64::saturating_sub);
    }

    /// The entries that a purge from the oldest on would take, although the later entries that it
    /// also takes make enough room without them.
    pub fn needless(&self, oldest_first: &[&VolumeInfo]) -> BTreeSet<VolumeId> {
        let mut left = self.clone();
        let mut taken = Vec::new();
        for entry in oldest_first {
            if left.is_eased_by(entry) {
                left.credit(entry);
                taken.push(*entry);
            }
        }
        let mut needless = BTreeSet::new();
        for entry in taken.iter().rev().take(MAX_EXAMINED) {
            let mut left = self.clone();
            for other in &taken {
                if other.id != entry.id && !needless.contains(&other.id) {
                    left.credit(other);
                }
            }
            if !left.is_eased_by(entry) {
                needless.insert(entry.id);
            }
        }
        needless
    }
}

/// The size of a thin pool's disks, or any other pool's capacity.
fn physical_bytes(pool: &Pool) -> u64 {
    let reported = pool.detail.as_ref().map(|detail| detail.physical_bytes);
    reported.filter(|bytes| *bytes > 0).unwrap_or(pool.capacity)
}

/// The part of `rooms` that a drill can fill without causing a purge.
pub fn rooms_sparing_trash<'a>(
    rooms: &Rooms,
    pools: &[Pool],
    volumes: impl Iterator<Item = &'a VolumeInfo>,
) -> Rooms {
    let is_trash = |it: &&VolumeInfo| {
        it.lifecycle.trash.is_some()
            || it.lifecycle.reclaimable && it.state != VolumeState::Deleting
    };
    let trash: Vec<&VolumeInfo> = volumes.filter(is_trash).collect();
    let used: BTreeSet<(NodeId, &str)> = trash
        .iter()
        .flat_map(|it| replicas(it))
        .map(|(node, name, _)| (node, name))
        .collect();
    // `rooms` already counts the origin of a live clone.
    let uncounted = trash.iter().copied().filter(|it| it.lifecycle.reclaimable);
    let held = Shortage::new(pools, uncounted, charge, &|_, bytes| bytes, charge);
    let mut rooms = rooms.clone();
    for (pool, held_bytes) in held.pools.values().flat_map(BTreeMap::values) {
        if used.contains(&(pool.node, pool.name.as_str()))
            && let Some(room) = rooms
                .get_mut(&pool.node)
                .and_then(|pools| pools.get_mut(&pool.name))
        {
            let unused = room.bytes.saturating_sub(*held_bytes).min(pool.free);
            room.bytes = unused.saturating_sub(physical_bytes(pool) / 100 * DRILL_RESERVE_PERCENT);
        }
    }
    rooms
}

/// The node, the pool and the size of each replica. A growing replica has its new size.
fn replicas(volume: &VolumeInfo) -> impl Iterator<Item = (NodeId, &str, u64)> {
    volume
        .mirrors_at(volume.resize.target.unwrap_or(volume.size))
        .flat_map(|(mirror, size)| {
            mirror
                .placed()
                .map(move |replica| (replica.node, replica.pool.as_str(), size.max(mirror.size)))
        })
}

/// What placement charges.
fn charge(volume: &VolumeInfo, size: u64, pool: &Pool) -> u64 {
    match pool.detail.as_ref().map_or(0, |detail| detail.extent_bytes) {
        _ if !is_charged(volume, pool) => 0,
        0 => size,
        extent => container_bytes(size / BLOCK_SIZE).next_multiple_of(extent),
    }
}

/// The most free space that writes can take: for the replica unless it is allocated already, and
/// for its snapshot area.
fn growth(volume: &VolumeInfo, size: u64, pool: &Pool) -> u64 {
    size * (u64::from(!is_thick(pool)) + u64::from(volume.snapshots.layers > 0))
}

/// The node's pools in which purged replicas still occupy space that placement has given to other
/// replicas.
pub fn awaiting_room(view: &ClusterView, node: NodeId) -> BTreeSet<&str> {
    let purged = view
        .volumes
        .iter()
        .filter(|it| it.state == VolumeState::Deleting && it.lifecycle.reclaimable);
    let mut pools: BTreeSet<&str> = purged
        .flat_map(replicas)
        .filter(|it| it.0 == node)
        .map(|it| it.1)
        .collect();
    if !pools.is_empty() {
        let shortage = Shortage::of_capacity(&view.pools, view.volumes.iter());
        pools.retain(|pool| shortage.lacking(node, pool).is_some());
    }
    pools
}

/// The most space that purging one entry returns to a pool.
#[derive(Default)]
struct Holding {
    replica_bytes: u64,
    area_bytes: u64,
}

/// The origin of a live clone loses only its snapshots. An origin that only the trash needs goes
/// with its clone.
fn holding(view: &ClusterView, entry: &VolumeInfo, pool: &Pool) -> Holding {
    let chain = std::iter::successors(Some(entry), |volume| {
        view.volume(volume.snapshots.origin?.volume)
            .filter(|origin| origin.lifecycle.reclaimable)
    });
    let mut held = Holding::default();
    for volume in chain.take(MAX_ORIGINS + 1) {
        for (_, _, size) in
            replicas(volume).filter(|(node, name, _)| *node == pool.node && *name == pool.name)
        {
            let areas =
                (size + new_area_bytes(pool)).saturating_mul(volume.snapshots.layers.into());
            held.area_bytes = held.area_bytes.saturating_add(areas);
            if volume.lifecycle.reclaimable {
                held.replica_bytes = held.replica_bytes.saturating_add(size);
            }
        }
    }
    held
}

/// The view with the most room that an empty trash could give.
///
/// Placement already ignores the trash's replicas. It cannot ignore their use of free space, or
/// their snapshot areas, which reduce the capacity that a thick pool reports.
pub fn with_empty_trash(view: &ClusterView) -> ClusterView {
    let entries = trash_among(&view.volumes);
    let mut emptied = view.clone();
    for pool in emptied.pools.iter_mut().filter(|pool| pool.capacity > 0) {
        for (entry, _) in &entries {
            let held = holding(view, entry, pool);
            pool.free = pool
                .free
                .saturating_add(held.replica_bytes)
                .saturating_add(held.area_bytes);
            if is_thick(pool) {
                pool.capacity = pool.capacity.saturating_add(held.area_bytes);
            }
        }
    }
    emptied
}

/// The entries that hold snapshot areas in a pool, oldest first. Their replicas count too if the
/// pool lacks `free_bytes`.
pub fn trash_in_pool(
    view: &ClusterView,
    node: NodeId,
    name: &str,
    free_bytes: u64,
) -> Vec<VolumeId> {
    let Some(pool) = view
        .pools
        .iter()
        .find(|pool| pool.node == node && pool.name == name)
    else {
        return Vec::new();
    };
    let mut entries = trash_among(&view.volumes);
    entries.retain(|(entry, _)| {
        let held = holding(view, entry, pool);
        held.area_bytes > 0 || held.replica_bytes > 0 && pool.free < free_bytes
    });
    entries.into_iter().map(|(entry, _)| entry.id).collect()
}
