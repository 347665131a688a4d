//! What the nodes report about their pools, as sentences.

use proto::cluster::{ClusterStatus, ClusterView, MirrorInfo, Pool};
use proto::level::FeatureLevel;

use super::report::Report;
use super::{Health, advice, member_state};
use crate::{size, status};

/// A directory pool is nearly full when less than 1/`NEARLY_FULL` of it is free.
const NEARLY_FULL: u64 = 20;

pub(super) fn add(status: &ClusterStatus, report: &mut Report) {
    let view = &status.view;
    // The last report of a node that is down may no longer hold.
    for pool in view.pools.iter().filter(|pool| member_state(status, pool.node).0 != "down") {
        let problems = problems(view, pool);
        if problems.is_empty() && is_nearly_full(view, pool) {
            let (node, free) = (status::name(view, pool.node), size::show(pool.free));
            let what = format!("pool {} of {node} is nearly full: {free} left", pool.name);
            let next =
                format!("free space there, or run `fstrim` on the volumes that `cluster show-node {node}` lists");
            report.problem(Health::Degraded, what, next).like("pools", "nearly full");
        }
        for (health, sentences) in [(Health::Degraded, problems), (Health::Healthy, notes(view, pool))] {
            for sentence in sentences {
                // After the pool's name comes the condition, and then its particulars.
                let condition = sentence.split([':', ';']).nth(1).unwrap_or_default();
                report.relay(health, &sentence, advice::node_log(view, pool.node)).like("pools", condition);
            }
        }
    }
}

/// A pool whose replicas are fully written needs no more space.
pub(crate) fn is_nearly_full(view: &ClusterView, pool: &Pool) -> bool {
    let mirrors = view.volumes.iter().flat_map(|volume| &volume.mirrors);
    let here = |mirror: &&MirrorInfo| mirror.replicas.iter().any(|r| r.node == pool.node && r.pool == pool.name);
    !is_lvm(pool)
        && pool.free < pool.capacity / NEARLY_FULL
        && mirrors.filter(here).map(|mirror| mirror.size).sum::<u64>() > pool.capacity.saturating_sub(pool.free)
}

/// Whether this is a thin pool, or a disk of a volume group. Its node judges how full it is.
pub fn is_lvm(pool: &Pool) -> bool {
    pool.kind == "lvm"
}

/// Whether the pool takes no new replicas.
pub fn is_closed(view: &ClusterView, pool: &Pool) -> bool {
    awaits_upgrade(view, pool) || pool.detail.as_ref().is_some_and(|detail| detail.closed)
}

/// The pool's conditions that degrade the cluster's health.
pub fn problems(view: &ClusterView, pool: &Pool) -> Vec<String> {
    if awaits_upgrade(view, pool) {
        let problem = format!(
            "LVM pools need feature level {}: upgrade every member, then run `cluster finish-upgrade`",
            FeatureLevel::LVM_POOLS
        );
        return vec![sentence(view, pool, &problem)];
    }
    pool.detail.iter().flat_map(|detail| &detail.problems).map(|problem| sentence(view, pool, problem)).collect()
}

/// The pool's conditions that do not affect health.
pub fn notes(view: &ClusterView, pool: &Pool) -> Vec<String> {
    pool.detail.iter().flat_map(|detail| &detail.notes).map(|note| sentence(view, pool, note)).collect()
}

/// Below this level, raft has no field for a pool's problems.
fn awaits_upgrade(view: &ClusterView, pool: &Pool) -> bool {
    is_lvm(pool) && view.feature_level < FeatureLevel::LVM_POOLS
}

fn sentence(view: &ClusterView, pool: &Pool, finding: &str) -> String {
    format!("pool {} of {}: {finding}", pool.name, status::name(view, pool.node))
}
