//! Rebuilds, moves, drains and changes of the replica count.
//!
//! With [`Setup::moves`], the operator gives and cancels random orders while the faults last, and
//! rebuilds start after a few seconds. The real scheduler plans the changes, from the state of any
//! member that believes it leads.

use std::collections::VecDeque;

use client::mirror::{FaultReason, Standing};
use node::control::core::Request;
use node::healing::{Facts, Scheduler};
use node::metadata::Command;
use node::metadata::state::healing::HealingCommand;
use proto::cluster::{
    ClusterView, Goal, Job, MirrorInfo, Place, ReplicaCondition, SettingsUpdate, VolumeInfo,
    VolumeState,
};
use proto::id::{NodeId, VolumeId};
use proto::level::FeatureLevel;

use super::Operator;
use crate::env::Env;
use crate::gateway::Gateway;
use crate::model::Model;
use crate::net::Party;
use crate::setup::Setup;
use crate::world::{MS, SECOND, World};

/// Interval between two steps of the scheduler.
const STEP_EVERY: u64 = 150 * MS;

/// The scheduler, and the operator's orders to it.
#[derive(Debug, Default)]
pub(super) struct Moves {
    scheduler: Scheduler,
    /// The member that runs the scheduler, and its incarnation.
    leader: (usize, u32),
    queue: VecDeque<HealingCommand>,
    step_at: u64,
    order_at: u64,
    /// The scheduler's last step found no job and had nothing to do.
    is_idle: bool,
}

impl Setup {
    /// Gives the nodes room for more replicas, and has replicas move.
    #[must_use]
    pub fn with_moving_replicas(self) -> Self {
        // A witness becomes a spare node.
        let spare = usize::from(self.nodes == self.replicas && self.witnesses > 0);
        let nodes = self.nodes + spare;
        let witnesses = self.witnesses - spare;
        Self {
            moves: true,
            nodes,
            witnesses,
            pool_bytes: 3 * self.pool_bytes,
            single_faults: false,
            ..self
        }
    }

    /// The names of a node's pools. The faulty node has one, so that it never corrupts two copies
    /// of a block.
    pub(crate) fn pools_of(&self, node: usize) -> &'static [&'static str] {
        if self.moves && node != self.bad_node {
            &["p", "q"]
        } else {
            &["p"]
        }
    }
}

fn start(goal: Goal) -> HealingCommand {
    HealingCommand::StartJobs(vec![Job {
        goal,
        started_unix_ms: 0,
        total_bytes: 0,
    }])
}

fn condition(standing: &Standing) -> ReplicaCondition {
    match standing {
        Standing::InSync => ReplicaCondition::InSync,
        Standing::Joining { .. } => ReplicaCondition::Joining,
        Standing::Missing(FaultReason::OldLayout) => ReplicaCondition::Refused,
        Standing::Leaving(_) | Standing::Missing(_) => ReplicaCondition::Missing,
    }
}

impl Operator {
    /// Whether every mirror has its number of replicas, on distinct nodes, and every old replica is
    /// deleted.
    pub(crate) fn replicas_are_in_place(&self, setup: &Setup, model: &Model) -> bool {
        let is_in_place = |volume: &VolumeInfo, mirror: &MirrorInfo| {
            let count = volume.replicas as usize;
            mirror.healing.change.is_none()
                && mirror.placed().count() == count
                && !mirror.shares_a_node()
        };
        let volume = model.committed().living();
        !setup.moves
            || self.moves.is_idle
                && volume.is_some_and(|v| v.mirrors.iter().all(|m| is_in_place(v, m)))
    }
}

impl Moves {
    /// Orders the moves that empty a node.
    pub(crate) fn drain(&mut self, setup: &Setup, model: &Model, node: NodeId) {
        let Some(volume) = model.committed().living().map(|volume| volume.id) else {
            return;
        };
        let orders = [
            restore_redundancy(setup, volume),
            start(Goal::Drain {
                from: Place { node, pool: None },
                to: None,
            }),
        ];
        self.queue.extend(orders);
    }
}

fn restore_redundancy(setup: &Setup, volume: VolumeId) -> HealingCommand {
    HealingCommand::SetRedundancy {
        volume,
        replicas: Some(setup.replicas as u32),
        min_in_sync: None,
    }
}

fn a_place(env: &mut Env, setup: &Setup) -> Place {
    let node = env.rng.below(setup.nodes as u64) as usize;
    let pool = env.rng.pick(setup.pools_of(node));
    Place {
        node: NodeId(node as u64 + 1),
        pool: env.rng.chance(500).then(|| pool.to_owned()),
    }
}

impl World {
    /// The next command of the scheduler or the operator, if one is due.
    pub(super) fn replica_move(&mut self) -> Option<Request> {
        let has_scheduler = self.setup.moves || self.setup.snapshots.is_some();
        if has_scheduler
            && self.operator.moves.queue.is_empty()
            && self.env.now() >= self.operator.moves.step_at
        {
            self.operator.moves.step_at = self.env.now() + STEP_EVERY;
            let leader = *self.leaders().first()?;
            let view = self.control.core(leader)?.machine().view(false);
            if view.feature_level >= FeatureLevel::HEALING {
                self.schedule_moves(leader, &view);
                // A scenario gives its own orders.
                let is_scripted = self
                    .setup
                    .snapshots
                    .is_some_and(|it| it.order_every.is_none());
                let order = if self.setup.moves && !is_scripted {
                    self.next_order(&view)
                } else {
                    None
                };
                self.operator.moves.queue.extend(order);
            }
            self.operator.moves.is_idle =
                self.operator.moves.queue.is_empty() && view.healing.jobs.is_empty();
        }
        let command = self.operator.moves.queue.pop_front()?;
        self.env.log(|| format!("healing: {command:?}"));
        Some(Request::Lead(
            self.env.new_request(self.model.committed().applied),
            Command::Healing(command),
        ))
    }

