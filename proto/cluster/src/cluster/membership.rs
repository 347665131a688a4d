//! Voters, failure domains and changes of membership.

use std::collections::{BTreeMap, BTreeSet};

use proto_base::id::NodeId;
use proto_base::pool::LVM_KIND;
use serde::{Deserialize, Serialize};

use super::{
    ClusterDefinition, ClusterStatus, ClusterView, Member, MirrorInfo, Pool, Reason, ReasonCode,
    Role, VolumeInfo, VolumeState,
};

/// Most voters. Further members are learners.
pub const MAX_VOTERS: usize = 5;
/// Most storage nodes. A further join is refused.
pub const MAX_NODES: usize = 64;
/// Most witnesses that one host offers or carries.
pub const MAX_HOST_WITNESSES: usize = 2;

/// Voters, failure domains and changes of membership. It is empty until the membership first
/// changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipView {
    /// Sorted. While it is empty, every member votes.
    pub voters: Vec<NodeId>,
    /// The previous voters during joint consensus, sorted; otherwise empty.
    pub outgoing: Vec<NodeId>,
    /// Members whose removal has been accepted. Each stays a member until it has no vote.
    pub leaving: Vec<NodeId>,
    /// The highest id that was ever assigned.
    pub last_id: NodeId,
    /// The members that joined or have a host label.
    pub enrolments: Vec<Enrolment>,
    /// The most recently removed members, oldest first.
    pub removed: Vec<RemovedMember>,
    /// The differences between the nodes' configuration files and their pools.
    pub pool_changes: Vec<PoolChange>,
    /// The classes that operators have set. Needs feature level 5.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pool_classes: Vec<super::AssignedClass>,
    /// The members that run twice, as each of their peers last reported.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub duplicates: Vec<DuplicateMember>,
    /// The members and gateways whose hosts have begun to shut down. A daemon's next start removes
    /// it. Needs feature level 7.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub shutting_down: BTreeSet<super::Principal>,
}

/// A member that runs as two processes, because its state was copied.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DuplicateMember {
    pub node: NodeId,
    /// The member that hears both processes.
    pub observer: NodeId,
    /// The control addresses that the processes announce. They may be equal.
    pub addrs: [String; 2],
}

impl DuplicateMember {
    /// A longer address is truncated.
    pub const MAX_ADDR_BYTES: usize = 260;

    pub fn reason(&self, view: &ClusterView) -> Reason {
        let name = view.member(self.node).map_or_else(
            || format!("member {}", self.node),
            |member| member.name.clone(),
        );
        let place = match &self.addrs {
            [a, b] if a == b => format!("on two hosts that both announce {a}"),
            [a, b] => format!("at {a} and at {b}"),
        };
        let cause =
            format!("{name} runs twice, {place}: its state directory or its machine was copied");
        let next =
            "stop the copy at once, because it can vote a second time and serve old replicas";
        Reason::new(ReasonCode::StateCopied, cause).with_next(next)
    }
}

/// How a member entered the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrolment {
    /// The member.
    pub id: NodeId,
    /// Its [`Applicant::key`]; empty for a founding member.
    pub key: String,
    /// Its [`Applicant::host`].
    pub host: Option<String>,
    /// The revision at which a reinstalled host took the member's place. Certificates from before
    /// it are invalid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted_at: Option<u64>,
}

/// A former member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedMember {
    /// Never assigned again.
    pub id: NodeId,
    /// A new member may take this name.
    pub name: String,
}

/// A pool that `add-pool` added or `remove-pool` removed. It overrides a configured pool of the
/// same name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolChange {
    /// The pool's node.
    pub node: NodeId,
    /// The pool's name.
    pub name: String,
    /// `None` for a removed pool.
    pub added: Option<PoolSettings>,
}

/// The configuration of an added pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolSettings {
    /// An absolute directory, or with `lvm`, `VG` or `VG/THINPOOL`.
    pub location: String,
    /// Whether replicas are logical volumes.
    pub lvm: bool,
    /// Whether replicas in a directory bypass the page cache.
    pub direct_io: bool,
    /// Whether the directory must be a mount point.
    pub require_mount: bool,
    /// Total bytes available to replicas. The default is the size of the medium.
    pub capacity: Option<u64>,
}

