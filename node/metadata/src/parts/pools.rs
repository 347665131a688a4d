//! The pools as their nodes last reported them, and the space that is left in them.

use std::collections::BTreeMap;

use proto_base::id::NodeId;
use proto_cluster::cluster::*;
use proto_placement::rooms::is_charged;

use super::{Change, Members, Volumes};
use crate::placement::Space;

/// Most pools of one node. A report with more is refused.
pub const MAX_POOLS: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pools {
    by_place: BTreeMap<(NodeId, String), Pool>,
}

impl Pools {
    pub(crate) fn restore(stored: Vec<Pool>) -> Self {
        Self {
            by_place: stored
                .into_iter()
                .map(|pool| ((pool.node, pool.name.clone()), pool))
                .collect(),
        }
    }

    /// By node, and then by name.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Pool> {
        self.by_place.values()
    }

    pub(crate) fn get(&self, node: NodeId, name: &str) -> Option<&Pool> {
        self.by_place.get(&(node, name.to_owned()))
    }

    /// Replaces a node's pools, leaving out those that were removed.
    pub(crate) fn report(
        &mut self,
        node: NodeId,
        pools: Vec<Pool>,
        members: &Members,
        change: &mut Change,
    ) -> Result<(), Refused> {
        let member = members.require(node)?;
        if member.role != Role::Node {
            return Err(MemberRefusal::PoolsOfWitness {
                member: member.name.clone(),
            }
            .into());
        }
        if pools.len() > MAX_POOLS {
            return Err(OverLimit::ReportedPools {
                count: pools.len(),
                most: MAX_POOLS,
            }
            .into());
        }
        if let Some(other) = pools.iter().find(|pool| pool.node != node) {
            return Err(Malformed::PoolOfOtherNode {
                pool: other.name.clone(),
            }
            .into());
        }
        let pools = pools
            .into_iter()
            .filter(|pool| !members.is_pool_removed(pool));
        let new: BTreeMap<_, _> = pools
            .map(|pool| ((node, pool.name.clone()), pool))
            .collect();
        let old: BTreeMap<_, _> = self
            .by_place
            .extract_if(.., |(of, _), _| *of == node)
            .collect();
        change.mark_if(old != new);
        self.by_place.extend(new);
        Ok(())
    }

    /// Forgets the node's pools that `is_removed` selects.
    pub(crate) fn remove(&mut self, node: NodeId, is_removed: impl Fn(&Pool) -> bool) {
        self.by_place
            .retain(|_, pool| pool.node != node || !is_removed(pool));
    }

    /// Unallocated bytes per pool.
    pub(crate) fn space(&self, volumes: &Volumes) -> Space {
        let mut space = Space::new();
        for ((node, name), pool) in &self.by_place {
            space
                .entry(*node)
                .or_default()
                .insert(name.clone(), pool.capacity);
        }
        let counted = volumes
            .iter()
            .filter(|volume| !volume.lifecycle.reclaimable);
        for (volume, mirror) in
            counted.flat_map(|it| it.mirrors.iter().map(move |mirror| (it, mirror)))
        {
            for replica in mirror
                .placed()
                .filter(|replica| self.is_charged(volume, replica.node, &replica.pool))
            {
                let pool = space
                    .get_mut(&replica.node)
                    .and_then(|pools| pools.get_mut(&replica.pool));
                if let Some(left) = pool {
                    *left = left.saturating_sub(mirror.size);
                }
            }
        }
        space
    }

    /// Whether the volume's replicas count against the capacity of this pool.
    pub(crate) fn is_charged(&self, volume: &VolumeInfo, node: NodeId, pool: &str) -> bool {
        !volume.snapshots.is_sparse()
            || self
                .get(node, pool)
                .is_none_or(|pool| is_charged(volume, pool))
    }
}
