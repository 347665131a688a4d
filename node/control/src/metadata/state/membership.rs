//! Joins, removals and changes of voters. Raft's configuration is a function of this state ([`Metadata::roster`]).
//!
//! A removal has three steps: the member is marked as leaving, it loses its vote, and it is deleted. The deletion is a
//! separate entry, so a quorum of the new voters knows that the member has no vote before the member stops.

mod adoption;
mod pools;

use proto::cluster::*;
use proto::id::NodeId;
use proto::level::FeatureLevel;
use proto::mutant::{self, Mutant};
use serde::{Deserialize, Serialize};

use super::security::SecurityCommand;
use super::{Answer, Change, Metadata};
use crate::raft::roster::Roster;

/// Most witnesses. A further join is refused.
const MAX_WITNESSES: usize = 16;
/// Most removed members whose names are kept. The oldest is then forgotten, and its id stays retired.
const MAX_REMOVED: usize = 256;
/// Highest accepted id. It leaves room for increments.
const MAX_ID: u64 = u64::MAX / 2;

/// A change of the members, their votes or their pools.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipCommand {
    /// Records the founding member's host label, and makes the voters come from the log.
    Found { node: NodeId, host: Option<String> },
    /// Adds a host's members as learners.
    Add(Applicant),
    /// Starts to remove a member.
    Remove {
        node: NodeId,
        /// Remove the node although it holds replicas.
        force: bool,
    },
    /// A step that the leader takes by itself.
    Reconfigure(Reconfiguration),
    /// Makes a node open a pool.
    AddPool { node: NodeId, name: String, settings: PoolSettings },
    /// Makes a node close a pool that holds no replica.
    RemovePool { node: NodeId, name: String },
    /// A node has closed a removed pool, and its configuration file does not list it.
    PoolClosed { node: NodeId, name: String },
    /// Joins a storage node that has kept the pools of the node `former`.
    Adopt {
        former: NodeId,
        /// A [`SecurityCommand::Join`].
        join: Box<SecurityCommand>,
    },
    /// Replaces a member's report of the peers that run twice.
    ReportDuplicates { observer: NodeId, found: Vec<DuplicateMember> },
}

impl MembershipCommand {
    pub(in crate::metadata) fn needed_level(&self) -> FeatureLevel {
        match self {
            Self::Found { .. }
            | Self::Add(_)
            | Self::Remove { .. }
            | Self::Reconfigure(_)
            | Self::AddPool { .. }
            | Self::RemovePool { .. }
            | Self::PoolClosed { .. } => FeatureLevel::MEMBERSHIP,
            Self::Adopt { .. } => FeatureLevel::POOL_ADOPTION,
            Self::ReportDuplicates { .. } => FeatureLevel::DUPLICATE_MEMBERS,
        }
    }
}

/// A change of raft's configuration. It is safe only in a configuration-change entry that the leader appended itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reconfiguration {
    /// Starts joint consensus between the current voters and these, which are sorted.
    EnterJoint { voters: Vec<NodeId> },
    /// Ends joint consensus. The outgoing voters become learners.
    LeaveJoint,
    /// Deletes a leaving member that has no vote.
    Delete { node: NodeId },
}

/// This part of the metadata. Clients see all of it.
pub type MembershipState = MembershipView;

impl Metadata {
    /// The voters, hosts and former members.
    pub fn membership(&self) -> &MembershipView {
        &self.membership
    }

    /// Whether this id belongs to a former member.
    pub fn is_removed(&self, id: NodeId) -> bool {
        id.0 != 0 && id <= self.membership.last_id && !self.members.contains_key(&id)
    }

    /// The members that the join with this key added.
    pub fn joined(&self, key: &str) -> Vec<NodeId> {
        self.membership.joined(key)
    }

    /// Raft's configuration, once it comes from the log.
    pub fn roster(&self) -> Option<Roster> {
        let state = &self.membership;
        let numbers = |ids: &[NodeId]| ids.iter().map(|id| id.0).collect();
        let is_witness = |id: &&NodeId| self.members.get(id).is_some_and(|member| member.role == Role::Witness);
        state.is_dynamic().then(|| Roster {
            members: self.members.keys().map(|id| id.0).collect(),
            voters: numbers(&state.voters),
            outgoing: numbers(&state.outgoing),
            preferred: state.voters.iter().filter(is_witness).map(|id| id.0).collect(),
            last_id: state.last_id.0,
        })
    }

