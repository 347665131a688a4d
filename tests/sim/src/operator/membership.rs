//! Joins, removals and changes of voters.
//!
//! With [`Setup::founders`], only the first members form the cluster, and the operator adds the others in order, so
//! that slot `m` gets id `m + 1`. A slot after the nodes runs only a control core. It joins as a witness or as a storage
//! node without pools, on one of a few shared hosts. A removed member keeps running and restarting.
//!
//! If replicas move too, a spare storage node joins late, and storage nodes are drained and removed.

use std::collections::BTreeSet;

use node::control::core::{Input, Request};
use node::control::daemon::voters;
use node::control::identity::{first_state, seed};
use node::control::voters::{Candidate, DEAD_AFTER_MS, Liveness, pick};
use node::metadata::Command;
use node::metadata::state::membership::MembershipCommand;
use node::raft::log_store::LogStore;
use proto::cluster::{Applicant, ClusterView, MAX_VOTERS, NewMember, Role, VolumeState};
use proto::id::NodeId;
use proto::level::Software;

use crate::checker::Checker;
use crate::control::control_addr;
use crate::event::Event;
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
pub struct Churn {
    /// The newest committed state.
    view: ClusterView,
    next_at: u64,
    /// The operator fills every slot, and changes nothing else.
    only_joins: bool,
    /// The storage node that is being drained for its removal.
    draining: Option<usize>,
    /// Messages that were refused because their sender is not a member.
    pub(crate) refused: u64,
}

impl Churn {
    pub fn is_removed(&self, node: usize) -> bool {
        self.view.is_removed(NodeId(node as u64 + 1))
    }
}

impl Setup {
    /// The number of storage nodes that a new volume waits for.
    pub(crate) fn required_nodes(&self) -> usize {
        if self.moves && self.founders > 0 { self.replicas } else { self.nodes }
    }

    /// Makes the cluster start from one node, or from a fixed definition of its nodes, and change from there.
    #[must_use]
    pub fn with_changing_members(self) -> Self {
        let founders = if Rng::new(self.seed ^ 0x29u64 << 32).chance(600) { 1 } else { self.nodes };
        Self { founders, witnesses: EXTRA_SLOTS, single_faults: false, ..self }
    }
}

impl World {
    /// The voters and preferred leaders that a member starts with. The first start of a sole founder seeds its log.
    pub(crate) fn first_voters(&mut self, member: usize) -> (Vec<u64>, Vec<u64>) {
        let founders = self.setup.founders;
        if founders == 1 && member == 0 && self.members[0].life == 0 {
            let machine = first_state(self.consensus.definition(), None, Vec::new()).expect("a valid definition");
            self.members[0].store.write(&[seed(&machine, 1)]).expect("memory is writable");
        }
        if founders == 0 || founders > 1 && member < founders {
            voters(self.consensus.definition())
        } else {
            Default::default()
        }
    }

    /// Tells a member the founders' software, so that a fixed cluster reaches the newest feature level.
    pub(crate) fn report_software(&mut self, member: usize) {
        let Setup { resizes, remote, reservations, moves, pair, nvme, .. } = self.setup;
        let is_needed = resizes || remote || reservations || moves || pair || nvme || self.setup.snapshots.is_some();
        let count = if is_needed && self.setup.founders == 0 { self.members.len() } else { self.setup.founders };
        for id in 1..=count as u64 {
            self.member_step(member, Input::Software(id, Software::current()));
        }
    }

    /// The operator's next change of membership, if one is due.
    pub(crate) fn member_change(&mut self) -> Option<Request> {
        let view = &self.churn.view;
        if self.setup.founders == 0 || view.members.is_empty() {
            return None;
        }
        let slot = view.members.len().max(view.membership.last_id.0 as usize);
        let has_slot = slot < self.members.len();
        let command =
            if slot < self.setup.required_nodes().max(self.setup.nodes - 1) || has_slot && self.churn.only_joins {
                self.join(slot)
            } else if self.injector.is_injecting() && self.time.now() >= self.churn.next_at {
                self.churn.next_at = self.time.now() + self.rng.between(100 * MS, 4 * SECOND);
                let chosen = self.rng.below(slot as u64) as usize;
                let is_draining = self.churn.draining.is_some();
                let chosen = self.churn.draining.take().filter(|_| self.rng.chance(850)).unwrap_or(chosen);
                match self.rng.below(10) {
                    0..5 if has_slot && (slot < self.setup.nodes || !is_draining) => self.join(slot),
                    0..7 => self.removal(chosen)?,
                    // A voter that is removed while it is down still campaigns when it returns.
                    7..9 => {
                        self.kill_for(chosen, 5 * SECOND);
                        self.removal(chosen)?
                    }
                    _ => {
                        self.kill_for(chosen, LONG_OUTAGE);
                        return None;
                    }
                }
            } else {
                return None;
            };
        Some(Request::Lead(self.new_request(self.committed.applied), Command::Membership(command)))
    }

    fn join(&mut self, slot: usize) -> MembershipCommand {
        let host = (slot >= self.setup.nodes).then(|| format!("host-{}", self.rng.below(4)));
        let is_wanted = host.as_ref().is_some_and(|host| self.churn.view.witnesses_wanted(host) > 0);
        let (role, data_addr) = match is_wanted && self.rng.chance(700) {
            true => (Role::Witness, String::new()),
            false => (Role::Node, data_addr(slot)),
        };
        let member = NewMember { name: format!("member-{slot}"), role, control_addr: control_addr(slot), data_addr };
        MembershipCommand::Add(Applicant { key: format!("key-{slot}"), host, members: vec![member] })
    }

