//! Placement of a new volume's replicas: a pure function of the metadata, run by the leader.
//!
//! - A mirror's replicas go on distinct nodes.
//! - The first node is the one whose pool has the most free space. Mirror *m* starts *m* nodes further on. With more
//!   nodes than replicas, every node gets its share (RAID-1E across nodes). With equally many, each node holds one
//!   replica of each mirror.
//! - Within a node, the pool with the fewest replicas of this volume is chosen, so that the stripe spans all disks.
//!   Ties go to the most free space, then to the first name.
//! - Nodes without room for all remaining mirrors are used last.

use std::collections::BTreeMap;

use proto::cluster::{ClusterView, Refusal, VolumeSpec};
use proto::convert::check_name;
use proto::id::NodeId;
use proto::limits::{BLOCK_SIZE, MAX_MIRROR_SIZE, MAX_MIRRORS, MAX_REPLICAS};

use crate::store::container_bytes;

/// Largest chunk size, in bytes. An initiator's request does not usefully span more.
pub const MAX_CHUNK: u32 = 16 << 20;

/// Unallocated bytes per node and pool.
pub type Space = BTreeMap<NodeId, BTreeMap<String, u64>>;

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
    /// Bytes that a replica of `size` bytes takes. A logical volume also holds the replica's metadata, in whole extents.
    fn cost(self, size: u64) -> u64 {
        match self.extent_bytes {
            0 => size,
            extent => container_bytes(size / BLOCK_SIZE).div_ceil(extent).saturating_mul(extent),
        }
    }
}

/// The pools' capacities less the cost of the replicas placed there. A closed pool has no room.
pub fn rooms(view: &ClusterView) -> Rooms {
    let mut rooms = Rooms::new();
    for pool in &view.pools {
        let (closed, extent_bytes) =
            pool.detail.as_ref().map_or((false, 0), |detail| (detail.closed, detail.extent_bytes));
        let room = Room { bytes: if closed { 0 } else { pool.capacity }, extent_bytes };
        rooms.entry(pool.node).or_default().insert(pool.name.clone(), room);
    }
    for mirror in view.volumes.iter().flat_map(|volume| &volume.mirrors) {
        for replica in &mirror.replicas {
            if let Some(room) = rooms.get_mut(&replica.node).and_then(|pools| pools.get_mut(&replica.pool)) {
                room.bytes = room.bytes.saturating_sub(room.cost(mirror.size));
            }
        }
    }
    rooms
}

/// One mirror's size and the placement of its replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MirrorPlan {
    /// Size in bytes.
    pub size: u64,
    /// Each replica's node and pool. The nodes are distinct.
    pub places: Vec<(NodeId, String)>,
}

/// Validates the parts of a spec that do not depend on the cluster.
///
/// The state machine stores these refusals, so their text must not change (see [`super::state`]).
///
/// # Errors
/// [`Refusal::Invalid`], naming the invalid parameter.
pub fn check_spec(spec: &VolumeSpec) -> Result<(), Refusal> {
    check_name("volume name", &spec.name)?;
    let invalid = |what: &str, why: String| Err(Refusal::invalid(what, why));
    if spec.size == 0 {
        return invalid("size", "is 0".into());
    }
    if !spec.size.is_multiple_of(BLOCK_SIZE) {
        return invalid("size", format!("{} bytes is not a multiple of {BLOCK_SIZE}", spec.size));
    }
    if spec.replicas == 0 || spec.replicas as usize > MAX_REPLICAS {
        return invalid("replicas", format!("{} is not from 1 to {MAX_REPLICAS}", spec.replicas));
    }
    if spec.stripes == 0 || spec.stripes as usize > MAX_MIRRORS {
        return invalid("stripes", format!("{} is not from 1 to {MAX_MIRRORS}", spec.stripes));
    }
    let chunk = spec.chunk_size;
    if !chunk.is_power_of_two() || u64::from(chunk) < BLOCK_SIZE || chunk > MAX_CHUNK {
        return invalid("chunk size", format!("{chunk} is not a power of two from {BLOCK_SIZE} to {MAX_CHUNK}"));
    }
    if spec.min_in_sync == 0 || spec.min_in_sync > spec.replicas {
        return invalid("min-in-sync", format!("{} is not from 1 to {}", spec.min_in_sync, spec.replicas));
    }
    let largest = mirror_size(spec, 0);
    if largest > MAX_MIRROR_SIZE {
        return invalid("size", format!("a mirror would have {largest} bytes, at most {MAX_MIRROR_SIZE} are allowed"));
    }
    Ok(())
}

