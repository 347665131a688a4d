//! Whether the cluster survives the loss of a zone, and what is needlessly in one zone.

use std::collections::{BTreeMap, BTreeSet};

use proto_cluster::cluster::{ClusterStatus, MirrorInfo, ReasonCode};
use proto_placement::pairs::partner_moves;
use proto_placement::stops::{Daemons, Dependencies, zones};
use serde_json::json;

use super::Health;
use super::finding::Impact;
use super::report::Report;

/// Each zone whose loss would stop the quorum or a volume, on top of the daemons that are down,
/// with what it would stop. `None` if no member has a zone.
fn fatal_zones(status: &ClusterStatus) -> Option<Vec<(&str, String)>> {
    let zones = zones(status);
    if zones.is_empty() {
        return None;
    }
    let needs = Dependencies::of(status);
    let fatal = zones.into_iter().filter_map(|(zone, daemons)| {
        let first = needs.losses(&daemons).into_iter().next()?;
        Some((zone, first.subject()))
    });
    Some(fatal.collect())
}

fn line(fatal: &[(&str, String)]) -> String {
    if fatal.is_empty() {
        return "survives the loss of any one zone now".to_owned();
    }
    let zones: Vec<String> = fatal
        .iter()
        .map(|(zone, stopped)| format!("{zone} ({stopped} would stop)"))
        .collect();
    format!("does not survive the loss of zone {}", zones.join(" or "))
}

pub(super) fn add(status: &ClusterStatus, report: &mut Report) {
    let fatal = if status.stale {
        None
    } else {
        fatal_zones(status)
    };
    report.json(
        "survives_zone_loss",
        json!(fatal.as_ref().map(Vec::is_empty)),
    );
    if let Some(fatal) = fatal {
        report.line(line(&fatal));
    }
    add_crowded_mirrors(status, report);
    add_crowded_gateways(status, report);
}

/// Warns about several replicas of a mirror in one zone, unless the cluster is built for that: the
/// quorum survives the loss of any zone, and the mirror is spread as evenly as the zones allow. Two
/// sites with a witness at a third are such a cluster.
fn add_crowded_mirrors(status: &ClusterStatus, report: &mut Report) {
    let view = &status.view;
    let zones = zones(status);
    let votes = Dependencies {
        voters: Vec::from_iter(
            view.members
                .iter()
                .map(|it| it.id)
                .filter(|id| view.is_voter(*id)),
        ),
        up: view.members.iter().map(|member| member.id).collect(),
        ..Dependencies::default()
    };
    let keeps_quorum = zones.values().all(|zone| votes.losses(zone).is_empty());
    let with_pools: BTreeSet<_> = view.pools.iter().map(|pool| pool.node).collect();
    let crowded_zone = |mirror: &MirrorInfo| {
        let nodes: BTreeSet<_> = mirror.replicas.iter().map(|replica| replica.node).collect();
        let mut counts = BTreeMap::<&String, usize>::new();
        for zone in nodes.iter().filter_map(|it| view.healing.zones.get(it)) {
            *counts.entry(zone).or_default() += 1;
        }
        let (zone, most) = counts.into_iter().max_by_key(|(_, count)| *count)?;
        let is_emptier = |other: &Daemons| {
            let mut free = other.members.difference(&nodes);
            other.members.intersection(&nodes).count() + 1 < most
                && free.any(|node| with_pools.contains(node))
        };
        let is_even = most < nodes.len() && !zones.values().any(is_emptier);
        (most > 1 && !(keeps_quorum && is_even)).then_some(zone)
    };
    for volume in view.volumes.iter().filter(|volume| volume.is_needed()) {
        let steady = volume
            .mirrors
            .iter()
            .filter(|it| it.healing.change.is_none());
        let crowded: Vec<_> = steady.filter_map(crowded_zone).collect();
        if let Some(zone) = crowded.first() {
            let count = crowded.len();
            let stripes = volume.stripes();
            let what =
                format!("{count} of {stripes} mirrors have several replicas in one zone ({zone})");
            let next =
                "add a node in another zone if there are too few, and run `cluster rebalance`";
            report
                .problem(Health::Healthy, ReasonCode::ZoneShared, what, next)
                .affecting(&volume.name, Impact::Implied);
        }
    }
}

