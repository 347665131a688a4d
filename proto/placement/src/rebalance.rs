//! Plans the moves of `cluster rebalance`: first over zones, then between nodes, then between the
//! pools of a node.
//!
//! A move must leave its target clearly emptier than its source was. Each move therefore lowers the
//! higher of the two fills, so the plan ends and no replica moves back. A replica stays in its
//! class, and each class is balanced by itself.

use std::cmp::Reverse;

use proto_base::id::{MirrorId, NodeId, VolumeId};
use proto_base::limits::MAX_REPLICAS;
use proto_cluster::cluster::*;

use super::layout::{Fill, Layout, Spot, projected};
use super::observed::mirrors;

/// Fills within this many percent of each other count as equal. The reported capacities vary a
/// little.
const TOLERANCE_PERCENT: u128 = 5;

/// One replica to move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedMove {
    pub volume: VolumeId,
    pub mirror: MirrorId,
    /// The replica's size in bytes.
    pub size: u64,
    pub from: ReplicaInfo,
    /// The node and pool.
    pub to: (NodeId, String),
}

#[derive(Clone, Copy, PartialEq)]
enum Scope {
    Zones,
    Nodes,
    Pools,
}

/// The first `most` moves that balance the cluster, once the changes in progress have finished.
/// Nodes in maintenance neither give nor take replicas.
pub fn plan(view: &ClusterView, most: usize) -> Vec<PlannedMove> {
    let mut layout = Layout::new(view, |node, _| !view.healing.maintenance.contains(&node));
    // A move could undo the room that a resize has made.
    let movable = mirrors(view).filter(|(volume, _)| volume.resize.wanted.is_none());
    let movable = movable.map(|(volume, mirror)| {
        (
            volume.id,
            projected(mirror),
            mirror.healing.change.is_some(),
        )
    });
    let mut movable: Vec<_> = movable
        .filter(|(_, mirror, _)| mirror.replicas.len() < MAX_REPLICAS)
        .collect();
    let mut moves = Vec::new();
    while moves.len() < most {
        let scopes = [Scope::Zones, Scope::Nodes, Scope::Pools].into_iter();
        let mut scopes =
            scopes.filter(|scope| *scope != Scope::Zones || !view.healing.zones.is_empty());
        let Some((at, slot, to)) = scopes.find_map(|scope| next_move(&layout, &movable, scope))
        else {
            break;
        };
        let (volume, mirror, is_busy) = &mut movable[at];
        let from = mirror.replicas[slot].clone();
        layout.take(&to, mirror, Some(&from));
        mirror.replicas[slot].node = to.0;
        mirror.replicas[slot].pool = to.1.clone();
        *is_busy = true;
        moves.push(PlannedMove {
            volume: *volume,
            mirror: mirror.id,
            size: mirror.size,
            from,
            to,
        });
    }
    moves
}

/// The mirror, slot and target of the best move. It takes the largest replica from the fullest
/// place, and prefers a mirror that is not busy with another move.
fn next_move(
    layout: &Layout,
    movable: &[(VolumeId, MirrorInfo, bool)],
    scope: Scope,
) -> Option<(usize, usize, Spot)> {
    let fill = |node, pool: &str| {
        layout.pool_fill(node, pool).map(|fill| {
            if scope == Scope::Pools {
                fill
            } else {
                layout.node_fill(node, pool)
            }
        })
    };
    let mut sources = Vec::new();
    for (at, (_, mirror, is_busy)) in movable.iter().enumerate() {
        for (slot, replica) in mirror.replicas.iter().enumerate() {
            let rank = |fill: Fill| {
                (
                    Reverse(fill.with(0)),
                    Reverse(mirror.size),
                    *is_busy,
                    at,
                    slot,
                )
            };
            sources.extend(fill(replica.node, &replica.pool).map(rank));
        }
    }
    sources.sort_unstable();
    sources
        .into_iter()
        .find_map(|(Reverse(before), _, _, at, slot)| {
            let mirror = &movable[at].1;
            let from = &mirror.replicas[slot];
            let neighbours = |node| layout.neighbours(mirror, Some(from), node);
            let class = layout.class(from.node, &from.pool);
            let to = layout.target(mirror, Some(from), |node, pool| {
                (node == from.node) == (scope == Scope::Pools)
                    && layout.class(node, pool) == class
                    && !layout.has_failing_disk(node, pool)
            })?;
            let is_emptier =
                fill(to.0, &to.1)?.with(mirror.size) * 100 < before * (100 - TOLERANCE_PERCENT);
            let is_better = match scope {
                Scope::Zones => neighbours(to.0) < neighbours(from.node),
                Scope::Nodes | Scope::Pools => {
                    is_emptier && neighbours(to.0) <= neighbours(from.node)
                }
            };
            is_better.then_some((at, slot, to))
        })
}
