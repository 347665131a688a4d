//! Finishes the creation of volumes that wait for a node that is down.

use std::collections::BTreeMap;

use node_metadata::has_enough_replicas;
use node_metadata::state::healing::{HealingCommand, MAX_RETIRED};
use proto_base::id::NodeId;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use proto_placement::layout::Layout;
use proto_placement::observed::ObservedCluster;

use super::planned_replica;

/// A new volume waits until a node has counted as down for this long. A new leader has heard from
/// the running nodes by then, and a request that needs all of its replicas has had time to withdraw
/// its volume.
const GRACE_MS: u64 = 1_000;

#[derive(Debug, Default)]
pub(super) struct Creations {
    /// When this leader first saw each member down.
    down_since: BTreeMap<NodeId, u64>,
}

impl Creations {
    /// Moves each uncreated replica of an absent node to a running node. If no node has room, the
    /// volume starts without it.
    pub fn step(&mut self, now_ms: u64, cluster: &ObservedCluster, out: &mut Vec<HealingCommand>) {
        let view = cluster.view;
        if view.feature_level < FeatureLevel::DEGRADED_CREATION {
            return;
        }
        let down = view
            .members
            .iter()
            .map(|member| member.id)
            .filter(|node| !cluster.up.contains(node));
        self.down_since = down
            .map(|node| (node, self.down_since.get(&node).copied().unwrap_or(now_ms)))
            .collect();
        let is_stuck = |replica: &ReplicaInfo| {
            !replica.ready
                && self
                    .down_since
                    .get(&replica.node)
                    .is_some_and(|since| now_ms >= since + GRACE_MS)
        };
        let mut layout = None;
        for volume in view
            .volumes
            .iter()
            .filter(|volume| volume.state == VolumeState::Creating)
        {
            let mut is_relocating = false;
            for mirror in volume
                .mirrors
                .iter()
                .filter(|mirror| mirror.healing.retired.len() < MAX_RETIRED)
            {
                let Some(stuck) = mirror.replicas.iter().find(|replica| is_stuck(replica)) else {
                    continue;
                };
                let layout = layout.get_or_insert_with(|| {
                    Layout::new(view, |node, _| cluster.takes_replicas(node))
                        .heeding(&cluster.verdicts)
                });
                let Some(spot) = layout.target(mirror, Some(stuck), |_, _| true) else {
                    continue;
                };
                layout.take(&spot, mirror, Some(stuck));
                let to = planned_replica(now_ms, view, mirror, spot);
                out.push(HealingCommand::Relocate {
                    volume: volume.id,
                    mirror: mirror.id,
                    from: stuck.id,
                    to,
                });
                is_relocating = true;
            }
            let mut replicas = volume.mirrors.iter().flat_map(|mirror| &mirror.replicas);
            if !is_relocating
                && replicas.all(|replica| replica.ready || is_stuck(replica))
                && has_enough_replicas(volume, |node| cluster.up.contains(&node))
            {
                out.push(HealingCommand::StartDegraded { volume: volume.id });
            }
        }
    }
}