    fn schedule_moves(&mut self, leader: usize, view: &ClusterView) {
        let here = self.member_party(leader);
        let incarnation = (leader, self.control.life(leader));
        if std::mem::replace(&mut self.operator.moves.leader, incarnation) != incarnation {
            self.operator.moves.scheduler = Scheduler::default();
        }
        let is_heard =
            |party| !self.env.is_frozen(party) && !self.net.cut_from_control(party, here);
        let nodes = (0..self.nodes.len())
            .filter(|node| !self.nodes[*node].is_down() && is_heard(Party::Node(*node)));
        let gateways = || {
            (0..self.gateways.len())
                .filter(|g| self.gateways[*g].is_alive() && is_heard(Party::Gateway(*g)))
        };
        let report = |volume: &VolumeInfo| {
            let mut sessions =
                gateways().filter_map(|gateway| self.gateways[gateway].session(volume.id));
            let mirrors = sessions
                .find(|session| session.epoch == volume.session.epoch)?
                .core
                .status();
            let replicas = mirrors.into_iter().flat_map(|mirror| mirror.replicas);
            Some((
                volume.id,
                replicas
                    .map(|replica| (replica.replica, condition(&replica.standing)))
                    .collect(),
            ))
        };
        let facts = Facts {
            separated: Default::default(),
            verdicts: Default::default(),
            view,
            unix_ms: self.env.now() / MS,
            up: nodes.map(|node| NodeId(node as u64 + 1)).collect(),
            gateways: gateways()
                .map(|gateway| (Gateway::name(gateway), true))
                .collect(),
            below_snapshots: Default::default(),
            blocked: Default::default(),
            sessions: view.volumes.iter().filter_map(report).collect(),
        };
        let commands = self
            .operator
            .moves
            .scheduler
            .step(self.env.now() / MS, &facts);
        for command in commands.iter() {
            super::classes::check_plan(view, command);
            super::tight_pools::check_room(&mut self.env, view, command);
        }
        // Without moves, the scheduler only has the volumes opened that are closed and need an
        // owner.
        let is_wanted = |command: &HealingCommand| {
            self.setup.moves || matches!(command, HealingCommand::SetCaretaker { .. })
        };
        self.operator
            .moves
            .queue
            .extend(commands.into_iter().filter(is_wanted));
    }

    /// Orders bypass the service's checks, so the scheduler also sees goals that cannot be reached.
    fn next_order(&mut self, view: &ClusterView) -> Option<HealingCommand> {
        let goals: Vec<Goal> = view
            .healing
            .jobs
            .iter()
            .map(|job| job.goal.clone())
            .collect();
        if self.injector.has_healed() {
            // Nodes may have been removed, or may never have joined.
            let short = view
                .volumes
                .iter()
                .find(|volume| volume.replicas as usize > self.model.committed().pools);
            return match short.filter(|volume| volume.state == VolumeState::Ready) {
                Some(volume) => Some(restore_redundancy(&self.setup, volume.id)),
                None => (!goals.is_empty()).then_some(HealingCommand::EndJobs(goals)),
            };
        }
        let mut ready = view
            .volumes
            .iter()
            .filter(|volume| volume.state == VolumeState::Ready);
        let volume = ready.find(|volume| {
            !self.model.committed().aside.contains(&volume.id) && !volume.is_deleted()
        })?;
        if self.env.now() < self.operator.moves.order_at {
            return None;
        }
        self.operator.moves.order_at = self.env.now() + self.env.rng.between(50 * MS, SECOND);
        if self.operator.wanted().is_none() && self.env.rng.chance(500) {
            self.want_on(0, false);
        }

        Some(match self.env.rng.below(12) {
            0..4 => {
                let at = self.env.rng.below(volume.mirrors.len() as u64) as usize;
                let to = a_place(&mut self.env, &self.setup);
                let replicas = &volume.mirrors[at].replicas;
                let any = &replicas[self.env.rng.below(replicas.len() as u64) as usize];
                start(Goal::Move {
                    replica: replicas
                        .iter()
                        .find(|it| it.node == to.node)
                        .unwrap_or(any)
                        .id,
                    to,
                })
            }
            4 => start(Goal::Drain {
                from: a_place(&mut self.env, &self.setup),
                to: None,
            }),
            5 => start(Goal::Rebalance),
            6 | 7 => HealingCommand::EndJobs(goals),
            8 | 9 => {
                // Some faults are injected only if the volume was created with more than one
                // replica.
                let fewest = self.setup.min_in_sync.max(self.setup.replicas.min(2));
                let replicas =
                    Some(self.env.rng.between(fewest as u64, self.setup.nodes as u64) as u32);
                HealingCommand::SetRedundancy {
                    volume: volume.id,
                    replicas,
                    min_in_sync: None,
                }
            }
            10 => {
                let rebuild_after_ms = Some(self.env.rng.pick(&[1_000, 1_000, 4_000]));
                HealingCommand::Configure(SettingsUpdate {
                    rebuild_after_ms,
                    ..SettingsUpdate::default()
                })
            }
            _ => {
                self.want_nowhere();
                return None;
            }
        })
    }
}