    pub(super) fn apply_membership(
        &mut self,
        command: MembershipCommand,
        change: &mut Change,
    ) -> Result<Answer, Refusal> {
        match command {
            MembershipCommand::Found { node, host } => {
                self.member(node)?;
                self.changeable()?;
                self.begin_change(change);
                self.membership.enrolments.retain(|known| known.id != node);
                self.membership.enrolments.push(Enrolment { id: node, key: String::new(), host, adopted_at: None });
            }
            MembershipCommand::Add(applicant) => _ = self.add_members(applicant, change)?,
            MembershipCommand::Remove { node, force } => self.remove_member(node, force, change)?,
            MembershipCommand::Reconfigure(step) => self.reconfigure(step, change)?,
            MembershipCommand::AddPool { node, name, settings } => self.add_pool(node, name, settings, change)?,
            MembershipCommand::RemovePool { node, name } => self.remove_pool(node, name, change)?,
            MembershipCommand::PoolClosed { node, name } => self.pool_closed(node, &name, change),
            MembershipCommand::Adopt { former, join } => self.adopt(former, *join, change)?,
            MembershipCommand::ReportDuplicates { observer, found } => {
                self.report_duplicates(observer, found, change)?
            }
        }
        Ok(Answer::Done)
    }

    fn report_duplicates(
        &mut self,
        observer: NodeId,
        found: Vec<DuplicateMember>,
        change: &mut Change,
    ) -> Result<(), Refusal> {
        self.member(observer)?;
        let is_valid = |report: &DuplicateMember| {
            report.observer == observer && report.addrs.iter().all(|addr| addr.len() <= DuplicateMember::MAX_ADDR_BYTES)
        };
        if !found.iter().all(is_valid) || !self.are_members(&Vec::from_iter(found.iter().map(|report| report.node))) {
            return Err(Refusal::invalid("duplicates", "must be the observer's own report of distinct members"));
        }
        let others = self.membership.duplicates.iter().filter(|known| known.observer != observer);
        let mut all: Vec<DuplicateMember> = others.cloned().chain(found).collect();
        all.sort_by_key(|report| (report.observer, report.node));
        change.set(&mut self.membership.duplicates, all);
        Ok(())
    }

    fn member(&self, id: NodeId) -> Result<&Member, Refusal> {
        self.members.get(&id).ok_or_else(|| Refusal::not_found(ObjectKind::Member, id))
    }

    /// Checks that the members can form a raft configuration, and returns the highest id that was ever assigned.
    fn changeable(&self) -> Result<NodeId, Refusal> {
        let retired = if mutant::is(Mutant::IdReused) { NodeId(0) } else { self.membership.last_id };
        match self.members.keys().next_back().map(|last| retired.max(*last)) {
            Some(last) if last.0 < MAX_ID - 2 && !self.members.contains_key(&NodeId(0)) => Ok(last),
            _ => Err(Refusal::invalid("members", "the cluster has none, or their ids are out of range")),
        }
    }

    /// Records a change. Before the first one, every member was a voter.
    fn begin_change(&mut self, change: &mut Change) {
        change.0 = true;
        if !self.membership.is_dynamic() {
            self.membership.voters = self.members.keys().copied().collect();
            self.membership.last_id = self.membership.voters.last().copied().unwrap_or_default();
        }
    }

