use proto_cluster::cluster::{GatewayInfo, Member, Role};
use proto_cluster::network::Port;

use super::Verdict::*;
use super::*;

/// Servers `s1` and so on, each with a node and a gateway.
fn servers(count: u64) -> ClusterView {
    let mut view = ClusterView::default();
    for n in 1..=count {
        view.members.push(Member {
            id: NodeId(n),
            name: format!("s{n}"),
            role: Role::Node,
            control_addr: format!("h{n}:7400"),
            data_addr: format!("h{n}:7401"),
        });
        view.gateways.push(GatewayInfo {
            name: format!("g{n}"),
            control_addr: format!("h{n}:7410"),
            portal: format!("h{n}:3260"),
            nvme_portal: None,
        });
    }
    view
}

/// Faults on the way from the first server's node to the second server's data port.
fn network(faults: &[(u64, u64, LinkFault)]) -> Network {
    let link = |&(from, to, fault)| BrokenLink {
        from: Principal::Node(NodeId(from)),
        to: Principal::Node(NodeId(to)),
        port: Port::Data,
        fault,
    };
    Network {
        broken: faults.iter().map(link).collect(),
        ..Network::default()
    }
}

fn verdicts(faults: &[(u64, u64, LinkFault)]) -> [Verdict; 3] {
    let found = judge(&servers(3), &network(faults));
    [1, 2, 3].map(|n| {
        assert_eq!(found.node(NodeId(n)), found.gateway(&format!("g{n}")));
        found.node(NodeId(n))
    })
}

const CUT: LinkFault = LinkFault::Timeout;
const SLOW: LinkFault = LinkFault::Slow;

#[test]
fn one_peer_blames_both_ends_and_several_blame_the_host() {
    assert_eq!(verdicts(&[]), [Sound; 3]);
    assert_eq!(verdicts(&[(1, 3, CUT)]), [LinkBroken, Sound, LinkBroken]);
    assert_eq!(
        verdicts(&[(1, 3, CUT), (3, 2, CUT)]),
        [Sound, Sound, CutOff]
    );
    assert_eq!(
        verdicts(&[(1, 3, SLOW), (2, 3, SLOW)]),
        [Sound, Sound, Slow]
    );
}

#[test]
fn no_host_is_worse_if_every_link_is_slow() {
    let all = [(1, 2, SLOW), (3, 2, SLOW), (1, 3, SLOW)];
    assert_eq!(verdicts(&all), [Sound; 3]);
}

#[test]
fn the_symptoms_of_one_host_are_one_cause() {
    let hosts = Hosts::of(&servers(3));
    for faults in [
        &[(1, 3, SLOW), (2, 3, LinkFault::Lossy)][..],
        &[(1, 3, CUT), (2, 3, CUT), (3, 1, LinkFault::Lossy)],
    ] {
        let network = network(faults);
        let found = causes(&hosts, network.faulty());
        let blamed: Vec<_> = found.iter().map(LinkCause::blamed).collect();
        assert_eq!(blamed, [["s3"]]);
    }
}

#[test]
fn a_closed_gateway_port_does_not_count_against_the_node() {
    let mut network = network(&[(1, 3, CUT), (2, 3, CUT)]);
    for link in &mut network.broken {
        link.to = Principal::Gateway("g3".into());
        link.port = Port::Control;
    }
    let found = judge(&servers(3), &network);
    assert_eq!(
        (found.node(NodeId(3)), found.gateway("g3")),
        (Sound, CutOff)
    );
}

#[test]
fn new_volumes_avoid_a_slow_host_unless_that_costs_a_replica_or_a_zone() {
    let mut view = servers(3);
    let found = judge(&view, &network(&[(1, 3, SLOW), (2, 3, SLOW)]));
    let nodes = [1, 2, 3].map(NodeId);
    assert_eq!(found.preferred_nodes(&view, &nodes, 2), [&nodes[..2]]);
    assert!(found.preferred_nodes(&view, &nodes, 3).is_empty());
    for node in &nodes[..2] {
        view.healing.zones.insert(*node, "a".into());
    }
    assert!(found.preferred_nodes(&view, &nodes, 2).is_empty());
}

#[test]
fn a_gateway_whose_host_is_about_to_stop_is_chosen_only_over_one_that_is_cut_off() {
    let mut view = servers(3);
    view.healing.maintenance.insert(NodeId(1));
    view.membership
        .shutting_down
        .insert(Principal::Gateway("g2".into()));
    let best = |fault: LinkFault| {
        let mut names = vec!["g1", "g2", "g3"];
        judge(&view, &network(&[(1, 3, fault), (2, 3, fault)])).keep_best_gateways(&mut names);
        names
    };
    assert_eq!(best(SLOW), ["g3"]);
    assert_eq!(best(CUT), ["g1", "g2"]);
    assert!(judge(&view, &Network::default()).is_leaving("g1"));
}

#[test]
fn new_volumes_avoid_a_node_in_maintenance_unless_that_costs_a_replica() {
    let mut view = servers(3);
    view.healing.maintenance.insert(NodeId(1));
    let found = judge(&view, &Network::default());
    let nodes = [1, 2, 3].map(NodeId);
    assert_eq!(found.preferred_nodes(&view, &nodes, 2), [&nodes[1..]]);
    assert!(found.preferred_nodes(&view, &nodes, 3).is_empty());
}
