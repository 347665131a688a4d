use proto_base::id::*;
use proto_cluster::cluster::*;
use proto_cluster::network::{BrokenLink, LinkFault, Port};

use super::*;

#[path = "../../../../cli/base/src/status/example.rs"]
mod example;

/// Host N has `node-N` and `gateway-N`. The first three have a replica of `tank`, which `gateway-1`
/// serves alone.
pub(crate) fn servers(count: u64) -> ClusterStatus {
    let mut status = example::status();
    let member = status.view.members[0].clone();
    let member_status = status.members[0].clone();
    let gateway_status = status.gateways[0].clone();
    status.view.members.clear();
    status.view.gateways.clear();
    status.members.clear();
    status.gateways.clear();
    for n in 1..=count {
        let id = NodeId(n);
        let name = format!("gateway-{n}");
        status.view.members.push(Member {
            id,
            name: format!("node-{n}"),
            control_addr: format!("10.0.0.{n}:7400"),
            ..member.clone()
        });
        status.members.push(MemberStatus {
            id,
            ..member_status.clone()
        });
        status.view.gateways.push(GatewayInfo {
            name: name.clone(),
            control_addr: format!("10.0.0.{n}:7410"),
            portal: format!("10.0.0.{n}:3260"),
            nvme_portal: None,
        });
        status
            .network
            .reporting
            .extend([Principal::Node(id), Principal::Gateway(name.clone())]);
        status.gateways.push(GatewayStatus {
            name,
            ..gateway_status.clone()
        });
    }
    status
}

/// `gateway-2` is the partner.
pub(crate) fn paired(count: u64) -> ClusterStatus {
    let mut status = servers(count);
    status.view.volumes[0].options.failover.partner = Some("gateway-2".into());
    status
}

fn hosts(status: &ClusterStatus, ids: &[u64]) -> Daemons {
    Daemons::on_hosts_of(&status.view, ids.iter().copied().map(NodeId))
}

fn said(status: &ClusterStatus, ids: &[u64]) -> String {
    let losses = what_stops(status, &hosts(status, ids));
    Vec::from_iter(losses.iter().map(Loss::to_string)).join("; ")
}

fn successors(status: &ClusterStatus, ids: &[u64]) -> Vec<String> {
    let swaps = hand_overs(status, &hosts(status, ids));
    swaps.into_iter().map(|swap| swap.partner).collect()
}

pub(crate) fn cut(status: &mut ClusterStatus, from: Principal, to: u64, port: Port) {
    status.network.broken.push(BrokenLink {
        from,
        to: Principal::Node(NodeId(to)),
        port,
        fault: LinkFault::Timeout,
    });
}

/// Whether each of three nodes can be stopped while these links are broken.
fn can_stop(port: Port, broken: &[(u64, u64)]) -> [bool; 3] {
    let mut status = servers(3);
    for (from, to) in broken {
        cut(&mut status, Principal::Node(NodeId(*from)), *to, port);
        cut(
            &mut status,
            Principal::Gateway(format!("gateway-{from}")),
            *to,
            port,
        );
    }
    [1, 2, 3].map(|id| what_stops(&status, &Daemons::member(NodeId(id))).is_empty())
}

#[test]
fn the_only_voter_that_reaches_both_others_must_keep_running() {
    assert_eq!(can_stop(Port::Control, &[(2, 3)]), [false, true, true]);
}

#[test]
fn a_node_that_no_other_host_reaches_for_data_does_not_count() {
    assert_eq!(
        can_stop(Port::Data, &[(1, 3), (2, 3)]),
        [false, false, true]
    );
}

#[test]
fn a_host_takes_its_witness_and_the_outgoing_voters_count() {
    let mut status = paired(5);
    assert_eq!(said(&status, &[3, 4]), "");
    let lost = "the quorum would be lost, with 2 of 5 voters left";
    let mut shared = status.clone();
    shared.view.members[4].control_addr = "10.0.0.4:7420".into();
    assert_eq!(said(&shared, &[3, 4]), lost);
    status.view.membership.outgoing = [1, 3, 4].map(NodeId).into();
    assert!(said(&status, &[3, 4]).contains("1 of 3 voters"));
}

#[test]
fn a_stale_status_calls_no_stop_safe() {
    let mut status = paired(3);
    status.members.clear();
    assert!(said(&status, &[3]).starts_with("the quorum"));
}

#[test]
fn a_mirror_needs_min_in_sync_replicas() {
    let mut status = paired(5);
    status.view.volumes[0].min_in_sync = 2;
    assert_eq!(said(&status, &[3]), "");
    assert!(said(&status, &[2, 3]).starts_with("writes to volume tank would wait"));
    status.view.volumes[0].mirrors[0].in_sync.members.remove(0);
    assert!(said(&status, &[2, 3]).contains("no other in-sync replica"));
    assert_eq!(said(&status, &[4]), "");
}