    /// Adds all of the applicant's members that the cluster needs, or none. A known key returns its earlier result.
    pub(super) fn add_members(&mut self, applicant: Applicant, change: &mut Change) -> Result<Vec<NodeId>, Refusal> {
        applicant.check()?;
        let Applicant { key, host, members: mut new } = applicant;
        let known = self.joined(&key);
        let Some(first) = new.first().filter(|_| known.is_empty()) else { return Ok(known) };
        let role = first.role;
        if role == Role::Witness {
            let host = host.as_deref().unwrap_or(address_host(&first.control_addr));
            new.truncate(self.membership.witnesses_wanted(self.members.values(), host));
        }
        let most = if role == Role::Node { MAX_NODES } else { MAX_WITNESSES };
        if self.members.values().filter(|member| member.role == role).count() + new.len() > most {
            let why = format!("a cluster has at most {most} of them; remove one with `cluster remove-node`");
            return Err(Refusal::invalid(format!("cannot add a {role}"), why));
        }
        let mut id = self.changeable()?;
        let mut added: Vec<Member> = Vec::new();
        for NewMember { name, role, control_addr, data_addr } in new {
            id = id.next();
            let member = Member { id, name, role, control_addr, data_addr };
            self.members.values().chain(&added).try_for_each(|other| check_distinct(&member, other))?;
            added.push(member);
        }
        let ids = added.iter().map(|member| member.id).collect();
        for member in added {
            self.begin_change(change);
            self.membership.last_id = self.membership.last_id.max(member.id);
            self.membership.enrolments.push(Enrolment {
                id: member.id,
                key: key.clone(),
                host: host.clone(),
                adopted_at: None,
            });
            self.members.insert(member.id, member);
        }
        Ok(ids)
    }

    /// Marks a member as leaving, and drops its pools so that no replica is placed there.
    pub(super) fn remove_member(&mut self, node: NodeId, force: bool, change: &mut Change) -> Result<(), Refusal> {
        if self.is_removed(node) || self.membership.leaving.contains(&node) {
            return Ok(());
        }
        let member = self.member(node)?;
        let what = format!("cannot remove {}", member.name);
        let stays = |other: &&Member| other.id != node && !self.membership.leaving.contains(&other.id);
        if !self.members.values().filter(stays).any(|other| other.role == Role::Node) {
            return Err(Refusal::invalid(what, "it is the last storage node; join another one first"));
        }
        if !force && !mutant::is(Mutant::RemovedWithReplicas) {
            self.check_vacant(&what, &format!("drain-node {}", member.name), |replica| replica.node == node)?;
        }
        self.changeable()?;
        self.begin_change(change);
        self.membership.leaving.push(node);
        self.drop_pools(node);
        Ok(())
    }

    /// Refuses if a replica of a living volume satisfies `is_here`. `drain` is the command that moves such replicas.
    fn check_vacant(&self, what: &str, drain: &str, is_here: impl Fn(&ReplicaInfo) -> bool) -> Result<(), Refusal> {
        const NAMED: usize = 5;
        let holds = |volume: &&VolumeInfo| {
            volume.state != VolumeState::Deleting && volume.mirrors.iter().flat_map(|m| m.kept()).any(&is_here)
        };
        let mut names: Vec<&str> = self.volumes.values().filter(holds).map(|volume| volume.name.as_str()).collect();
        if names.is_empty() {
            return Ok(());
        }
        names.sort_unstable();
        let more = if names.len() > NAMED { format!(" and {} more", names.len() - NAMED) } else { String::new() };
        let names = names[..names.len().min(NAMED)].join(", ");
        Err(Refusal::invalid(what, format!("it holds replicas of {names}{more}; move them with `cluster {drain}`")))
    }

    /// Stops waiting for `node` to delete those of these replicas that have a tombstone.
    fn abandon_replicas(&mut self, node: NodeId, is_here: impl Fn(&ReplicaInfo) -> bool, change: &mut Change) {
        self.drop_tombstones(|replica| replica.node == node && is_here(replica), change);
    }

    fn reconfigure(&mut self, step: Reconfiguration, change: &mut Change) -> Result<(), Refusal> {
        self.changeable()?;
        let state = &self.membership;
        let is_joint = !state.outgoing.is_empty();
        match step {
            Reconfiguration::EnterJoint { voters }
                if !is_joint && (1..=MAX_VOTERS).contains(&voters.len()) && self.are_members(&voters) =>
            {
                self.begin_change(change);
                let outgoing = std::mem::replace(&mut self.membership.voters, voters);
                self.membership.outgoing = if mutant::is(Mutant::NoJointConsensus) { Vec::new() } else { outgoing };
            }
            Reconfiguration::LeaveJoint if is_joint => change.set(&mut self.membership.outgoing, Vec::new()),
            Reconfiguration::Delete { node }
                if !is_joint && state.leaving.contains(&node) && !state.voters.contains(&node) =>
            {
                change.0 = true;
                self.delete_member(node);
            }
            _ => return Err(Refusal::invalid("change of voters", "does not fit the current voters")),
        }
        Ok(())
    }

