//! Gives a volume group or thin pool to one node before it has any replica. There is no I/O.
//!
//! The claim is the tag `md99.owner=CLUSTER/NODE/POOL` on the volume group, followed by `/THINPOOL`
//! for a thin pool. It counts only while the metadata lists that pool, so removing a pool or its
//! node releases it.

use proto_base::id::NodeId;
use proto_cluster::cluster::{ClusterView, Reason, ReasonCode};

use crate::lvm::Settings;
use crate::lvm::report::Report;

/// What a node does about its claim.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Claim {
    Held,
    /// Change the group's tags. `remove` has the claims that no longer count.
    Take {
        remove: Vec<String>,
        add: String,
    },
    /// The pool takes no replicas, for this reason.
    Refused(Reason),
}

pub(super) fn decide(settings: &Settings, report: &Report, view: &ClusterView) -> Claim {
    let own = settings.owner;
    let target = &settings.target;
    let prefix = format!("md99.owner={}/", own.cluster);
    let suffix = target
        .thin_pool()
        .map(|name| format!("/{name}"))
        .unwrap_or_default();
    let own_tag = format!("{prefix}{}/{}{suffix}", own.node, settings.name);
    let is_held = report.tags.contains(&own_tag);
    let here = report
        .volumes
        .iter()
        .filter(|volume| volume.in_pool.as_deref() == target.thin_pool());
    let owners: Vec<_> = here.filter_map(|volume| Some(volume.replica?.0)).collect();

    let mut remove = Vec::new();
    for tag in report.tags.iter().filter(|tag| **tag != own_tag) {
        let claim = tag
            .strip_prefix(&prefix)
            .and_then(|rest| rest.strip_suffix(&suffix)?.split_once('/'));
        let Some((node, pool)) = claim.filter(|(_, pool)| !pool.contains('/')) else {
            continue;
        };
        let node = NodeId(node.parse().unwrap_or_default());
        let is_listed = view
            .pools
            .iter()
            .any(|known| known.node == node && known.configured_name() == pool);
        // Replicas outrank a claim, and of two simultaneous claims the lower id wins.
        let prevails = owners.contains(&own) || is_held && own.node < node;
        match view.member(node) {
            Some(rival) if is_listed && node != own.node && !prevails => {
                let name = &rival.name;
                let cause = format!("{target} is in use as pool {pool} of {name}");
                let next = format!(
                    "give each node disks of its own, or run `cluster remove-pool {name} {pool}`"
                );
                return Claim::Refused(Reason::new(ReasonCode::PoolShared, cause).with_next(next));
            }
            _ => remove.push(tag.clone()),
        }
    }
    // LVM changes no tag of a partial group. Another node's replicas close the pool anyway.
    let is_foreign =
        !owners.contains(&own) && owners.iter().any(|owner| owner.cluster == own.cluster);
    if is_held && remove.is_empty() || report.is_partial() || is_foreign {
        return Claim::Held;
    }
    Claim::Take {
        remove,
        add: own_tag,
    }
}

#[cfg(test)]
mod tests {
    use proto_cluster::cluster::{Member, Pool, Role};

    use super::*;
    use crate::lvm::tags::Owner;

    fn view() -> ClusterView {
        let member = |id| Member {
            id: NodeId(id),
            name: format!("node-{id}"),
            role: Role::Node,
            control_addr: String::new(),
            data_addr: String::new(),
        };
        let pool = |id| Pool {
            node: NodeId(id),
            name: "p1".into(),
            kind: "lvm".into(),
            path: "vg".into(),
            capacity: 0,
            free: 0,
            detail: None,
        };
        ClusterView {
            id: proto_base::id::ClusterId(uuid::Uuid::from_u128(77)),
            members: (1..=3).map(member).collect(),
            pools: (1..=3).map(pool).collect(),
            ..ClusterView::default()
        }
    }

    /// The decision of `node` on an empty group with these claims. Nodes 1 to 3 each have a pool
    /// `p1`.
    fn decision(node: u64, target: &str, claims: &[&str]) -> String {
        let view = view();
        let prefix = format!("md99.owner={}/", view.id);
        let report = Report {
            tags: claims
                .iter()
                .map(|claim| format!("{prefix}{claim}"))
                .collect(),
            volumes: Vec::new(),
            ..Report::parse(include_bytes!("../../lvm/tests/reports/thick.json")).unwrap()
        };
        let owner = Owner {
            cluster: view.id,
            node: NodeId(node),
        };
        let settings = Settings {
            name: "p1".into(),
            target: target.parse().unwrap(),
            owner,
            capacity: None,
        };
        format!("{:?}", decide(&settings, &report, &view)).replace(&prefix, "")
    }

    #[test]
    fn one_node_gets_an_empty_group_or_thin_pool() {
        for (node, target, claims, expected) in [
            (2, "vg", &[][..], r#"Take { remove: [], add: "2/p1" }"#),
            (2, "vg", &["2/p1"], "Held"),
            (1, "vg", &["2/p1"], "vg is in use as pool p1 of node-2"),
            (2, "vg", &["1/p1", "2/p1"], "in use as pool p1 of node-1"),
            (1, "vg", &["1/p1", "2/p1"], r#"Take { remove: ["2/p1"]"#),
            (
                2,
                "vg",
                &["1/removed", "9/p1"],
                r#"Take { remove: ["1/removed", "9/p1"]"#,
            ),
            (2, "vg/a", &["1/p1/a"], "vg/a is in use"),
            (
                2,
                "vg/b",
                &["1/p1/a", "3/p1"],
                r#"Take { remove: [], add: "2/p1/b" }"#,
            ),
            (2, "vg", &["1/p1/a"], "Take { remove: []"),
        ] {
            let decided = decision(node, target, claims);
            assert!(
                decided.contains(expected),
                "node {node} on {target} with {claims:?}: {decided}"
            );
        }
    }
}
