//! Rebuilds, moves, drains and changes of the replica count.
//!
//! With [`Setup::moves`], the operator gives and cancels random orders while the faults last, and rebuilds start after a
//! few seconds. The real scheduler plans the changes, from the state of any member that believes it leads.

use std::collections::VecDeque;

use client::mirror::{FaultReason, Standing};
use node::control::core::Request;
use node::healing::{Facts, Scheduler};
use node::metadata::Command;
use node::metadata::state::healing::HealingCommand;
use proto::cluster::{
    Cause, ClusterView, Goal, Job, MirrorChange, MirrorInfo, Place, ReplicaCondition, SettingsUpdate, VolumeInfo,
    VolumeState,
};
use proto::id::{NodeId, ReplicaId, VolumeId};
use proto::level::FeatureLevel;

use crate::checker::Checker;
use crate::control::Committed;
use crate::gateway::Gateway;
use crate::net::Party;
use crate::setup::Setup;
use crate::world::{MS, SECOND, World};

/// Interval between two steps of the scheduler.
const STEP_EVERY: u64 = 150 * MS;

/// The scheduler, and the operator's orders to it.
#[derive(Debug, Default)]
pub struct Moves {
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
        let (nodes, witnesses) = (self.nodes + spare, self.witnesses - spare);
        Self { moves: true, nodes, witnesses, pool_bytes: 3 * self.pool_bytes, single_faults: false, ..self }
    }

    /// The names of a node's pools. The faulty node has one, so that it never corrupts two copies of a block.
    pub(crate) fn pools_of(&self, node: usize) -> &'static [&'static str] {
        if self.moves && node != self.bad_node { &["p", "q"] } else { &["p"] }
    }
}

fn start(goal: Goal) -> HealingCommand {
    HealingCommand::StartJobs(vec![Job { goal, started_unix_ms: 0, total_bytes: 0 }])
}

fn condition(standing: &Standing) -> ReplicaCondition {
    match standing {
        Standing::InSync => ReplicaCondition::InSync,
        Standing::Joining { .. } => ReplicaCondition::Joining,
        Standing::Missing(FaultReason::OldLayout) => ReplicaCondition::Refused,
        Standing::Leaving(_) | Standing::Missing(_) => ReplicaCondition::Missing,
    }
}

impl World {
    /// The next command of the scheduler or the operator, if one is due.
    pub(crate) fn replica_move(&mut self) -> Option<Request> {
        let has_scheduler = self.setup.moves || self.setup.snapshots.is_some();
        if has_scheduler && self.moves.queue.is_empty() && self.time.now() >= self.moves.step_at {
            self.moves.step_at = self.time.now() + STEP_EVERY;
            let leader = *self.leaders().first()?;
            let view = self.members[leader].core.as_ref()?.machine().view(false);
            if view.feature_level >= FeatureLevel::HEALING {
                self.schedule_moves(leader, &view);
                // A scenario gives its own orders.
                let is_scripted = self.setup.snapshots.is_some_and(|it| it.order_every.is_none());
                let order = if self.setup.moves && !is_scripted { self.next_order(&view) } else { None };
                self.moves.queue.extend(order);
            }
            self.moves.is_idle = self.moves.queue.is_empty() && view.healing.jobs.is_empty();
        }
        let command = self.moves.queue.pop_front()?;
        self.log(|| format!("healing: {command:?}"));
        Some(Request::Lead(self.new_request(self.committed.applied), Command::Healing(command)))
    }

    fn schedule_moves(&mut self, leader: usize, view: &ClusterView) {
        let (here, incarnation) = (self.member_party(leader), (leader, self.members[leader].life));
        if std::mem::replace(&mut self.moves.leader, incarnation) != incarnation {
            self.moves.scheduler = Scheduler::default();
        }
        let is_heard = |party| !self.processes.is_frozen(party) && !self.cut_from_control(party, here);
        let nodes = (0..self.nodes.len()).filter(|node| self.nodes[*node].up && is_heard(Party::Node(*node)));
        let gateways = || (0..self.gateways.len()).filter(|g| self.gateways[*g].alive && is_heard(Party::Gateway(*g)));
        let report = |volume: &VolumeInfo| {
            let mut sessions = gateways().filter_map(|gateway| self.gateways[gateway].session(volume.id));
            let mirrors = sessions.find(|session| session.epoch == volume.session.epoch)?.core.status();
            let replicas = mirrors.into_iter().flat_map(|mirror| mirror.replicas);
            Some((volume.id, replicas.map(|replica| (replica.replica, condition(&replica.standing))).collect()))
        };
        let facts = Facts {
            view,
            unix_ms: self.time.now() / MS,
            up: nodes.map(|node| NodeId(node as u64 + 1)).collect(),
            gateways: gateways().map(|gateway| (Gateway::name(gateway), true)).collect(),
            below_snapshots: Default::default(),
            sessions: view.volumes.iter().filter_map(report).collect(),
        };
        let commands = self.moves.scheduler.step(self.time.now() / MS, &facts);
        // Without moves, the scheduler only has the volumes opened that are closed and need an owner.
        let is_wanted =
            |command: &HealingCommand| self.setup.moves || matches!(command, HealingCommand::SetCaretaker { .. });
        self.moves.queue.extend(commands.into_iter().filter(is_wanted));
    }