/// The size of mirror `index`: its share of the stripe, rounded up to whole chunks, and at least one chunk.
pub fn mirror_size(spec: &VolumeSpec, index: u32) -> u64 {
    let chunk = u64::from(spec.chunk_size);
    let chunks = spec.size.div_ceil(chunk);
    let width = u64::from(spec.stripes);
    let mine = chunks / width + u64::from(u64::from(index) < chunks % width);
    mine.max(1).saturating_mul(chunk)
}

/// Places a volume's replicas in directory pools.
///
/// # Errors
/// As [`place_in`].
pub fn place(spec: &VolumeSpec, space: &Space) -> Result<Vec<MirrorPlan>, Refusal> {
    let room = |(name, bytes): (&String, &u64)| (name.clone(), Room { bytes: *bytes, extent_bytes: 0 });
    place_in(spec, &space.iter().map(|(node, pools)| (*node, pools.iter().map(room).collect())).collect())
}

/// Places a volume's replicas.
///
/// # Errors
/// Any error of [`check_spec`], [`Refusal::TooFewNodes`], or [`Refusal::NoSpace`] with the sizes.
pub fn place_in(spec: &VolumeSpec, rooms: &Rooms) -> Result<Vec<MirrorPlan>, Refusal> {
    check_spec(spec)?;
    let mut left: Vec<(NodeId, BTreeMap<String, Room>)> =
        rooms.iter().filter(|(_, pools)| !pools.is_empty()).map(|(id, pools)| (*id, pools.clone())).collect();
    left.sort_by_key(|(_, pools)| std::cmp::Reverse(pools.values().map(|room| room.bytes).max()));
    let wanted = spec.replicas as usize;
    if left.len() < wanted {
        return Err(Refusal::TooFewNodes { wanted: spec.replicas, available: left.len() as u32 });
    }
    let mut plans: Vec<MirrorPlan> = Vec::new();
    for index in 0..spec.stripes {
        let size = mirror_size(spec, index);
        // Prefer nodes with room for all remaining mirrors. Otherwise small nodes might fill up together and leave too
        // few for the last mirrors. Among equals, each mirror starts at the next node.
        let remaining = u64::from(spec.stripes - index);
        let room = |at: usize| left[at].1.values().map(|room| room.bytes / room.cost(size)).sum::<u64>().min(remaining);
        let turn = |at: usize| (at + left.len() - index as usize % left.len()) % left.len();
        let mut taken: Vec<usize> = (0..left.len()).filter(|at| room(*at) > 0).collect();
        taken.sort_by_key(|at| (std::cmp::Reverse(room(*at)), turn(*at)));
        taken.truncate(wanted);
        taken.sort_by_key(|at| turn(*at));
        let mut places = Vec::new();
        for at in taken {
            let (node, pools) = &mut left[at];
            let earlier = || plans.iter().flat_map(|plan| &plan.places);
            let replicas_in = |pool: &str| earlier().filter(|place| place.0 == *node && place.1 == pool).count();
            let fitting = pools.iter_mut().filter(|(_, room)| room.bytes >= room.cost(size));
            let best = fitting.min_by_key(|(pool, room)| (replicas_in(pool), std::cmp::Reverse(room.bytes)));
            let (pool, room) = best.expect("the node has a pool with room");
            room.bytes -= room.cost(size);
            places.push((*node, pool.clone()));
        }
        if places.len() < wanted {
            let passed_over = left.iter().filter(|(node, _)| places.iter().all(|place| place.0 != *node));
            let roomiest = passed_over.flat_map(|(_, pools)| pools.values()).max_by_key(|room| room.bytes);
            let roomiest = roomiest.expect("there are as many nodes with pools as replicas");
            return Err(Refusal::NoSpace {
                place: format!(
                    "mirror {} of {} needs {wanted} nodes with enough space; the largest remaining pool",
                    index + 1,
                    spec.stripes
                ),
                wanted: roomiest.cost(size),
                available: roomiest.bytes,
            });
        }
        plans.push(MirrorPlan { size, places });
    }
    Ok(plans)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(size: u64, replicas: u32, stripes: u32) -> VolumeSpec {
        VolumeSpec {
            name: "tank".into(),
            size,
            replicas,
            stripes,
            chunk_size: 256 << 10,
            min_in_sync: 1,
            write_cache: true,
            export: None,
        }
    }

    fn space(nodes: u64, pools: u64, bytes: u64) -> Space {
        (1..=nodes).map(|n| (NodeId(n), (1..=pools).map(|p| (format!("p{p}"), bytes)).collect())).collect()
    }

    #[test]
    fn five_mirrors_take_one_of_five_pools_each() {
        let plans = place(&spec(5 << 30, 3, 5), &space(3, 5, 2 << 30)).unwrap();
        assert_eq!(plans.len(), 5);
        for node in 1..=3 {
            let mut pools: Vec<_> = plans
                .iter()
                .map(|plan| plan.places.iter().find(|(id, _)| *id == NodeId(node)).unwrap().1.clone())
                .collect();
            pools.sort();
            assert_eq!(pools, ["p1", "p2", "p3", "p4", "p5"]);
        }
    }

    fn disks(bytes: [u64; 5]) -> Rooms {
        let disk = |(n, bytes)| (format!("disk.{n}"), Room { bytes, extent_bytes: 4 << 20 });
        (1..=3).map(|node| (NodeId(node), (1..).zip(bytes).map(disk).collect())).collect()
    }

    #[test]
    fn a_stripe_spans_all_disks_although_one_could_hold_it() {
        let plans =
            place_in(&spec(75 << 30, 3, 5), &disks([16 << 30, 16 << 30, 500 << 30, 16 << 30, 16 << 30])).unwrap();
        let places: std::collections::BTreeSet<_> = plans.iter().flat_map(|plan| &plan.places).collect();
        assert_eq!(places.len(), 15);
    }

    #[test]
    fn a_logical_volume_needs_room_for_metadata_in_whole_extents() {
        let volume = spec(75 << 30, 3, 5);
        let Err(Refusal::NoSpace { wanted, .. }) = place_in(&volume, &disks([15 << 30; 5])) else { panic!("placed") };
        assert!(wanted > 15 << 30 && wanted.is_multiple_of(4 << 20), "{wanted}");
        assert!(place_in(&volume, &disks([wanted; 5])).is_ok());
        assert!(place_in(&volume, &disks([wanted - 1; 5])).is_err());
    }

    #[test]
    fn placed_replicas_are_charged_their_cost_and_closed_pools_have_no_room() {
        let mut view = crate::metadata::state::tests::Bench::ready().machine.view(false);
        for (pool, closed) in view.pools.iter_mut().zip([false, true]) {
            pool.capacity = 128 << 20;
            pool.detail = Some(proto::cluster::PoolDetail { extent_bytes: 32 << 20, closed, ..Default::default() });
        }
        let left: Vec<u64> = rooms(&view).values().map(|pools| pools["p1"].bytes).collect();
        assert_eq!(left, [96 << 20, 0, 3 << 20]);
    }

    #[test]
    fn mirrors_rotate_over_more_nodes_than_replicas() {
        let plans = place(&spec(5 << 30, 3, 5), &space(5, 1, 8 << 30)).unwrap();
        let mut per_node = BTreeMap::new();
        for plan in &plans {
            let mut nodes: Vec<_> = plan.places.iter().map(|(node, _)| *node).collect();
            nodes.sort();
            nodes.dedup();
            assert_eq!(nodes.len(), 3, "distinct nodes");
            for node in nodes {
                *per_node.entry(node).or_insert(0) += 1;
            }
        }
        assert!(per_node.values().all(|count| *count == 3), "{per_node:?}");
    }

    #[test]
    fn mirrors_hold_every_chunk_of_the_stripe() {
        for (size, stripes) in [(4096, 5), (256 << 10, 1), ((256 << 10) * 7 + 4096, 5), (1 << 30, 3)] {
            let spec = spec(size, 3, stripes);
            let chunk = u64::from(spec.chunk_size);
            let sizes: Vec<u64> = (0..stripes).map(|index| mirror_size(&spec, index)).collect();
            for c in 0..size.div_ceil(chunk) {
                let (mirror, within) = (c % u64::from(stripes), c / u64::from(stripes));
                assert!((within + 1) * chunk <= sizes[mirror as usize], "chunk {c} of {size}");
            }
            assert!(sizes.iter().all(|size| size.is_multiple_of(chunk)));
        }
    }

    #[test]
    fn impossible_placement_is_refused_with_the_sizes() {
        let three = space(3, 5, 1 << 30);
        let refused = |spec: VolumeSpec, space: &Space| place(&spec, space).unwrap_err();
        assert_eq!(
            refused(spec(1 << 30, 3, 1), &space(2, 5, 2 << 30)),
            Refusal::TooFewNodes { wanted: 3, available: 2 }
        );
        assert!(matches!(
            refused(spec(6 << 30, 3, 5), &three),
            Refusal::NoSpace { wanted, available: 1073741824, .. } if wanted == (6u64 << 30).div_ceil(5 << 18) << 18
        ));
        for (bad, what) in [
            (spec(0, 3, 5), "size"),
            (spec(4097, 3, 5), "size"),
            (spec(u64::MAX - 4095, 3, 1), "size"),
            (spec(4096, 0, 5), "replicas"),
            (spec(4096, 6, 5), "replicas"),
            (spec(4096, 3, 0), "stripes"),
            (spec(4096, 3, 33), "stripes"),
            (VolumeSpec { chunk_size: 5000, ..spec(4096, 3, 5) }, "chunk size"),
            (VolumeSpec { min_in_sync: 4, ..spec(4096, 3, 5) }, "min-in-sync"),
            (VolumeSpec { name: "a/b".into(), ..spec(4096, 3, 5) }, "volume name"),
        ] {
            assert!(matches!(refused(bad, &three), Refusal::Invalid { what: found, .. } if found == what), "{what}");
        }
    }

    #[test]
    fn single_mirror_volumes_fill_all_nodes_evenly() {
        let mut space = space(5, 1, 8 << 30);
        for _ in 0..5 {
            for (node, pool) in &place(&spec(1 << 30, 3, 1), &space).unwrap()[0].places {
                *space.get_mut(node).unwrap().get_mut(pool).unwrap() -= 1 << 30;
            }
        }
        assert!(space.values().all(|pools| pools["p1"] == 5 << 30), "{space:?}");
    }

    #[test]
    fn small_nodes_are_not_chosen_together_while_large_ones_have_room() {
        let room = [100, 100, 50, 50].map(|size| BTreeMap::from([("p1".to_owned(), size << 20)]));
        let four: Space = (1..).map(NodeId).zip(room).collect();
        let plans = place(&spec(80 << 20, 3, 5), &four).unwrap();
        assert_eq!(plans.len(), 5);
    }

    #[test]
    fn full_node_is_skipped_while_others_have_room() {
        let mut four = space(4, 1, 1 << 30);
        four.get_mut(&NodeId(2)).unwrap().insert("p1".into(), 0);
        let plans = place(&spec(1 << 29, 3, 1), &four).unwrap();
        assert!(plans[0].places.iter().all(|(node, _)| *node != NodeId(2)));
    }

    #[test]
    fn every_mirror_has_at_least_one_chunk() {
        let plans = place(&spec(4096, 3, 5), &space(3, 5, 1 << 30)).unwrap();
        assert_eq!(plans.iter().map(|plan| plan.size).collect::<Vec<_>>(), [256 << 10; 5]);
    }

    #[test]
    fn chunk_is_at_least_one_block() {
        for (chunk_size, placed) in [(2048, false), (4096, true)] {
            let asked = VolumeSpec { chunk_size, ..spec(1 << 20, 3, 1) };
            assert_eq!(place(&asked, &space(3, 1, 1 << 30)).is_ok(), placed, "chunks of {chunk_size}");
        }
    }
}