#[test]
fn the_only_gateway_must_keep_running_while_it_offers_the_volume() {
    let mut status = servers(3);
    assert_eq!(
        said(&status, &[1]),
        "volume tank would stop with gateway gateway-1: it has no other gateway"
    );
    assert_eq!(said(&status, &[2]), "");
    assert!(successors(&status, &[1]).is_empty());
    status.sessions[0].report.locked = Some("no key".into());
    assert_eq!(said(&status, &[1]), "");
}

#[test]
fn a_partner_takes_over_unless_it_stops_too_or_is_down() {
    let mut status = paired(5);
    assert_eq!(said(&status, &[1]), "");
    assert_eq!(successors(&status, &[1]), ["gateway-2"]);
    assert!(successors(&status, &[2]).is_empty());
    assert!(said(&status, &[1, 2]).ends_with("gateway-2 would stop too"));
    assert!(successors(&status, &[1, 2]).is_empty());
    status.gateways[1].heard_unix_ms = None;
    assert!(said(&status, &[1]).ends_with("its partner gateway-2 is silent"));
    assert!(successors(&status, &[1]).is_empty());
}

#[test]
fn the_partner_of_a_silent_owner_must_keep_running() {
    let mut status = paired(3);
    assert_eq!(said(&status, &[2]), "");
    status.gateways[0].heard_unix_ms = None;
    assert!(said(&status, &[2]).ends_with("its owner gateway-1 is silent"));
}

#[test]
fn a_partner_without_a_link_is_no_path() {
    let mut status = paired(3);
    let unlinked = Reason::new(ReasonCode::PartnerUnlinked, "no link");
    let report = &mut status.sessions[0].report;
    report.warnings.push(unlinked.to_string());
    report.reasons.push(unlinked);
    assert!(said(&status, &[1]).ends_with("no link"));
    assert!(successors(&status, &[1]).is_empty());
}

#[test]
fn only_the_replicas_that_the_next_owner_reaches_count() {
    let mut status = paired(3);
    status.view.volumes[0].min_in_sync = 2;
    let partner = Principal::Gateway("gateway-2".into());
    cut(&mut status, partner.clone(), 3, Port::Data);
    assert_eq!(said(&status, &[3]), "");
    assert!(said(&status, &[1]).starts_with("writes to volume tank would wait"));
    cut(&mut status, partner, 1, Port::Data);
    assert!(successors(&status, &[1]).is_empty());
}

#[test]
fn a_share_needs_a_ready_host_and_clients_that_follow() {
    let mut status = paired(3);
    status.view.volumes[0].options.share = Some(ShareOptions::default());
    assert!(said(&status, &[1]).ends_with("gateway-2 has not reported on its host"));
    status.hosts.push(HostStatus {
        daemon: Principal::Gateway("gateway-2".into()),
        clock_ahead_ms: 0,
        reasons: vec![Reason::new(ReasonCode::ShareHostUnready, "no nfsd")],
    });
    assert_eq!(
        said(&status, &[1]),
        "share tank would stop with gateway gateway-1: no nfsd"
    );
    status.hosts[0].reasons.clear();
    assert!(said(&status, &[1]).contains("no floating address"));
    assert!(!hand_overs(&status, &hosts(&status, &[1]))[0].hosts_follow);
    status.view.volumes[0].options.failover.floating_ip = "10.0.0.60/24".parse().ok();
    assert_eq!(said(&status, &[1]), "");
}

#[test]
fn each_process_of_a_development_cluster_stands_for_a_host() {
    let status = example::status();
    assert_eq!(hosts(&status, &[1]), Daemons::member(NodeId(1)));
    assert_eq!(
        Daemons::on_host_of_gateway(&status.view, "gateway-1"),
        Daemons::gateway("gateway-1")
    );
    let status = servers(3);
    assert_eq!(
        Daemons::on_host_of_gateway(&status.view, "gateway-2"),
        hosts(&status, &[2])
    );
}

#[test]
fn the_partner_of_a_locked_owner_has_the_only_key() {
    let mut status = paired(3);
    status.sessions[0].report.locked = Some("no key".into());
    assert_eq!(said(&status, &[1]), "");
    assert!(successors(&status, &[1]).is_empty());
    assert!(said(&status, &[2]).ends_with("its owner gateway-1 lacks the key"));
}

