//! Joins, removals and changes of voters.
//!
//! With [`Setup::founders`], only the first members form the cluster, and the operator adds the
//! others in order, so that slot `m` gets id `m + 1`. A slot after the nodes runs only a control
//! core. It joins as a witness or as a storage node without pools, on one of a few shared hosts. A
//! removed member keeps running and restarting.
//!
//! If replicas move too, a spare storage node joins late, and storage nodes are drained and
//! removed.

use std::collections::BTreeSet;

use node::control::core::Request;
use node::control::voters::{Candidate, DEAD_AFTER_MS, Liveness, pick_in_zones};
use node::metadata::Command;
use node::metadata::state::membership::MembershipCommand;
use proto::cluster::{Applicant, ClusterView, MAX_VOTERS, NewMember, Role, VolumeState};
use proto::id::NodeId;

use super::Operator;
use crate::checker::Checker;
use crate::control::{ControlPlane, control_addr};
use crate::counters::Counters;
use crate::env::Env;
use crate::event::Event;
use crate::model::Model;
use crate::node::data_addr;
use crate::rng::Rng;
use crate::setup::Setup;
use crate::world::{MS, SECOND, World};

/// Slots for members that join after the nodes.
const EXTRA_SLOTS: usize = 6;
/// An outage after which a voter has been replaced.
const LONG_OUTAGE: u64 = DEAD_AFTER_MS * MS + 10 * SECOND;
/// Limit for the membership to settle without faults.
const SETTLED_WITHIN: u64 = 60 * SECOND;

/// The operator's changes of membership.
#[derive(Debug, Default)]
pub(super) struct Churn {
    /// The newest committed state.
    view: ClusterView,
    next_at: u64,
    /// The operator fills every slot, and changes nothing else.
    only_joins: bool,
    /// The storage node that is being drained for its removal.
    draining: Option<usize>,
}

impl Churn {
    pub fn is_removed(&self, node: usize) -> bool {
        self.view.is_removed(NodeId(node as u64 + 1))
    }

    pub(crate) fn join(&self, env: &mut Env, setup: &Setup, slot: usize) -> MembershipCommand {
        let host = (slot >= setup.nodes).then(|| format!("host-{}", env.rng.below(4)));
        let is_wanted = host
            .as_ref()
            .is_some_and(|host| self.view.witnesses_wanted(host) > 0);
        let (role, data_addr) = if is_wanted && env.rng.chance(700) {
            (Role::Witness, String::new())
        } else {
            (Role::Node, data_addr(slot))
        };
        let member = NewMember {
            name: format!("member-{slot}"),
            role,
            control_addr: control_addr(slot),
            data_addr,
        };
        MembershipCommand::Add(Applicant {
            key: format!("key-{slot}"),
            host,
            members: vec![member],
        })
    }

    /// Every member has caught up, every removal has ended, and the voters are the best ones.
    pub(crate) fn is_settled(&self, control: &ControlPlane) -> bool {
        let view = &self.view;
        let state = &self.view.membership;
        let has_caught_up = |id: NodeId| {
            control
                .core(id.0 as usize - 1)
                .is_some_and(|core| core.machine().revision() >= view.revision)
        };
        let ready = || {
            view.members
                .iter()
                .map(|m| Candidate::new(m, state, None, Liveness::Ready))
                .collect::<Vec<_>>()
        };
        state.outgoing.is_empty()
            && state.leaving.is_empty()
            && view.members.iter().all(|member| has_caught_up(member.id))
            && pick_in_zones(
                &ready(),
                &state.zones_of(&view.members, &view.healing.zones),
            )
            .is_none()
    }
}

impl Setup {
    /// The number of storage nodes that a new volume waits for.
    pub(super) fn required_nodes(&self) -> usize {
        if self.moves && self.founders > 0 {
            self.replicas
        } else {
            self.nodes
        }
    }

    /// Makes the cluster start from one node, or from a fixed definition of its nodes, and change
    /// from there.
    #[must_use]
    pub fn with_changing_members(self) -> Self {
        let founders = if Rng::new(self.seed ^ 0x29u64 << 32).chance(600) {
            1
        } else {
            self.nodes
        };
        Self {
            founders,
            witnesses: EXTRA_SLOTS,
            single_faults: false,
            ..self
        }
    }
}

impl Operator {
    /// Removes a member without pools, or a spare storage node once it is drained. Without moves, a
    /// node with pools is tried only while the cluster must refuse.
    fn removal(&mut self, setup: &Setup, model: &Model, slot: usize) -> Option<MembershipCommand> {
        let node = NodeId(slot as u64 + 1);
        if setup.moves && slot < setup.nodes {
            if model.committed().pools <= setup.replicas || self.churn.is_removed(slot) {
                return None;
            }
            self.churn.draining = Some(slot);
            self.moves.drain(setup, model, node);
            return Some(MembershipCommand::Remove { node, force: false });
        }
        let holds = model
            .committed()
            .living()
            .is_some_and(|v| v.mirrors[0].replicas.iter().any(|r| r.node == node));
        (slot >= setup.nodes || holds).then_some(MembershipCommand::Remove { node, force: false })
    }