/// A host's request to join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applicant {
    /// Identifies repetitions of the same join. It is not a secret.
    pub key: String,
    /// The failure domain. The default is the host part of the control address.
    pub host: Option<String>,
    /// One storage node, or the witnesses that a gateway host offers. The cluster takes only the
    /// witnesses it needs.
    pub members: Vec<NewMember>,
}

/// A member that has no id yet. See [`Member`] for the fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewMember {
    pub name: String,
    pub role: Role,
    pub control_addr: String,
    pub data_addr: String,
}

/// The host part of `host:port`.
pub fn address_host(addr: &str) -> &str {
    addr.rsplit_once(':')
        .map_or(addr, |(host, _)| host)
        .trim_matches(['[', ']'])
}

/// How many hosts may fail at once, in the worst case, while `needed` items remain. `items` names
/// the host of each working item, such as a vote or a replica. Only hosts that satisfy `may_fail`
/// fail, and the result is `usize::MAX` if all of those may. `None` means that too few items work
/// now.
pub fn failures_survived<'a>(
    items: impl IntoIterator<Item = &'a str>,
    needed: usize,
    may_fail: impl Fn(&str) -> bool,
) -> Option<usize> {
    let mut by_host = BTreeMap::<&str, usize>::new();
    for host in items {
        *by_host.entry(host).or_default() += 1;
    }
    let mut spare = by_host.values().sum::<usize>().checked_sub(needed)?;
    let mut losses: Vec<usize> = by_host
        .into_iter()
        .filter(|(host, _)| may_fail(host))
        .map(|(_, n)| n)
        .collect();
    losses.sort_unstable();
    let fatal = losses
        .iter()
        .rev()
        .position(|loss| spare.checked_sub(*loss).map(|left| spare = left).is_none());
    Some(fatal.unwrap_or(usize::MAX))
}

impl MembershipView {
    /// Whether the voters come from the log rather than from the cluster's definition.
    pub fn is_dynamic(&self) -> bool {
        !self.voters.is_empty()
    }

    /// The member's failure domain.
    pub fn host_of<'a>(&'a self, member: &'a Member) -> &'a str {
        let enrolment = self
            .enrolments
            .iter()
            .find(|enrolment| enrolment.id == member.id);
        enrolment
            .and_then(|enrolment| enrolment.host.as_deref())
            .unwrap_or_else(|| address_host(&member.control_addr))
    }

    /// The members that the join with this key added.
    pub fn joined(&self, key: &str) -> Vec<NodeId> {
        self.enrolments
            .iter()
            .filter(|known| !key.is_empty() && known.key == key)
            .map(|known| known.id)
            .collect()
    }

    /// How many witnesses a gateway host should carry if it joins these members.
    pub fn witnesses_wanted<'a>(
        &'a self,
        members: impl IntoIterator<Item = &'a Member>,
        host: &str,
    ) -> usize {
        let members: Vec<&Member> = members
            .into_iter()
            .filter(|member| !self.leaving.contains(&member.id))
            .collect();
        let has_witness = members.iter().any(|member| member.role == Role::Witness);
        let hosts: BTreeSet<&str> = members.iter().map(|member| self.host_of(member)).collect();
        let votes = match (hosts.contains(host), hosts.len()) {
            (false, hosts) => hosts,
            // A cluster on one host can survive only the failure of processes, so each member
            // counts.
            (true, 1) => members.len(),
            (true, _) => return 0,
        };
        MAX_VOTERS
            .saturating_sub(votes)
            .min(if has_witness { 1 } else { MAX_HOST_WITNESSES })
    }
}

impl ClusterView {
    /// The cluster's id, name and current members.
    pub fn definition(&self) -> ClusterDefinition {
        ClusterDefinition {
            id: self.id,
            name: self.name.clone(),
            members: self.members.clone(),
        }
    }

    /// The members that the join with this key added.
    pub fn joined(&self, key: &str) -> Vec<&Member> {
        self.membership
            .joined(key)
            .into_iter()
            .filter_map(|id| self.member(id))
            .collect()
    }

    /// Whether this member votes. During joint consensus, this describes the new voters.
    pub fn is_voter(&self, id: NodeId) -> bool {
        if self.membership.is_dynamic() {
            self.membership.voters.contains(&id)
        } else {
            self.member(id).is_some()
        }
    }