#[test]
fn a_partner_in_maintenance_can_be_ruled_out() {
    let mut status = paired(5);
    status.view.healing.maintenance.insert(NodeId(2));
    let needs = Dependencies::of(&status).without_partners_in_maintenance(&status.view);
    let owner = hosts(&status, &[1]);
    assert!(
        needs.losses(&owner)[0]
            .to_string()
            .ends_with("gateway-2 is in maintenance")
    );
    assert_eq!(needs.hand_overs(&owner), []);
}

/// The obstacles to a stop of `host`, while an initiator is logged in at the gateways `listed`.
fn with_logins(status: &ClusterStatus, host: u64, listed: &[u64], unlisted: &[u64]) -> String {
    let name = |n: &u64| format!("gateway-{n}");
    let login = |n| Login {
        volume: status.view.volumes[0].id,
        gateway: name(n),
        initiator: "guest".into(),
    };
    let logins = Logins {
        listed: listed.iter().map(login).collect(),
        unlisted: unlisted.iter().map(name).collect(),
    };
    let losses = Dependencies::of(status).losses_of_hosts(&hosts(status, &[host]), &logins);
    losses
        .iter()
        .map(|it| it.obstacle().unwrap().to_string())
        .collect()
}

#[test]
fn an_idle_disk_needs_no_gateway_but_an_unlisted_one_does() {
    let status = servers(3);
    assert_eq!(with_logins(&status, 1, &[], &[]), "");
    assert_eq!(
        with_logins(&status, 1, &[1], &[]),
        "it has no other gateway"
    );
    assert_eq!(
        with_logins(&status, 1, &[], &[1]),
        "it has no other gateway"
    );
}

#[test]
fn each_host_needs_a_session_at_the_gateway_that_stays() {
    let mut status = paired(3);
    assert_eq!(with_logins(&status, 1, &[1, 2], &[]), "");
    assert_eq!(with_logins(&status, 1, &[2], &[]), "");
    assert_eq!(
        with_logins(&status, 2, &[2], &[]),
        "guest has no path to it through gateway-1"
    );
    assert!(with_logins(&status, 1, &[1], &[2]).starts_with("gateway-2 does not list"));
    status.view.volumes[0].options.failover.floating_ip = "10.0.0.60/24".parse().ok();
    assert_eq!(with_logins(&status, 1, &[1], &[]), "");
}

/// No other host can connect to the gateway of this host.
pub(crate) fn firewall(status: &mut ClusterStatus, host: u64) {
    for other in status.view.members.iter().filter(|it| it.id.0 != host) {
        status.network.broken.push(BrokenLink {
            from: other.into(),
            to: Principal::Gateway(format!("gateway-{host}")),
            port: Port::Control,
            fault: LinkFault::Timeout,
        });
    }
}

#[test]
fn a_partner_behind_a_firewall_is_no_path() {
    let mut status = paired(3);
    firewall(&mut status, 2);
    assert!(said(&status, &[1]).contains("no other host can connect"));
    assert!(successors(&status, &[1]).is_empty());
}

#[test]
fn a_planned_stop_counts_on_no_other_host_in_maintenance() {
    let planned = |status: &ClusterStatus, host: u64| {
        let needs = Dependencies::of(status);
        let stopping = hosts(status, &[host]);
        let losses = needs.losses_of_planned_stop(&status.view, &stopping, &Logins::default());
        Vec::from_iter(losses.iter().map(Loss::to_string)).join("; ")
    };
    let mut three = servers(3);
    three.view.healing.maintenance.insert(NodeId(2));
    assert_eq!(planned(&three, 2), "");
    assert_eq!(
        planned(&three, 3),
        "the maintenance of node-2 may stop another host, and then the quorum would be lost, with 1 of 3 voters left"
    );
    let mut five = servers(5);
    five.view.healing.maintenance.insert(NodeId(2));
    assert_eq!(planned(&five, 3), "");
    five.view.volumes[0].min_in_sync = 2;
    assert!(planned(&five, 3).contains("and then writes to volume tank would wait"));
    assert_eq!(planned(&five, 4), "");
}

#[test]
fn a_host_that_shuts_down_has_no_vote_and_is_no_partner() {
    let marks = [
        Principal::Node(NodeId(2)),
        Principal::Gateway("gateway-2".into()),
    ];
    let mut three = servers(3);
    three.view.membership.shutting_down = marks.clone().into();
    assert_eq!(said(&three, &[2]), "");
    assert!(said(&three, &[3]).starts_with("the quorum"));
    let mut five = paired(5);
    five.view.membership.shutting_down = marks.into();
    assert!(said(&five, &[1]).ends_with("its partner gateway-2 is shutting down"));
    assert!(successors(&five, &[1]).is_empty());
}
