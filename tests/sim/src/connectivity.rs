//! What the leader learns about the links: the daemons' probes, and the owners' reports.

use std::collections::BTreeMap;

use client::mirror::{FaultReason, MirrorStatus, ReplicaStatus, Standing};
use node::control::core::Input;
use proto::cluster::{
    MirrorReport, Principal, ReasonCode, ReplicaCondition, ReplicaReport, SessionReport,
};
use proto::id::NodeId;
use proto_cluster::network::{BrokenLink, LinkFault, LoginOrigins, Network, Port};

use crate::gateway::Gateway;
use crate::net::Party;
use crate::world::{SECOND, World};

/// The probes find a broken link after a time in this range.
const FOUND_AFTER: (u64, u64) = (3 * SECOND, 6 * SECOND);

#[derive(Debug, Default)]
pub(crate) struct Probes {
    /// When the probes report each link that is broken now.
    found_at: BTreeMap<(Party, Party, Port), u64>,
    /// What each gateway reports about its logins; see `pair::guest`.
    pub logins: Vec<LoginOrigins>,
}

impl World {
    /// Gives a leader the results of the probes.
    pub(crate) fn report_probes(&mut self, leader: usize) {
        let members = (0..self.control.member_count()).filter(|it| !self.control.is_down(*it));
        let mut daemons: Vec<(Party, Principal)> = members
            .map(|member| match self.member_party(member) {
                party @ Party::Node(_) => (party, Principal::Node(NodeId(member as u64 + 1))),
                party => (party, Principal::Witness(NodeId(member as u64 + 1))),
            })
            .collect();
        let relays: Vec<Party> = daemons.iter().map(|(party, _)| *party).collect();
        // A remote gateway does not probe.
        let remote = usize::from(self.setup.remote);
        for (gateway, state) in self.gateways.iter().enumerate().skip(remote) {
            if state.is_alive() {
                let name = Principal::Gateway(Gateway::name(gateway));
                daemons.push((Party::Gateway(gateway), name));
            }
        }
        let calls = |from, to| self.net.connects(from, to, Port::Control);
        daemons.retain(|(party, _)| {
            let mut relays = relays.iter();
            relays.any(|relay| calls(*party, *relay) && calls(*relay, self.member_party(leader)))
        });

        let earlier = std::mem::take(&mut self.probes.found_at);
        let mut network = Network::default();
        for (from, from_name) in &daemons {
            network.reporting.push(from_name.clone());
            if let Party::Gateway(gateway) = *from
                && let Some(logins) = self.probes.logins.get(gateway)
            {
                network
                    .logins
                    .insert(Gateway::name(gateway), logins.clone());
            }
            for (to, to_name) in &daemons {
                for port in [Port::Control, Port::Data] {
                    let is_probed = port == Port::Control || matches!(to, Party::Node(_));
                    if !is_probed || self.net.connects(*from, *to, port) {
                        continue;
                    }
                    let link = (*from, *to, port);
                    let found_at = earlier.get(&link).copied().unwrap_or_else(|| {
                        self.env.now() + self.env.rng.between(FOUND_AFTER.0, FOUND_AFTER.1)
                    });
                    self.probes.found_at.insert(link, found_at);
                    if self.env.now() >= found_at {
                        network.broken.push(BrokenLink {
                            from: from_name.clone(),
                            to: to_name.clone(),
                            port,
                            fault: LinkFault::Timeout,
                        });
                    }
                }
            }
        }
        self.member_step(leader, Input::Network(network));
    }
}

/// The part of an owner's report by which the leader decides. `now` is on the gateway's clock.
pub(crate) fn session_report(now: u64, mirrors: &[MirrorStatus]) -> SessionReport {
    let mirrors = mirrors.iter().map(|mirror| MirrorReport {
        mirror: mirror.mirror,
        replicas: mirror.replicas.iter().map(replica_report).collect(),
        waiting: mirror.waits.clone(),
        waiting_code: mirror.wait_code,
        set_version: Some(mirror.set.version),
        in_flight: 0,
        dirty_regions: 0,
        io: mirror.io,
    });
    SessionReport {
        mirrors: mirrors.collect(),
        sent_unix_ms: now,
        ..SessionReport::default()
    }
}

fn replica_report(replica: &ReplicaStatus) -> ReplicaReport {
    let (condition, code) = match replica.standing {
        Standing::InSync => (ReplicaCondition::InSync, None),
        Standing::Joining { .. } => (ReplicaCondition::Joining, None),
        Standing::Leaving(fault) | Standing::Missing(fault) => {
            let code = match fault {
                _ if replica.is_attached => None,
                FaultReason::LinkLost => Some(ReasonCode::ConnectionLost),
                FaultReason::NeverSeen => Some(ReasonCode::NotReached),
                _ => None,
            };
            (ReplicaCondition::Missing, code)
        }
    };
    ReplicaReport {
        replica: replica.replica,
        condition,
        since_unix_ms: replica.since,
        regions_todo: 0,
        regions_total: 0,
        bytes_copied: 0,
        bytes_per_second: 0,
        eta_ms: None,
        reason: String::new(),
        code,
    }
}
