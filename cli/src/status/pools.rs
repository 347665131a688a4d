//! What the nodes report about their pools.

use proto::cluster::{ClusterStatus, ClusterView, MirrorInfo, Pool, Reason, ReasonCode};
use proto::level::FeatureLevel;

use super::finding::Origin;
use super::report::Report;
use super::{Health, advice, member_state};
use crate::{size, status};

/// A directory pool is nearly full when less than 1/`NEARLY_FULL` of it is free.
const NEARLY_FULL: u64 = 20;

pub(super) fn add(status: &ClusterStatus, report: &mut Report) {
    let view = &status.view;
    // The last report of a node that is down may no longer hold.
    for pool in view.pools.iter().filter(|pool| member_state(status, pool.node).0 != "down") {
        let problems = problem_reasons(view, pool);
        if problems.is_empty() && is_nearly_full(view, pool) {
            let (node, free) = (status::name(view, pool.node), size::show(pool.free));
            let what = format!("pool {} of {node} is nearly full: {free} left", pool.name);
            let next =
                format!("free space there, or run `fstrim` on the volumes that `cluster show-node {node}` lists");
            report.problem(Health::Degraded, ReasonCode::PoolNearlyFull, what, next).counted_as("pools");
        }
        let log = advice::node_log(view, pool.node);
        // The first problem explains the pool's missing replicas.
        let mut origin = Some(Origin::Pool(pool.node, pool.name.clone()));
        for problem in problems {
            report.relay(Health::Degraded, problem, &log).with_origin(origin.take()).counted_as("pools");
        }
        for note in note_reasons(view, pool) {
            report.relay(Health::Healthy, note, &log).counted_as("pools");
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
    problem_reasons(view, pool).iter().map(Reason::to_string).collect()
}

/// The pool's conditions that do not affect health.
pub fn notes(view: &ClusterView, pool: &Pool) -> Vec<String> {
    note_reasons(view, pool).iter().map(Reason::to_string).collect()
}

pub(crate) fn problem_reasons(view: &ClusterView, pool: &Pool) -> Vec<Reason> {
    if awaits_upgrade(view, pool) {
        let cause = format!("LVM pools need feature level {}", FeatureLevel::LVM_POOLS);
        let next = "upgrade every member, then run `cluster finish-upgrade`";
        return vec![of_pool(view, pool, Reason::new(ReasonCode::UpgradeNeeded, cause).with_next(next))];
    }
    pool.detail.iter().flat_map(|detail| detail.problem_reasons()).map(|it| of_pool(view, pool, it)).collect()
}

fn note_reasons(view: &ClusterView, pool: &Pool) -> Vec<Reason> {
    pool.detail.iter().flat_map(|detail| detail.note_reasons()).map(|it| of_pool(view, pool, it)).collect()
}

/// Below this level, raft has no field for a pool's problems.
fn awaits_upgrade(view: &ClusterView, pool: &Pool) -> bool {
    is_lvm(pool) && view.feature_level < FeatureLevel::LVM_POOLS
}

fn of_pool(view: &ClusterView, pool: &Pool, reason: Reason) -> Reason {
    Reason { cause: format!("pool {} of {}: {}", pool.name, status::name(view, pool.node), reason.cause), ..reason }
}
