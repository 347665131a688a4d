//! Whether a member can be stopped safely.

use proto_base::id::NodeId;
use proto_placement::observed::ObservedCluster;

/// What would stop if the node did.
pub fn stop_risks(facts: &ObservedCluster, node: NodeId) -> Vec<String> {
    let voters: Vec<NodeId> = facts
        .view
        .members
        .iter()
        .map(|m| m.id)
        .filter(|id| facts.view.is_voter(*id))
        .collect();
    let others = || {
        voters
            .iter()
            .filter(|id| **id != node && facts.up.contains(id))
    };
    // The next leader needs a working link to each voter of its quorum.
    let reached_by = |leader: &NodeId| {
        others()
            .filter(|id| !facts.separated.contains(&(*leader, **id)))
            .count()
    };
    let left = others().map(reached_by).max().unwrap_or(0);
    let quorum = format!(
        "the quorum would be lost, with {left} of {} voters left",
        voters.len()
    );
    let mut risks = Vec::from_iter((2 * left <= voters.len()).then_some(quorum));
    for volume in facts
        .view
        .volumes
        .iter()
        .filter(|volume| volume.is_needed())
    {
        let here = volume
            .mirrors
            .iter()
            .filter(|mirror| mirror.replicas.iter().any(|replica| replica.node == node));
        let elsewhere = |mirror| {
            facts
                .copies(volume, mirror)
                .iter()
                .filter(|copy| copy.node != node && facts.up.contains(&copy.node))
                .count()
        };
        match here.map(elsewhere).min() {
            Some(0) => risks.push(format!("volume {} would stop: a mirror has no other in-sync replica", volume.name)),
            Some(left) if left < volume.min_in_sync as usize => risks.push(format!(
                "writes to volume {} would wait: a mirror would have {left} in sync, and min-in-sync is {}",
                volume.name, volume.min_in_sync
            )),
            _ => {}
        }
    }
    risks
}

#[cfg(test)]
mod tests {
    use proto_cluster::cluster::{Principal, Role};
    use proto_cluster::network::{BrokenLink, LinkFault, Port};

    use super::*;

    /// Whether each of three nodes can be stopped while these links are broken.
    fn can_stop(port: Port, broken: &[(u64, u64)]) -> [bool; 3] {
        let node = |id| Principal::Node(NodeId(id));
        let mut status = crate::status::example::status();
        status.view.members.retain(|it| it.role == Role::Node);
        for member in &mut status.view.members {
            member.control_addr = format!("10.0.0.{}:7400", member.id);
        }
        status.network.reporting = (1..=3).map(node).collect();
        for (from, to) in broken {
            status.network.broken.push(BrokenLink {
                from: node(*from),
                to: node(*to),
                port,
                fault: LinkFault::Timeout,
            });
        }
        [1, 2, 3].map(|id| stop_risks(&ObservedCluster::of(&status), NodeId(id)).is_empty())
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
}