    /// Whether this id belongs to a former member. An id that is newer than this view does not.
    pub fn is_removed(&self, id: NodeId) -> bool {
        id.0 != 0 && id <= self.membership.last_id && self.member(id).is_none()
    }

    /// The member's failure domain.
    pub fn host_of<'a>(&'a self, member: &'a Member) -> &'a str {
        self.membership.host_of(member)
    }

    /// How many witnesses a gateway host should carry if it joins now.
    pub fn witnesses_wanted(&self, host: &str) -> usize {
        self.membership.witnesses_wanted(&self.members, host)
    }

    /// The volumes that may lose acknowledged writes without the replicas of `node`, which may have
    /// been removed.
    #[doc(hidden)]
    pub fn volumes_needing(&self, node: NodeId) -> Vec<&VolumeInfo> {
        let needs = |mirror: &MirrorInfo| mirror.depends_on(node, |id| self.member(id).is_some());
        let living = self
            .volumes
            .iter()
            .filter(|volume| volume.state != VolumeState::Deleting);
        living
            .filter(|volume| volume.mirrors.iter().any(needs))
            .collect()
    }
}

impl MirrorInfo {
    /// Whether a replica on `node` is in sync while no replica on another member is.
    fn depends_on(&self, node: NodeId, is_member: impl Fn(NodeId) -> bool) -> bool {
        let has_other = self
            .replicas
            .iter()
            .any(|it| it.node != node && is_member(it.node) && self.is_in_sync(it.id));
        let mut here = self.replicas.iter().filter(|it| it.node == node);
        !has_other && here.any(|it| self.is_in_sync(it.id))
    }
}

impl ClusterStatus {
    /// One report for each member that runs twice. An observer that is down cannot withdraw its
    /// report, so it is ignored.
    #[doc(hidden)]
    pub fn duplicate_members(&self) -> Vec<&DuplicateMember> {
        let is_up = |id: NodeId| {
            self.members
                .iter()
                .any(|member| member.id == id && member.up)
        };
        let current = self
            .view
            .membership
            .duplicates
            .iter()
            .filter(|report| is_up(report.observer));
        current
            .map(|report| (report.node, report))
            .collect::<BTreeMap<_, _>>()
            .into_values()
            .collect()
    }
}

impl Pool {
    /// The pool's name in its node's configuration. A volume group `NAME` is reported as one pool
    /// `NAME.N` per disk.
    pub fn configured_name(&self) -> &str {
        let is_disk = self.kind == LVM_KIND && self.path.contains(':');
        match self.name.rsplit_once('.') {
            Some((name, _)) if is_disk => name,
            _ => &self.name,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn votes_on_one_host_fail_together() {
        let survived = |hosts: &str, needed| failures_survived(hosts.split(' '), needed, |_| true);
        assert_eq!(survived("a b c d e", 3), Some(2));
        assert_eq!(survived("a b c w w", 3), Some(1));
        assert_eq!(survived("a b w w", 3), Some(0));
        assert_eq!(survived("a b", 3), None);
        assert_eq!(
            failures_survived("a b c w w".split(' '), 3, |host| host != "w"),
            Some(2)
        );
    }

    #[test]
    fn witnesses_fill_the_five_votes_across_gateway_hosts() {
        // Upper case: a storage node's host. Lower case: a witness's host.
        for (hosts, joiner, wanted) in [
            ("A", "x", 2),
            ("ABC", "x", 2),
            ("ABCxx", "y", 1),
            ("ABCxxy", "z", 0),
            ("ABCD", "x", 1),
            ("ABCDx", "y", 0),
            ("ABCDE", "x", 0),
            ("ABC", "A", 0),
            ("AAA", "A", 2),
            ("AAAAA", "A", 0),
        ] {
            let member = |(id, host): (u64, char)| Member {
                id: NodeId(id),
                name: id.to_string(),
                role: if host.is_uppercase() {
                    Role::Node
                } else {
                    Role::Witness
                },
                control_addr: format!("{host}:{id}"),
                data_addr: String::new(),
            };
            let view = ClusterView {
                members: (1..).zip(hosts.chars()).map(member).collect(),
                ..Default::default()
            };
            assert_eq!(
                view.witnesses_wanted(joiner),
                wanted,
                "{joiner} joins {hosts}"
            );
        }
    }
}
