//! What broken links mean for placement and for the quorum.

use std::collections::BTreeSet;

use proto_base::id::NodeId;
use proto_cluster::cluster::{ClusterView, Principal, address_host};
use proto_cluster::network::{Network, Port};

/// Whether no daemon on another host is known to reach the node's data port, and some daemon is
/// known not to.
pub fn is_cut_off_for_data(view: &ClusterView, network: &Network, node: NodeId) -> bool {
    let failing: Vec<&Principal> = network.cut_off_from(node, Port::Data).collect();
    if failing.is_empty() {
        return false;
    }
    let host_of = |id| view.member(id).map(|it| address_host(&it.control_addr));
    let is_elsewhere = |daemon: &&Principal| match daemon {
        Principal::Node(id) => host_of(*id) != host_of(node),
        Principal::Gateway(name) => view.gateway(name).and_then(|it| it.host()) != host_of(node),
        Principal::Witness(_) | Principal::Admin(_) => false,
    };
    let mut others: Vec<&Principal> = network.reporting.iter().filter(is_elsewhere).collect();
    if others.is_empty() {
        // In a development cluster, each node stands for a host.
        let is_other_node = |it: &&Principal| matches!(it, Principal::Node(id) if *id != node);
        others.extend(network.reporting.iter().filter(is_other_node));
    }
    others.iter().all(|daemon| failing.contains(daemon))
}

/// The pairs of members between which raft does not work, in both orders. Raft needs a connection
/// in each direction.
pub fn separated_members(network: &Network) -> BTreeSet<(NodeId, NodeId)> {
    network
        .broken
        .iter()
        .filter(|link| link.port == Port::Control)
        .filter_map(|link| link.from.member_id().zip(link.to.member_id()))
        .flat_map(|(from, to)| [(from, to), (to, from)])
        .collect()
}
