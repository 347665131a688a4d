//! Placement while deleted volumes still fill the pools of a node that is down.

use proto_cluster::cluster::{HealingView, VolumeInfo, VolumeSpec, VolumeState};
use proto_cluster::level::FeatureLevel;

use super::{MirrorPlan, Rooms, place_in_zones};
use crate::Metadata;

impl Metadata {
    /// Places a volume that will fit once the nodes outside `up` have returned and deleted their
    /// tombstones. The plan leaves those nodes out, and the scheduler adds their replicas later.
    #[doc(hidden)]
    pub fn place_without_absent(
        &self,
        spec: &VolumeSpec,
        all: &Rooms,
        up: &Rooms,
        healing: &HealingView,
    ) -> Option<Vec<MirrorPlan>> {
        if self.feature_level() < FeatureLevel::DEGRADED_CREATION {
            return None;
        }
        let mut freed = all.clone();
        let deleted = self
            .volumes()
            .values()
            .filter(|volume| volume.state == VolumeState::Deleting);
        for mirror in deleted
            .filter(|volume| !volume.lifecycle.reclaimable)
            .flat_map(|volume| &volume.mirrors)
        {
            for replica in mirror
                .placed()
                .filter(|replica| !up.contains_key(&replica.node))
            {
                if let Some(room) = freed
                    .get_mut(&replica.node)
                    .and_then(|pools| pools.get_mut(&replica.pool))
                {
                    room.bytes = room.bytes.saturating_add(room.cost(mirror.size));
                }
            }
        }
        let mut plans = place_in_zones(spec, &freed, healing).ok()?;
        for plan in &mut plans {
            plan.places.retain(|(node, _)| up.contains_key(node));
        }
        let fewest = VolumeInfo::fewest_at_creation(spec.replicas, spec.min_in_sync);
        plans
            .iter()
            .all(|plan| plan.places.len() >= fewest)
            .then_some(plans)
    }
}
