//! What the leader knows about the daemons' software, and when it may raise the feature level.
//!
//! Every cluster begins with a level 1 `Init` command, because the leader may not have heard from
//! every member yet. A leader that supports levels proposes that command under [`init_request`].
//! The remembered answer marks the cluster as new, in a way that md99 0.1.0 stores and ignores. As
//! soon as all members are confirmed, the leader settles the initial level once, under
//! [`initial_level_request`]. After that only `finish-upgrade` raises it.

use std::collections::BTreeMap;

use node_metadata::{Command, Metadata, Proposal};
use proto_base::id::{ClusterId, NodeId};
use proto_cluster::cluster::{ClusterDefinition, NotReady, Refused, RequestId};
use proto_cluster::level::{FeatureLevel, Software, check_raise};
use uuid::Uuid;

/// When this many members have reported their software, the reports of unknown ones are dropped.
const MAX_REPORTS: usize = 256;

/// The request that forms a cluster. Every leader uses the same one, so it is carried out once.
pub(super) fn init_request(cluster: ClusterId) -> RequestId {
    RequestId {
        id: Uuid::new_v5(&cluster.0, b"init with feature levels"),
        since: 0,
    }
}

/// The request that settles a new cluster's level.
fn initial_level_request(cluster: ClusterId, since: u64) -> RequestId {
    RequestId {
        id: Uuid::new_v5(&cluster.0, b"initial feature level"),
        since,
    }
}

/// The software that members and gateways last reported to this member.
pub(super) struct Versions {
    own: NodeId,
    members: BTreeMap<NodeId, Software>,
    gateways: BTreeMap<String, Software>,
    init: RequestId,
    initial_level: RequestId,
}

impl Versions {
    pub(super) fn new(own: NodeId, cluster: ClusterId) -> Self {
        Self {
            own,
            members: BTreeMap::from([(own, Software::current())]),
            gateways: BTreeMap::new(),
            init: init_request(cluster),
            initial_level: initial_level_request(cluster, 0),
        }
    }

    /// Records a peer's report. The peer may have joined after this member's last applied entry.
    pub(super) fn member_reported(&mut self, machine: &Metadata, id: NodeId, software: Software) {
        if self.members.len() >= MAX_REPORTS {
            self.members
                .retain(|id, _| *id == self.own || machine.members().contains_key(id));
        }
        if id != self.own {
            self.members.insert(id, software);
        }
    }

    /// Records a gateway's report, and forgets the gateways that are not registered.
    pub(super) fn gateway_reported(&mut self, machine: &Metadata, name: &str, software: Software) {
        self.gateways.insert(name.to_owned(), software);
        self.gateways
            .retain(|name, _| machine.gateways().contains_key(name));
    }

    pub(super) fn member(&self, id: NodeId) -> Option<&Software> {
        self.members.get(&id)
    }

    pub(super) fn gateway(&self, name: &str) -> Option<&Software> {
        self.gateways.get(name)
    }

    /// A member that is down may have been rolled back, so its last report does not count.
    fn confirmed(&self, id: NodeId, is_up: &impl Fn(NodeId) -> bool) -> Option<&Software> {
        let software = self.member(id)?;
        if id == self.own || is_up(id) {
            Some(software)
        } else {
            None
        }
    }

    /// Checks that every member is up and supports `level`.
    pub(super) fn check_raise(
        &self,
        machine: &Metadata,
        level: FeatureLevel,
        is_up: impl Fn(NodeId) -> bool,
    ) -> Result<(), Refused> {
        if machine.members().is_empty() {
            return Err(NotReady::Forming.into());
        }
        let members = machine.members().values();
        check_raise(
            level,
            members.map(|member| (member.name.as_str(), self.confirmed(member.id, &is_up))),
        )
    }

    /// Whether the cluster is new and its level has not been settled.
    pub(super) fn is_unsettled(&self, machine: &Metadata) -> bool {
        machine.answer(self.init).is_some() && machine.answer(self.initial_level).is_none()
    }

    /// The proposal that settles a new cluster's level, once every member is confirmed.
    pub(super) fn initial_level(
        &self,
        machine: &Metadata,
        definition: &ClusterDefinition,
        is_up: impl Fn(NodeId) -> bool,
    ) -> Option<Proposal> {
        if !self.is_unsettled(machine) {
            return None;
        }
        let mut level = FeatureLevel::SUPPORTED;
        for id in machine.members().keys() {
            level = level.min(self.confirmed(*id, &is_up)?.level);
        }
        let command = if level > FeatureLevel::BASE {
            Command::RaiseFeatureLevel { level }
        } else {
            // A second `Init` changes nothing and every version reads it. Its answer records the
            // decision.
            Command::Init {
                definition: definition.clone(),
            }
        };
        Some(Proposal {
            request: initial_level_request(definition.id, machine.revision()),
            command,
        })
    }
}

#[cfg(test)]
mod tests {
    use node_metadata::state::fixtures::{Bench, definition};

    use super::*;

    const ALL_UP: fn(NodeId) -> bool = |_| true;

    fn versions(old: &[u64]) -> Versions {
        let mut versions = Versions::new(NodeId(1), definition().id);
        for id in 2..=5 {
            let software = if old.contains(&id) {
                Software::unreported()
            } else {
                Software::current()
            };
            versions.member_reported(&Metadata::default(), NodeId(id), software);
        }
        versions
    }

    fn new_cluster() -> Metadata {
        let mut machine = Metadata::default();
        let command = Command::Init {
            definition: definition(),
        };
        machine.apply(
            1,
            1,
            Proposal {
                request: init_request(definition().id),
                command,
            },
        );
        machine
    }

    #[test]
    fn a_new_cluster_gets_the_highest_common_level_once() {
        for (old, level) in [
            (&[][..], FeatureLevel::SUPPORTED),
            (&[4], FeatureLevel::BASE),
        ] {
            let mut machine = new_cluster();
            let proposal = versions(old)
                .initial_level(&machine, &definition(), ALL_UP)
                .unwrap();
            assert_eq!(
                proposal.command.needed_level(),
                level,
                "every member can read it"
            );
            machine.apply(2, 1, proposal);
            assert_eq!(machine.feature_level(), level);
            assert_eq!(
                versions(&[]).initial_level(&machine, &definition(), ALL_UP),
                None
            );
        }
    }

    #[test]
    fn a_new_cluster_waits_for_every_member_before_it_gets_a_level() {
        assert_eq!(
            versions(&[]).initial_level(&new_cluster(), &definition(), |id| id != NodeId(5)),
            None
        );
    }

    #[test]
    fn an_existing_cluster_is_never_raised_automatically() {
        assert_eq!(
            versions(&[]).initial_level(&Bench::ready().machine, &definition(), ALL_UP),
            None
        );
    }

    #[test]
    fn a_member_that_is_down_or_rolled_back_blocks_the_raise() {
        let machine = Bench::ready().machine;
        let level = FeatureLevel::SUPPORTED;
        let mut versions = versions(&[]);
        assert_eq!(versions.check_raise(&machine, level, ALL_UP), Ok(()));
        versions.member_reported(&machine, NodeId(2), Software::unreported());
        let refusal = versions
            .check_raise(&machine, level, |id| id != NodeId(4))
            .unwrap_err()
            .to_string();
        assert!(
            refusal.contains("node-2 runs 0.1.0")
                && refusal.contains("witness-4 cannot be confirmed"),
            "{refusal}"
        );
    }
}