    /// Removes a member without pools, or a spare storage node once it is drained. Without moves, a node with pools is
    /// tried only while the cluster must refuse.
    fn removal(&mut self, slot: usize) -> Option<MembershipCommand> {
        let node = NodeId(slot as u64 + 1);
        if self.setup.moves && slot < self.setup.nodes {
            if self.committed.pools <= self.setup.replicas || self.churn.is_removed(slot) {
                return None;
            }
            self.churn.draining = Some(slot);
            self.drain(node);
            return Some(MembershipCommand::Remove { node, force: false });
        }
        let holds = self.committed.living().is_some_and(|v| v.mirrors[0].replicas.iter().any(|r| r.node == node));
        (slot >= self.setup.nodes || holds).then_some(MembershipCommand::Remove { node, force: false })
    }

    fn kill_for(&mut self, member: usize, micros: u64) {
        if let Some(witness) = member.checked_sub(self.setup.nodes) {
            self.kill_witness(witness);
            let life = self.members[member].life;
            self.after(micros, Event::WitnessStarts { member, life });
        }
    }

    /// Checks the newest committed state, which `member` has just applied.
    pub(crate) fn check_membership(&mut self, member: usize) {
        if self.setup.founders == 0 {
            return;
        }
        let view = self.members[member].core.as_ref().expect("it has stepped").machine().view(false);
        let old = std::mem::replace(&mut self.churn.view, view.clone());
        let voters = |view: &ClusterView| -> Vec<NodeId> {
            view.members.iter().map(|member| member.id).filter(|id| view.is_voter(*id)).collect()
        };
        let (was, is) = (voters(&old), voters(&view));
        if !was.is_empty() && was != is {
            self.counters.voter_changes += 1;
            if view.membership.outgoing != was || is.len() > MAX_VOTERS {
                self.fail(Checker::Voters, format!("the voters went from {was:?} to {is:?} without joint consensus"));
            }
            for id in is.iter().filter(|id| !was.contains(id)) {
                let log = self.members[id.0 as usize - 1].store.load().expect("memory is readable");
                if log.snapshot.is_empty() && log.entries.is_empty() {
                    self.fail(Checker::Voters, format!("member {id} got a vote with an empty log"));
                }
            }
        }
        if let Some(back) = view.members.iter().find(|member| old.is_removed(member.id)) {
            self.fail(Checker::Removed, format!("{} has the id of a removed member", back.name));
        }
        for member in old.members.iter().filter(|member| view.is_removed(member.id)) {
            self.counters.removals += 1;
            self.counters.nodes_removed += u64::from(member.id.0 <= self.setup.nodes as u64);
        }
        let living = view.volumes.iter().filter(|volume| volume.state != VolumeState::Deleting);
        let holders: BTreeSet<_> = living.flat_map(|v| &v.mirrors).flat_map(|m| &m.replicas).map(|r| r.node).collect();
        if let Some(node) = view.membership.leaving.iter().find(|node| holders.contains(node)) {
            self.fail(Checker::Removed, format!("node {node} is removed while it holds a replica"));
        }
    }

    /// Delivers a message, and checks that it is refused if the receiver knows that its sender has been removed.
    pub(crate) fn deliver_raft(&mut self, to: usize, message: raft::prelude::Message) {
        let (from, refused) = (NodeId(message.from), self.churn.refused);
        let is_removed = self.members[to].core.as_ref().is_some_and(|core| core.machine().is_removed(from));
        self.member_step(to, Input::Messages(vec![message]));
        if is_removed && self.churn.refused == refused {
            self.fail(Checker::Removed, format!("member {to} accepts a message from removed member {from}"));
        }
    }

    /// Every member has caught up, every removal has ended, and the voters are the best ones.
    fn is_membership_settled(&self) -> bool {
        let (view, state) = (&self.churn.view, &self.churn.view.membership);
        let has_caught_up = |id: NodeId| {
            self.members[id.0 as usize - 1].core.as_ref().is_some_and(|core| core.machine().revision() >= view.revision)
        };
        let ready = || view.members.iter().map(|m| Candidate::new(m, state, None, Liveness::Ready)).collect::<Vec<_>>();
        state.outgoing.is_empty()
            && state.leaving.is_empty()
            && view.members.iter().all(|member| has_caught_up(member.id))
            && pick(&ready()).is_none()
    }

    /// After healing, waits for the membership to settle.
    pub(crate) fn check_membership_settles(&mut self) {
        if self.setup.founders > 0 && !self.run_until(SETTLED_WITHIN, |w| w.is_membership_settled()) {
            self.fail(Checker::Voters, format!("the membership does not settle: {:?}", self.churn.view.membership));
        }
    }

    /// Grows the cluster beyond five members, kills a voter for good, and requires its replacement.
    pub fn lose_a_voter_for_good(&mut self) {
        self.churn.only_joins = true;
        self.run_until(SETTLED_WITHIN, |w| w.churn.view.members.len() == w.members.len());
        self.check_membership_settles();
        let Some(voter) = self.churn.view.membership.voters.last().copied() else { return };
        self.kill_witness(voter.0 as usize - 1 - self.setup.nodes);
        let is_replaced = |w: &mut Self| {
            let state = &w.churn.view.membership;
            state.voters.len() == MAX_VOTERS && !state.voters.contains(&voter) && state.outgoing.is_empty()
        };
        if self.run_until(DEAD_AFTER_MS * MS / 2, is_replaced) || !self.run_until(LONG_OUTAGE, is_replaced) {
            self.fail(Checker::Voters, format!("dead voter {voter} is replaced too early or not at all"));
        }
    }
}