    /// Checks the newest committed state, which `member` has just applied.
    pub(crate) fn check_membership(
        &mut self,
        env: &mut Env,
        setup: &Setup,
        counters: &mut Counters,
        control: &mut ControlPlane,
        member: usize,
    ) {
        if setup.founders == 0 {
            return;
        }
        let view = control
            .core(member)
            .expect("it has stepped")
            .machine()
            .view(false);
        let old = std::mem::replace(&mut self.churn.view, view.clone());
        let voters = |view: &ClusterView| -> Vec<NodeId> {
            view.members
                .iter()
                .map(|member| member.id)
                .filter(|id| view.is_voter(*id))
                .collect()
        };
        let was = voters(&old);
        let is = voters(&view);
        if !was.is_empty() && was != is {
            counters.voter_changes += 1;
            if view.membership.outgoing != was || is.len() > MAX_VOTERS {
                env.fail(
                    Checker::Voters,
                    format!("the voters went from {was:?} to {is:?} without joint consensus"),
                );
            }
            for id in is.iter().filter(|id| !was.contains(id)) {
                if control.has_empty_log(id.0 as usize - 1) {
                    env.fail(
                        Checker::Voters,
                        format!("member {id} got a vote with an empty log"),
                    );
                }
            }
        }
        if let Some(back) = view.members.iter().find(|member| old.is_removed(member.id)) {
            env.fail(
                Checker::Removed,
                format!("{} has the id of a removed member", back.name),
            );
        }
        for member in old
            .members
            .iter()
            .filter(|member| view.is_removed(member.id))
        {
            counters.removals += 1;
            counters.nodes_removed += u64::from(member.id.0 <= setup.nodes as u64);
        }
        let living = view
            .volumes
            .iter()
            .filter(|volume| volume.state != VolumeState::Deleting);
        let holders: BTreeSet<_> = living
            .flat_map(|v| &v.mirrors)
            .flat_map(|m| &m.replicas)
            .map(|r| r.node)
            .collect();
        if let Some(node) = view
            .membership
            .leaving
            .iter()
            .find(|node| holders.contains(node))
        {
            env.fail(
                Checker::Removed,
                format!("node {node} is removed while it holds a replica"),
            );
        }
    }
}

impl World {
    /// The operator's next change of membership, if one is due.
    pub(super) fn member_change(&mut self) -> Option<Request> {
        let view = &self.operator.churn.view;
        if self.setup.founders == 0 || view.members.is_empty() {
            return None;
        }
        let slot = view.members.len().max(view.membership.last_id.0 as usize);
        let has_slot = slot < self.control.member_count();
        let command = if slot < self.setup.required_nodes().max(self.setup.nodes - 1)
            || has_slot && self.operator.churn.only_joins
        {
            self.operator.churn.join(&mut self.env, &self.setup, slot)
        } else if self.injector.is_injecting() && self.env.now() >= self.operator.churn.next_at {
            self.operator.churn.next_at =
                self.env.now() + self.env.rng.between(100 * MS, 4 * SECOND);
            let chosen = self.env.rng.below(slot as u64) as usize;
            let is_draining = self.operator.churn.draining.is_some();
            let chosen = match self.operator.churn.draining.take() {
                Some(draining) if self.env.rng.chance(850) => draining,
                _ => chosen,
            };
            match self.env.rng.below(10) {
                0..5 if has_slot && (slot < self.setup.nodes || !is_draining) => {
                    self.operator.churn.join(&mut self.env, &self.setup, slot)
                }
                0..7 => self.operator.removal(&self.setup, &self.model, chosen)?,
                // A voter that is removed while it is down still campaigns when it returns.
                7..9 => {
                    self.kill_for(chosen, 5 * SECOND);
                    self.operator.removal(&self.setup, &self.model, chosen)?
                }
                _ => {
                    self.kill_for(chosen, LONG_OUTAGE);
                    return None;
                }
            }
        } else {
            return None;
        };
        Some(Request::Lead(
            self.env.new_request(self.model.committed().applied),
            Command::Membership(command),
        ))
    }

    fn kill_for(&mut self, member: usize, micros: u64) {
        if let Some(witness) = member.checked_sub(self.setup.nodes) {
            self.kill_witness(witness);
            let life = self.control.life(member);
            self.env
                .after(micros, Event::WitnessStarts { member, life });
        }
    }

    /// After healing, waits for the membership to settle.
    pub(crate) fn check_membership_settles(&mut self) {
        if self.setup.founders > 0
            && !self.run_until(SETTLED_WITHIN, |w| w.operator.churn.is_settled(&w.control))
        {
            self.env.fail(
                Checker::Voters,
                format!(
                    "the membership does not settle: {:?}",
                    self.operator.churn.view.membership
                ),
            );
        }
    }

    /// Grows the cluster beyond five members, kills a voter for good, and requires its replacement.
    pub fn lose_a_voter_for_good(&mut self) {
        self.operator.churn.only_joins = true;
        self.run_until(SETTLED_WITHIN, |w| {
            w.operator.churn.view.members.len() == w.control.member_count()
        });
        self.check_membership_settles();
        let Some(voter) = self.operator.churn.view.membership.voters.last().copied() else {
            return;
        };
        self.kill_witness(voter.0 as usize - 1 - self.setup.nodes);
        let is_replaced = |w: &mut Self| {
            let state = &w.operator.churn.view.membership;
            state.voters.len() == MAX_VOTERS
                && !state.voters.contains(&voter)
                && state.outgoing.is_empty()
        };
        if self.run_until(DEAD_AFTER_MS * MS / 2, is_replaced)
            || !self.run_until(LONG_OUTAGE, is_replaced)
        {
            self.env.fail(
                Checker::Voters,
                format!("dead voter {voter} is replaced too early or not at all"),
            );
        }
    }
}