/// Warns only if another zone has a gateway for the volume.
fn add_crowded_gateways(status: &ClusterStatus, report: &mut Report) {
    for planned in partner_moves(status) {
        let what = format!("both gateways are in one zone ({})", planned.zone);
        report
            .problem(
                Health::Healthy,
                ReasonCode::ZoneShared,
                what,
                "run `cluster rebalance`",
            )
            .affecting(&planned.name, Impact::Implied);
    }
}

#[cfg(test)]
mod tests {
    use proto_base::id::NodeId;
    use proto_cluster::cluster::{Member, MemberStatus, Pool, Role};

    use super::*;
    use crate::status::summary;

    /// Three nodes on hosts of their own, with volume `tank`. The first nodes are in these zones.
    fn cluster(zones: &[&str]) -> ClusterStatus {
        let mut status = crate::status::tests::status();
        for node in status.view.members.iter_mut() {
            node.control_addr = format!("{}:1", node.name);
        }
        let ids = status.view.members.iter().map(|member| member.id);
        status.view.healing.zones = ids
            .zip(zones.iter().map(|zone| (*zone).to_owned()))
            .collect();
        status
    }

    fn said(status: &ClusterStatus) -> String {
        line(&fatal_zones(status).unwrap())
    }

    #[test]
    fn a_zone_is_fatal_if_the_quorum_or_a_volume_needs_it() {
        assert_eq!(fatal_zones(&cluster(&[])), None);
        assert_eq!(
            said(&cluster(&["a", "b"])),
            "survives the loss of any one zone now"
        );
        assert_eq!(
            said(&cluster(&["a", "a", "b"])),
            "does not survive the loss of zone a (the quorum would stop)"
        );
        let mut status = cluster(&["a", "b", "c"]);
        status.view.volumes[0].mirrors[0]
            .in_sync
            .members
            .truncate(1);
        assert_eq!(
            said(&status),
            "does not survive the loss of zone a (volume tank would stop)"
        );
    }

    #[test]
    fn a_zone_with_every_gateway_of_a_volume_is_fatal() {
        let mut status = cluster(&["a", "b", "c"]);
        status.view.gateways[0].control_addr = "node-2:2".into();
        assert_eq!(
            said(&status),
            "does not survive the loss of zone b (volume tank would stop)"
        );
    }

    /// Nodes 1 and 2 are in zone `a`, and nodes 3 and 4 in zone `b`. Member 5 is a witness.
    fn two_sites(witness_zone: &str) -> ClusterStatus {
        let mut status = cluster(&["a", "a", "b"]);
        for (id, role, zone) in [(4, Role::Node, "b"), (5, Role::Witness, witness_zone)] {
            let id = NodeId(id);
            status.view.members.push(Member {
                id,
                role,
                control_addr: format!("host-{id}:1"),
                ..status.view.members[0].clone()
            });
            status.members.push(MemberStatus {
                id,
                ..status.members[0].clone()
            });
            status.view.healing.zones.insert(id, zone.to_owned());
        }
        status
    }

    #[test]
    fn two_sites_with_a_witness_at_a_third_need_no_further_zone() {
        let is_advised = |status: &ClusterStatus| summary(status).contains("in another zone");
        assert!(is_advised(&two_sites("a")));
        let mut status = two_sites("c");
        assert!(!is_advised(&status));
        status.view.healing.zones.insert(NodeId(4), "d".into());
        status.view.pools.push(Pool {
            node: NodeId(4),
            name: "pool-1".into(),
            kind: "file".into(),
            path: "/pool".into(),
            capacity: 1 << 40,
            free: 1 << 40,
            detail: None,
        });
        assert!(is_advised(&status), "a replica could move to zone d");
    }

    #[test]
    fn a_member_without_a_zone_is_in_that_of_its_host() {
        let mut status = cluster(&["a", "b"]);
        status.view.members[2].control_addr = status.view.members[1].control_addr.clone();
        assert_eq!(
            said(&status),
            "does not survive the loss of zone b (the quorum would stop)"
        );
    }
}