    /// Whether `ids` are sorted, distinct and all members.
    fn are_members(&self, ids: &[NodeId]) -> bool {
        ids.is_sorted_by(|a, b| a < b) && ids.iter().all(|id| self.members.contains_key(id))
    }

    fn delete_member(&mut self, id: NodeId) {
        let Some(member) = self.members.remove(&id) else { return };
        self.drop_pools(id);
        self.abandon_replicas(id, |replica| replica.node == id, &mut Change(false));
        let state = &mut self.membership;
        state.leaving.retain(|leaving| *leaving != id);
        state.enrolments.retain(|enrolment| enrolment.id != id);
        state.duplicates.retain(|report| report.node != id && report.observer != id);
        state.removed.push(RemovedMember { id, name: member.name });
        state.removed.drain(..state.removed.len().saturating_sub(MAX_REMOVED));
    }

    /// Makes these members the voters without a quorum, and removes every other voter. The result must replace the log
    /// of each remaining member (see [`crate::daemon::identity::reseed`]).
    ///
    /// # Errors
    /// Unless `voters` are 1 to [`MAX_VOTERS`] members, sorted.
    pub fn force_voters(&mut self, voters: &[NodeId]) -> Result<(), Refusal> {
        if !(1..=MAX_VOTERS).contains(&voters.len()) || !self.are_members(voters) {
            return Err(Refusal::invalid("voters", format!("must be 1 to {MAX_VOTERS} members")));
        }
        self.changeable()?;
        self.begin_change(&mut Change(false));
        let old = std::mem::replace(&mut self.membership.voters, voters.to_vec());
        let outgoing = std::mem::take(&mut self.membership.outgoing);
        old.into_iter().chain(outgoing).filter(|id| !voters.contains(id)).for_each(|id| self.delete_member(id));
        Ok(())
    }

    pub(super) fn membership_view(&self) -> MembershipView {
        self.membership.clone()
    }

    /// Checks this part of a decoded snapshot. raft-rs panics on an inconsistent configuration.
    pub(in crate::metadata) fn check_membership(&self) -> Result<(), String> {
        let state = &self.membership;
        let in_range = |id: &NodeId| (1..=state.last_id.0).contains(&id.0);
        let is_valid = match state.is_dynamic() {
            true => state.last_id.0 <= MAX_ID && self.members.keys().all(in_range),
            false => state.outgoing.is_empty() && state.leaving.is_empty() && state.last_id.0 == 0,
        };
        let leaving_are_members = state.leaving.iter().all(|id| self.members.contains_key(id));
        if !is_valid || !self.are_members(&state.voters) || !self.are_members(&state.outgoing) || !leaving_are_members {
            let MembershipView { voters, outgoing, leaving, last_id, .. } = state;
            return Err(format!("voters {voters:?}, outgoing {outgoing:?}, leaving {leaving:?}, last id {last_id}"));
        }
        let uses = [
            (!is_default(state), FeatureLevel::MEMBERSHIP),
            (state.enrolments.iter().any(|known| known.adopted_at.is_some()), FeatureLevel::POOL_ADOPTION),
            (!state.duplicates.is_empty(), FeatureLevel::DUPLICATE_MEMBERS),
        ];
        if uses.into_iter().any(|(is_used, needed)| is_used && self.feature_level < needed) {
            return Err(format!("changes of membership at feature level {}", self.feature_level));
        }
        Ok(())
    }
}

/// Refuses a new member that has the name or an address of `other`.
fn check_distinct(new: &Member, other: &Member) -> Result<(), Refusal> {
    if new.name == other.name {
        return Err(Refusal::AlreadyExists { kind: ObjectKind::Member, name: new.name.clone() });
    }
    let is_taken = |addr: &&String| !addr.is_empty() && [&other.control_addr, &other.data_addr].contains(addr);
    match [&new.control_addr, &new.data_addr].into_iter().find(is_taken) {
        Some(addr) => {
            let name = &other.name;
            let why = format!("belongs to {name}; use another one, or run `cluster remove-node {name}` first");
            Err(Refusal::invalid(format!("address {addr}"), why))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests;
