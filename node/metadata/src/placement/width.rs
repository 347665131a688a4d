//! Chooses the number of mirrors of a volume whose request has [`VolumeSpec::AUTO`].
//!
//! One mirror for each pool of a node uses every disk. A further mirror only adds logs and flushes
//! to the same disks.

use proto_base::limits::MAX_MIRRORS;
use proto_cluster::cluster::{HealingView, Refused, VolumeSpec};

use super::{MAX_FILE_MIRROR_SIZE, MirrorPlan, Rooms, place_in_zones};

/// The spec with the number of mirrors to try first. Its other parameters must be valid.
pub(super) fn preferred(spec: &VolumeSpec, rooms: &Rooms) -> VolumeSpec {
    if spec.stripes != VolumeSpec::AUTO {
        return spec.clone();
    }
    let mut pools: Vec<usize> = rooms
        .values()
        .map(|pools| pools.values().filter(|it| it.bytes > 0).count())
        .collect();
    pools.sort_unstable();
    // Enough nodes for a mirror have at least this many pools.
    let disks = pools
        .into_iter()
        .nth_back(spec.replicas as usize - 1)
        .unwrap_or(0) as u64;
    let stripes = disks
        .min(VolumeSpec::DEFAULT_STRIPES.into())
        .max(spec.size.div_ceil(MAX_FILE_MIRROR_SIZE));
    VolumeSpec {
        stripes: stripes.clamp(1, widest(spec).into()) as u32,
        ..spec.clone()
    }
}

/// A mirror holds at least one chunk.
fn widest(spec: &VolumeSpec) -> u32 {
    spec.size
        .div_ceil(spec.chunk_size.into())
        .min(MAX_MIRRORS as u64) as u32
}

/// Places a volume. If the number of mirrors is open and the preferred number does not fit, it
/// takes the next that does.
pub(super) fn place(
    spec: &VolumeSpec,
    rooms: &Rooms,
    healing: &HealingView,
) -> Result<Vec<MirrorPlan>, Refused> {
    let first = preferred(spec, rooms);
    let placed = place_in_zones(&first, rooms, healing);
    let free: u128 = rooms
        .values()
        .flat_map(|pools| pools.values())
        .map(|room| u128::from(room.bytes))
        .sum();
    let may_fit = free >= u128::from(spec.size) * u128::from(spec.replicas);
    if placed.is_ok() || spec.stripes != VolumeSpec::AUTO || !may_fit {
        return placed;
    }
    let attempt = |stripes| {
        place_in_zones(
            &VolumeSpec {
                stripes,
                ..first.clone()
            },
            rooms,
            healing,
        )
        .ok()
    };
    (first.stripes + 1..=widest(spec))
        .find_map(attempt)
        .map_or(placed, Ok)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proto_base::id::NodeId;
    use proto_placement::rooms::Room;

    use super::*;
    use crate::state::tests::spec;

    /// The mirrors of a three-way volume, and the pools that it uses. Each node has pools of the
    /// given sizes.
    fn placed(size_mib: u64, stripes: u32, nodes: &[&[u64]]) -> Option<(usize, usize)> {
        let pool = |(at, mib): (usize, &u64)| {
            (
                format!("p{at}"),
                Room {
                    bytes: *mib << 20,
                    extent_bytes: 0,
                },
            )
        };
        let mut rooms = Rooms::new();
        for (node, pools) in (1..).zip(nodes) {
            rooms.insert(NodeId(node), pools.iter().enumerate().map(pool).collect());
        }
        let spec = VolumeSpec {
            size: size_mib << 20,
            stripes,
            chunk_size: 1 << 20,
            ..spec()
        };
        let plans = place(&spec, &rooms, &HealingView::default()).ok()?;
        let pools: BTreeSet<_> = plans.iter().flat_map(|plan| &plan.places).collect();
        Some((plans.len(), pools.len()))
    }

    const AUTO: u32 = VolumeSpec::AUTO;
    const ONE: &[u64] = &[100];
    const FIVE: &[u64] = &[100; 5];
    const EIGHT: &[u64] = &[100; 8];

    #[test]
    fn a_volume_gets_one_mirror_for_each_pool_of_a_node_up_to_five() {
        assert_eq!(placed(50, AUTO, &[FIVE; 3]), Some((5, 15)));
        assert_eq!(placed(50, AUTO, &[ONE; 3]), Some((1, 3)));
        assert_eq!(placed(50, AUTO, &[FIVE, FIVE, ONE]), Some((1, 3)));
        assert_eq!(placed(50, AUTO, &[EIGHT; 3]), Some((5, 15)));
        assert_eq!(
            placed(2, AUTO, &[FIVE; 3]),
            Some((2, 6)),
            "no mirror without a chunk"
        );
    }

    #[test]
    fn a_volume_gets_more_mirrors_only_if_its_size_needs_them() {
        assert_eq!(placed(700, AUTO, &[EIGHT; 3]), Some((7, 21)));
        assert_eq!(placed(200, AUTO, &[ONE; 6]), Some((2, 6)));
        let huge: &[u64] = &[100 << 20];
        assert_eq!(placed(20 << 20, AUTO, &[huge; 3]), Some((2, 3)));
        assert_eq!(placed(101, AUTO, &[ONE; 3]), None);
    }

    #[test]
    fn a_requested_number_of_mirrors_is_never_changed() {
        assert_eq!(placed(50, 5, &[ONE; 3]), Some((5, 3)));
        assert_eq!(placed(700, 5, &[EIGHT; 3]), None);
    }
}