    /// Orders bypass the service's checks, so the scheduler also sees goals that cannot be reached.
    fn next_order(&mut self, view: &ClusterView) -> Option<HealingCommand> {
        let goals: Vec<Goal> = view.healing.jobs.iter().map(|job| job.goal.clone()).collect();
        if self.injector.has_healed() {
            // Nodes may have been removed, or may never have joined.
            let short = view.volumes.iter().find(|volume| volume.replicas as usize > self.committed.pools);
            return match short.filter(|volume| volume.state == VolumeState::Ready) {
                Some(volume) => Some(self.restore_redundancy(volume.id)),
                None => (!goals.is_empty()).then_some(HealingCommand::EndJobs(goals)),
            };
        }
        let mut ready = view.volumes.iter().filter(|volume| volume.state == VolumeState::Ready);
        let volume = ready.find(|volume| !self.committed.aside.contains(&volume.id) && !volume.is_deleted())?;
        if self.time.now() < self.moves.order_at {
            return None;
        }
        self.moves.order_at = self.time.now() + self.rng.between(50 * MS, SECOND);
        if self.operator.wanted().is_none() && self.rng.chance(500) {
            self.want_on(0, false);
        }

        Some(match self.rng.below(12) {
            0..4 => {
                let (at, to) = (self.rng.below(volume.mirrors.len() as u64) as usize, self.a_place());
                let replicas = &volume.mirrors[at].replicas;
                let any = &replicas[self.rng.below(replicas.len() as u64) as usize];
                start(Goal::Move { replica: replicas.iter().find(|it| it.node == to.node).unwrap_or(any).id, to })
            }
            4 => start(Goal::Drain { from: self.a_place(), to: None }),
            5 => start(Goal::Rebalance),
            6 | 7 => HealingCommand::EndJobs(goals),
            8 | 9 => {
                // Some faults are injected only if the volume was created with more than one replica.
                let fewest = self.setup.min_in_sync.max(self.setup.replicas.min(2));
                let replicas = Some(self.rng.between(fewest as u64, self.nodes.len() as u64) as u32);
                HealingCommand::SetRedundancy { volume: volume.id, replicas, min_in_sync: None }
            }
            10 => {
                let rebuild_after_ms = Some(self.rng.pick(&[1_000, 1_000, 4_000]));
                HealingCommand::Configure(SettingsUpdate { rebuild_after_ms, ..SettingsUpdate::default() })
            }
            _ => {
                self.want_nowhere();
                return None;
            }
        })
    }

    fn restore_redundancy(&self, volume: VolumeId) -> HealingCommand {
        HealingCommand::SetRedundancy { volume, replicas: Some(self.setup.replicas as u32), min_in_sync: None }
    }

    /// Orders the moves that empty a node.
    pub(crate) fn drain(&mut self, node: NodeId) {
        let Some(volume) = self.committed.living().map(|volume| volume.id) else { return };
        let orders =
            [self.restore_redundancy(volume), start(Goal::Drain { from: Place { node, pool: None }, to: None })];
        self.moves.queue.extend(orders);
    }

    fn a_place(&mut self) -> Place {
        let node = self.rng.below(self.nodes.len() as u64) as usize;
        let pool = self.rng.pick(self.setup.pools_of(node));
        Place { node: NodeId(node as u64 + 1), pool: self.rng.chance(500).then(|| pool.to_owned()) }
    }

    /// Whether every mirror has its number of replicas, on distinct nodes, and every old replica is deleted.
    pub(crate) fn replicas_are_in_place(&self) -> bool {
        let is_in_place = |volume: &VolumeInfo, mirror: &MirrorInfo| {
            let count = volume.replicas as usize;
            mirror.healing.change.is_none() && mirror.placed().count() == count && !mirror.shares_a_node()
        };
        let volume = self.committed.living();
        !self.setup.moves || self.moves.is_idle && volume.is_some_and(|v| v.mirrors.iter().all(|m| is_in_place(v, m)))
    }

