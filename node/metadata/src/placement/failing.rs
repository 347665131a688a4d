//! Keeps a new volume off failing disks, as far as space and zones allow.

use proto_cluster::cluster::{ClusterView, HealingView, Refused, VolumeSpec};

use super::{MirrorPlan, Rooms, width};

/// Places a volume, and leaves out each pool on a failing disk that the volume can do without.
pub(super) fn place(
    spec: &VolumeSpec,
    rooms: &Rooms,
    view: &ClusterView,
) -> Result<Vec<MirrorPlan>, Refused> {
    let healing = &view.healing;
    let mut plans = width::place(spec, rooms, healing)?;
    let mut rooms = rooms.clone();
    for pool in view.pools.iter().filter(|pool| pool.has_failing_disk()) {
        let Some(room) = rooms
            .get_mut(&pool.node)
            .and_then(|pools| pools.remove(&pool.name))
        else {
            continue;
        };
        match width::place(spec, &rooms, healing) {
            Ok(without) if crowding(&without, healing) <= crowding(&plans, healing) => {
                plans = without
            }
            _ => {
                rooms
                    .entry(pool.node)
                    .or_default()
                    .insert(pool.name.clone(), room);
            }
        }
    }
    Ok(plans)
}

/// The most other replicas of its mirror that any replica has in its zone.
fn crowding(plans: &[MirrorPlan], healing: &HealingView) -> usize {
    let mut most = 0;
    for plan in plans {
        for (node, _) in &plan.places {
            let others = plan
                .places
                .iter()
                .filter(|(other, _)| other != node && healing.share_zone(*node, *other));
            most = most.max(others.count());
        }
    }
    most
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proto_base::id::NodeId;
    use proto_placement::rooms::rooms;

    use super::*;
    use crate::state::tests::{pool, spec};

    /// The nodes on which a three-way volume uses a pool named `bad`, whose disk is failing.
    fn on_bad_pools(nodes: &[&[&str]], zones: &[&str]) -> Vec<u64> {
        let mut view = ClusterView::default();
        for (node, names) in (1..).zip(nodes) {
            for name in *names {
                let mut pool = pool(node, name, 1 << 40);
                pool.detail.get_or_insert_default().on_failing_disk = *name == "bad";
                view.pools.push(pool);
            }
        }
        view.healing.zones = (1..)
            .map(NodeId)
            .zip(zones.iter().map(ToString::to_string))
            .collect();
        let spec = VolumeSpec {
            stripes: 4,
            ..spec()
        };
        let plans = place(&spec, &rooms(&view), &view).unwrap();
        let bad = plans
            .iter()
            .flat_map(|plan| &plan.places)
            .filter(|(_, pool)| pool == "bad");
        Vec::from_iter(BTreeSet::from_iter(bad.map(|(node, _)| node.0)))
    }

    #[test]
    fn a_failing_disk_is_used_only_for_lack_of_a_node_or_a_zone() {
        let four: &[&[&str]] = &[&["bad"], &["a"], &["a"], &["a"]];
        assert!(on_bad_pools(four, &[]).is_empty());
        assert_eq!(on_bad_pools(four, &["x", "y", "z", "z"]), [1]);
        assert_eq!(on_bad_pools(&[&["bad"], &["a", "bad"], &["a"]], &[]), [1]);
    }
}
