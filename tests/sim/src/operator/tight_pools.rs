//! Resizes beside full pools.
//!
//! Before each request, some of the volume's pools report no more capacity than their replicas
//! take, as a volume group does that another user fills. The leader's planner then plans the moves.
//! A target may fill too, and the request may be withdrawn. The pools regain their capacity when
//! the request ends, or when the faults are healed.

use node::control::core::Request;
use node::healing::Facts;
use node::metadata::Command;
use node::metadata::state::healing::HealingCommand;
use node::metadata::state::resize::{ResizeCommand, ResizeStep};
use proto::cluster::{ClusterView, Pool, VolumeInfo, VolumeState};
use proto::id::NodeId;
use proto::limits::BLOCK_SIZE;
use proto_placement::growth::{self, GrowthPlan, IfFull};

use super::resize::MOST_GROWTH;
use crate::checker::Checker;
use crate::env::Env;
use crate::world::{MS, SECOND, World};

/// The operator's place in one round of filling pools and growing the volume.
#[derive(Debug, Default)]
pub(super) struct Squeeze {
    /// A pool has been filled for a request that has yet to be sent.
    is_prepared: bool,
    next_at: u64,
}

impl World {
    /// The next report of a pool or request for a size, if one is due.
    pub(super) fn tight_order(&mut self) -> Option<Request> {
        if !self.setup.tight_pools
            || self.issued() == 0
            || self.env.now() < self.operator.squeeze.next_at
        {
            return None;
        }
        self.operator.squeeze.next_at = self.env.now() + self.env.rng.between(20 * MS, 200 * MS);
        let leader = *self.leaders().first()?;
        let view = self.control.core(leader)?.machine().view(false);
        let living = self
            .model
            .committed()
            .living()
            .and_then(|it| view.volume(it.id));
        let volume =
            living.filter(|it| it.state == VolumeState::Ready && !self.injector.has_healed());
        let command = match volume {
            None => self.restore_pool(&view)?,
            Some(volume) if volume.resize.requested().is_some() => {
                self.disturb_resize(&view, volume)?
            }
            Some(volume) if !self.operator.squeeze.is_prepared => self
                .restore_pool(&view)
                .or_else(|| self.fill_pool_of(&view, volume))?,
            Some(volume) if self.env.rng.chance(400) => self.fill_pool_of(&view, volume)?,
            Some(volume) => self.planned_resize(&view, volume)?,
        };
        self.env.log(|| format!("tight pools: {command:?}"));
        let request = self.env.new_request(self.model.committed().applied);
        Some(Request::Lead(request, command))
    }

    fn restore_pool(&self, view: &ClusterView) -> Option<Command> {
        let capacity = self.setup.pool_bytes;
        let pool = view.pools.iter().find(|pool| pool.capacity != capacity)?;
        Some(report(view, pool.node, &pool.name, capacity))
    }

    fn fill_pool_of(&mut self, view: &ClusterView, volume: &VolumeInfo) -> Option<Command> {
        if volume.size / BLOCK_SIZE >= self.setup.blocks + MOST_GROWTH {
            return None;
        }
        self.operator.squeeze.is_prepared = true;
        let replicas: Vec<_> = volume.mirrors.iter().flat_map(|it| &it.replicas).collect();
        let replica = self.env.rng.pick(&replicas);
        Some(fill(view, replica.node, &replica.pool))
    }

    fn disturb_resize(&mut self, view: &ClusterView, volume: &VolumeInfo) -> Option<Command> {
        self.operator.squeeze.next_at += SECOND / 2;
        let last = volume.resize.moves().last()?;
        match self.env.rng.below(30) {
            0 => Some(in_place(volume, volume.size)),
            1 | 2 => Some(fill(view, last.node, &last.pool)),
            _ => None,
        }
    }

    fn planned_resize(&mut self, view: &ClusterView, volume: &VolumeInfo) -> Option<Command> {
        self.operator.squeeze.is_prepared = false;
        let blocks = volume.size / BLOCK_SIZE + self.env.rng.between(1, 400);
        let size = volume
            .size
            .max(blocks.min(self.setup.blocks + MOST_GROWTH) * BLOCK_SIZE);
        let up = (0..self.nodes.len()).filter(|node| !self.nodes[*node].is_down());
        let facts = Facts {
            view,
            unix_ms: self.env.now() / MS,
            up: up.map(|node| NodeId(node as u64 + 1)).collect(),
            separated: Default::default(),
            verdicts: Default::default(),
            gateways: Default::default(),
            below_snapshots: Default::default(),
            blocked: Default::default(),
            sessions: Default::default(),
        };
        Some(
            match growth::plan(&facts, volume, size, IfFull::Move).ok()? {
                GrowthPlan::InPlace => in_place(volume, size),
                GrowthPlan::AfterMoves(moves) => Command::Resize(ResizeCommand::Want {
                    volume: volume.id,
                    size,
                    moves,
                    unix_ms: facts.unix_ms,
                }),
            },
        )
    }
}

fn in_place(volume: &VolumeInfo, size: u64) -> Command {
    Command::Resize(ResizeCommand::Request {
        volume: volume.id,
        size,
        absent: Vec::new(),
    })
}

/// The bytes of the pool's replicas, apart from the trash and unflattened clones.
fn used_bytes(view: &ClusterView, node: NodeId, pool: &str) -> u64 {
    let charged = view
        .volumes
        .iter()
        .filter(|it| !it.lifecycle.reclaimable && !it.snapshots.is_sparse());
    let mirrors = charged.flat_map(|volume| &volume.mirrors);
    mirrors
        .map(|mirror| {
            mirror.size
                * mirror
                    .placed()
                    .filter(|it| it.node == node && it.pool == pool)
                    .count() as u64
        })
        .sum()
}

fn fill(view: &ClusterView, node: NodeId, pool: &str) -> Command {
    // A pool without capacity would count as failed.
    report(view, node, pool, used_bytes(view, node, pool).max(1))
}

fn report(view: &ClusterView, node: NodeId, name: &str, capacity: u64) -> Command {
    let mut pools: Vec<Pool> = view
        .pools
        .iter()
        .filter(|it| it.node == node)
        .cloned()
        .collect();
    for pool in pools.iter_mut().filter(|pool| pool.name == name) {
        pool.capacity = capacity;
    }
    Command::ReportPools { node, pools }
}

/// Checks that the scheduler lets a volume grow only where its pools have the room.
pub(super) fn check_room(env: &mut Env, view: &ClusterView, command: &HealingCommand) {
    let HealingCommand::StepResize {
        volume,
        step: ResizeStep::Extend { .. },
        ..
    } = command
    else {
        return;
    };
    let volume = view
        .volume(*volume)
        .expect("the scheduler plans from this view");
    if volume.resize.target.is_some() || volume.snapshots.is_sparse() {
        return;
    }
    let size = volume.resize.requested().expect("a size is wanted");
    for pool in &view.pools {
        let mut growth = 0;
        for (mirror, new_size) in volume.mirrors_at(size) {
            let here = mirror
                .replicas
                .iter()
                .filter(|it| it.node == pool.node && it.pool == pool.name);
            growth += (new_size - mirror.size) * here.count() as u64;
        }
        if growth > 0 && used_bytes(view, pool.node, &pool.name) + growth > pool.capacity {
            let what = format!(
                "the volume grows beyond the capacity of pool {} of node {}",
                pool.name, pool.node
            );
            return env.fail(Checker::Growth, what);
        }
    }
}