    /// R2: a planned move evicts the old replica only once its replacement is in the committed set, and never
    /// stops writes.
    pub(crate) fn check_retiring(&mut self, gateway: usize, volume: VolumeId, mirror: usize) {
        let session = self.gateways[gateway].session(volume).expect("it is stepping");
        let Some(info) = self.committed.volumes.get(&volume).filter(|v| v.session.epoch == session.epoch) else {
            return;
        };
        let (desired, mirror) = (&session.desired[mirror], &info.mirrors[mirror]);
        let is_replaced = desired.replacement.is_none_or(|replacement| mirror.is_in_sync(replacement));
        if !is_replaced || mirror.in_sync.members.len() <= desired.min_in_sync {
            let what = format!("R2: mirror {} evicts a replica that it needs, for {desired:?}", mirror.id);
            self.fail(Checker::Redundancy, what);
        }
    }

    /// The removal of a replica is planned while a blocked region waits for it. It must stay, and then return.
    ///
    /// # Panics
    /// The scenario does not unfold as scripted.
    pub fn plan_to_remove_an_awaited_replica(&mut self) {
        // The owner follows plans, but the scheduler never runs.
        (self.setup.moves, self.moves.step_at, self.moves.is_idle) = (true, u64::MAX, true);
        self.open();
        (0..self.members.len()).for_each(|member| self.report_software(member));
        self.run_for(SECOND);
        self.block_region_on_awaited_replicas();
        let info = self.committed.living().expect("the volume exists");
        let (volume, mirror, set) = (info.id, info.mirrors[0].id, &info.mirrors[0].in_sync);
        let (remove, cause) = (Some(*set.awaited.first().expect("two are awaited")), Cause::Move);
        let plan = HealingCommand::PlanChange { volume, mirror, expected: set.version, add: None, remove, cause };
        self.moves.queue.push_back(plan);
        let is_planned = |w: &mut Self| w.committed.volumes[&volume].mirrors[0].healing.change.is_some();
        self.until("the removal is planned", is_planned);
        self.run_for(3 * SECOND);
        let change = MirrorChange { add: None, remove, cause };
        self.moves.queue.push_back(HealingCommand::EndChange { volume, mirror, change });
        self.until("the plan has ended", |w| !is_planned(w));
        for node in [1, 2] {
            self.reconnect(Party::Gateway(1), Party::Node(node));
        }
    }

    fn has_clean_region(&self, id: ReplicaId) -> bool {
        self.replicas.by_id(&id).is_some_and(|r| r.observed.dirty.contains(&false))
    }

    /// Checks the definitions in the newest committed state against those in `before`.
    pub(crate) fn check_definitions(&mut self, before: &Committed) {
        let kept = self.committed.volumes.values().filter(|volume| volume.state != VolumeState::Deleting);
        let both = kept.filter_map(|is| Some((before.volumes.get(&is.id)?, is)));
        let mut wrong = None;
        for (old, new) in both.flat_map(|(was, is)| was.mirrors.iter().zip(&is.mirrors)) {
            let added = new.replicas.iter().filter(|replica| old.replica(replica.id).is_none()).count();
            let removed = old.replicas.iter().filter(|replica| new.replica(replica.id).is_none()).count();
            self.counters.replicas_added += added as u64;
            self.counters.replicas_removed += removed as u64;
            let set = &new.in_sync;
            let enters_clean = |id| old.replica(id).is_none() && self.has_clean_region(id);
            if added + removed > 0 && set.version == old.in_sync.version {
                wrong = Some((Checker::SetVersions, "R2: a definition changed without a new version"));
            } else if set.members.iter().chain(&set.awaited).any(|id| new.replica(*id).is_none()) {
                wrong = Some((Checker::Redundancy, "R8: an in-sync or awaited replica left the definition"));
            } else if new.healing.retired.iter().any(|retired| new.replica(retired.id).is_some()) {
                wrong = Some((Checker::Redundancy, "R2: a replica of the definition has a tombstone"));
            } else if new.replicas.iter().any(|replica| enters_clean(replica.id)) {
                wrong = Some((Checker::CleanMeansEqual, "R7: an empty replica enters a mirror with clean regions"));
            }
        }
        if let Some((checker, what)) = wrong.filter(|_| !self.consensus.is_restored()) {
            self.fail(checker, what.to_owned());
        }
    }
}
