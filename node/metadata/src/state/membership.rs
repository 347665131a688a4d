//! Joins, removals and changes of voters. Raft's configuration is a function of this state
//! ([`Metadata::roster`]).
//!
//! A removal has three steps: the member is marked as leaving, it loses its vote, and it is
//! deleted. The deletion is a separate entry, so a quorum of the new voters knows that the member
//! has no vote before the member stops.

mod adoption;
mod pools;
mod shutdown;

use std::collections::BTreeMap;

use node_raft::roster::Roster;
use proto_base::id::NodeId;
use proto_base::mutant::{self, Mutant};
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use serde::{Deserialize, Serialize};

use super::security::SecurityCommand;
use super::{Answer, Change, Metadata};
pub use crate::parts::members::Reconfiguration;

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
    AddPool {
        node: NodeId,
        name: String,
        settings: PoolSettings,
    },
    /// Makes a node close a pool that holds no replica.
    RemovePool { node: NodeId, name: String },
    /// Overrides the detected class of a pool.
    #[doc(hidden)]
    SetPoolClass(AssignedClass),
    /// A node has closed a removed pool, and its configuration file does not list it.
    PoolClosed { node: NodeId, name: String },
    /// Joins a storage node that has kept the pools of the node `former`.
    Adopt {
        former: NodeId,
        /// A [`SecurityCommand::Join`].
        join: Box<SecurityCommand>,
    },
    /// Replaces a member's report of the peers that run twice.
    ReportDuplicates {
        observer: NodeId,
        found: Vec<DuplicateMember>,
    },
    /// Records whether the host of a member or a gateway shuts down.
    #[doc(hidden)]
    SetShuttingDown { daemon: Principal, on: bool },
}

impl MembershipCommand {
    pub(crate) fn needed_level(&self) -> FeatureLevel {
        match self {
            Self::Found { .. }
            | Self::Add(_)
            | Self::Remove { .. }
            | Self::Reconfigure(_)
            | Self::AddPool { .. }
            | Self::RemovePool { .. }
            | Self::PoolClosed { .. } => FeatureLevel::MEMBERSHIP,
            Self::SetPoolClass(_) => FeatureLevel::POOL_CLASSES,
            Self::Adopt { .. } => FeatureLevel::POOL_ADOPTION,
            Self::ReportDuplicates { .. } => FeatureLevel::DUPLICATE_MEMBERS,
            Self::SetShuttingDown { .. } => FeatureLevel::JOINT_SHUTDOWN,
        }
    }
}

/// This part of the metadata. Clients see all of it.
pub type MembershipState = MembershipView;

impl Metadata {
    /// See [`MembershipView::zones_of`].
    #[doc(hidden)]
    pub fn member_zones(&self) -> BTreeMap<NodeId, &str> {
        self.members
            .view()
            .zones_of(self.members.iter(), &self.healing.view().zones)
    }

    /// The members whose absence is planned.
    #[doc(hidden)]
    pub fn in_maintenance(&self) -> impl Iterator<Item = NodeId> {
        self.healing.view().maintenance.iter().copied()
    }

    /// The voters, hosts and former members.
    pub fn membership(&self) -> &MembershipView {
        self.members.view()
    }

    /// Whether this id belongs to a former member.
    pub fn is_removed(&self, id: NodeId) -> bool {
        self.members.is_removed(id)
    }

    /// The members that the join with this key added.
    pub fn joined(&self, key: &str) -> Vec<NodeId> {
        self.members.joined(key)
    }

    /// Raft's configuration, once it comes from the log.
    pub fn roster(&self) -> Option<Roster> {
        self.members.roster()
    }

    pub(super) fn apply_membership(
        &mut self,
        command: MembershipCommand,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        match command {
            MembershipCommand::Found { node, host } => {
                self.members.record_founder(node, host, change)?;
            }
            MembershipCommand::Add(applicant) => _ = self.members.add(applicant, change)?,
            MembershipCommand::Remove { node, force } => self.remove_member(node, force, change)?,
            MembershipCommand::Reconfigure(step) => {
                let deleted = self.members.reconfigure(step, change)?;
                self.forget_members(deleted);
            }
            MembershipCommand::AddPool {
                node,
                name,
                settings,
            } => self.add_pool(node, name, settings, change)?,
            MembershipCommand::RemovePool { node, name } => self.remove_pool(node, name, change)?,
            MembershipCommand::SetPoolClass(assigned) => self.set_pool_class(assigned, change)?,
            MembershipCommand::PoolClosed { node, name } => {
                self.members.pool_closed(node, &name, change)
            }
            MembershipCommand::Adopt { former, join } => self.adopt(former, *join, change)?,
            MembershipCommand::ReportDuplicates { observer, found } => {
                self.members.report_duplicates(observer, found, change)?
            }
            MembershipCommand::SetShuttingDown { daemon, on } => {
                self.set_shutting_down(daemon, on, change)?
            }
        }
        Ok(Answer::Done)
    }

    /// Marks a member as leaving, and drops its pools so that no replica is placed there.
    fn remove_member(
        &mut self,
        node: NodeId,
        force: bool,
        change: &mut Change,
    ) -> Result<(), Refused> {
        if self.is_removed(node) || self.members.is_leaving(node) {
            return Ok(());
        }
        let member = self.members.require(node)?;
        if !self.members.keeps_a_node_without(node) {
            return Err(MemberRefusal::LastNode {
                node: member.name.clone(),
            }
            .into());
        }
        if !force && !mutant::is(Mutant::RemovedWithReplicas) {
            self.volumes
                .check_vacant(&member.name, None, |replica| replica.node == node)?;
        }
        self.members.mark_leaving(node, change)?;
        // A forced removal leaves the entries that have other replicas to be rebuilt.
        if !force {
            self.purge_from(&|replica| replica.node == node, change);
        }
        self.pools.remove(node, |_| true);
        Ok(())
    }

    /// Drops the pools of deleted members, and stops waiting for them to delete replicas.
    pub(super) fn forget_members(&mut self, deleted: impl IntoIterator<Item = NodeId>) {
        for node in deleted {
            self.pools.remove(node, |_| true);
            self.volumes
                .drop_tombstones(|replica| replica.node == node, &mut Change::default());
        }
    }

    /// Makes these members the voters without a quorum, and removes every other voter. The result
    /// must replace the log of each remaining member (see `node_daemon::daemon::identity::reseed`).
    ///
    /// # Errors
    /// Unless `voters` are 1 to [`MAX_VOTERS`] members, sorted.
    pub fn force_voters(&mut self, voters: &[NodeId]) -> Result<(), Refusal> {
        let deleted = self.members.force_voters(voters)?;
        self.forget_members(deleted);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
