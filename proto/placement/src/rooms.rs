//! The space that the pools have left, and what a replica takes of it.

use std::collections::BTreeMap;

use proto_base::id::NodeId;
use proto_base::limits::BLOCK_SIZE;
use proto_base::pool::footprint::container_bytes;
use proto_cluster::cluster::{ClusterView, Pool, ReplicaInfo, VolumeInfo};

use crate::demand::reservations;

/// Largest chunk size, in bytes. An initiator's request does not usefully span more.
pub const MAX_CHUNK: u32 = 16 << 20;
/// The free space that a replica needs for its first snapshot area, in a directory and on LVM.
const FIRST_AREA_BYTES: u64 = 32 << 20;
const FIRST_LVM_AREA_BYTES: u64 = 256 << 20;

/// A pool's unallocated space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// Bytes not yet allocated to replicas.
    pub bytes: u64,
    /// An LVM pool's extent size; 0 for a directory.
    pub extent_bytes: u64,
}

/// The [`Room`] of each node's pools.
pub type Rooms = BTreeMap<NodeId, BTreeMap<String, Room>>;

impl Room {
    /// Bytes that a replica of `size` bytes takes. A logical volume also holds the replica's
    /// metadata, in whole extents.
    #[doc(hidden)]
    pub fn cost(self, size: u64) -> u64 {
        match self.extent_bytes {
            0 => size,
            extent => container_bytes(size / BLOCK_SIZE)
                .div_ceil(extent)
                .saturating_mul(extent),
        }
    }
}

/// The pools' capacities less the cost of the replicas placed there, and less the room that resizes
/// have reserved. A closed or drained pool has no room.
pub fn rooms(view: &ClusterView) -> Rooms {
    rooms_beside(view, view.volumes.iter())
}

/// Like [`rooms`], with `volumes` in place of the view's own.
pub fn rooms_beside<'a>(
    view: &ClusterView,
    volumes: impl Iterator<Item = &'a VolumeInfo>,
) -> Rooms {
    let volumes: Vec<&VolumeInfo> = volumes.collect();
    let mut rooms = unreserved_rooms(view, volumes.iter().copied());
    for ((node, pool), bytes) in reservations(view, volumes.into_iter()) {
        if let Some(room) = rooms.get_mut(&node).and_then(|pools| pools.get_mut(&pool)) {
            room.bytes = room.bytes.saturating_sub(bytes);
        }
    }
    rooms
}

/// Like [`rooms_beside`], as if no resize had reserved room.
pub(crate) fn unreserved_rooms<'a>(
    view: &ClusterView,
    volumes: impl Iterator<Item = &'a VolumeInfo>,
) -> Rooms {
    let mut rooms = Rooms::new();
    for pool in &view.pools {
        let (closed, extent_bytes) = pool
            .detail
            .as_ref()
            .map_or((false, 0), |detail| (detail.closed, detail.extent_bytes));
        let closed = closed || view.healing.drain_of(pool.node, &pool.name).is_some();
        let room = Room {
            bytes: if closed { 0 } else { pool.capacity },
            extent_bytes,
        };
        rooms
            .entry(pool.node)
            .or_default()
            .insert(pool.name.clone(), room);
    }
    let is_free = |volume: &VolumeInfo, replica: &ReplicaInfo| {
        let is_own = |pool: &&Pool| pool.node == replica.node && pool.name == replica.pool;
        volume.snapshots.is_sparse()
            && view
                .pools
                .iter()
                .find(is_own)
                .is_some_and(|pool| !is_charged(volume, pool))
    };
    // The trash gives up its space on demand; see `shortage`.
    let volumes = volumes.filter(|volume| !volume.lifecycle.reclaimable);
    for (volume, mirror) in volumes.flat_map(|it| it.mirrors.iter().map(move |mirror| (it, mirror)))
    {
        for replica in mirror.placed().filter(|replica| !is_free(volume, replica)) {
            if let Some(room) = rooms
                .get_mut(&replica.node)
                .and_then(|pools| pools.get_mut(&replica.pool))
            {
                room.bytes = room.bytes.saturating_sub(room.cost(mirror.size));
            }
        }
    }
    rooms
}

/// Whether the pool's replicas take all of their space when they are created. A thin pool reports
/// its physical size.
pub fn is_thick(pool: &Pool) -> bool {
    pool.detail
        .as_ref()
        .is_some_and(|detail| detail.extent_bytes > 0 && detail.physical_bytes == 0)
}

/// Whether a replica of the volume counts against the pool's capacity. An unflattened clone does so
/// only in a thick pool.
pub fn is_charged(volume: &VolumeInfo, pool: &Pool) -> bool {
    !volume.snapshots.is_sparse() || is_thick(pool)
}

/// The free space that one replica of the volume needs in the pool to begin a snapshot.
pub fn area_bytes(pool: &Pool, volume: &VolumeInfo) -> u64 {
    if volume.snapshots.layers > 0 {
        existing_area_bytes(pool)
    } else {
        new_area_bytes(pool)
    }
}

/// The free space that a replica with a snapshot area needs to begin a snapshot.
pub fn existing_area_bytes(pool: &Pool) -> u64 {
    new_area_bytes(pool) / 2
}

/// The free space that a replica without a snapshot area needs to begin a snapshot.
pub fn new_area_bytes(pool: &Pool) -> u64 {
    let is_lvm = pool
        .detail
        .as_ref()
        .is_some_and(|detail| detail.extent_bytes > 0);
    if is_lvm {
        FIRST_LVM_AREA_BYTES
    } else {
        FIRST_AREA_BYTES
    }
}
