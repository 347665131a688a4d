//! What the nodes report about their pools.

pub use client_admin::admin::state::{is_closed, is_lvm};
use client_admin::admin::state::{of_pool, pool_problems};
use proto_cluster::cluster::{ClusterStatus, ClusterView, MirrorInfo, Pool, Reason, ReasonCode};

use super::finding::Origin;
use super::report::Report;
use super::{Health, advice, member_state};
use crate::{size, status};

/// A directory pool is nearly full when less than 1/`NEARLY_FULL` of it is free.
const NEARLY_FULL: u64 = 20;

pub(super) fn add(status: &ClusterStatus, report: &mut Report) {
    let view = &status.view;
    for pool in &view.pools {
        let is_down = member_state(status, pool.node).0 == "down";
        let problems = pool_problems(view, pool);
        if !is_down && problems.is_empty() && is_nearly_full(view, pool) {
            let node = status::name(view, pool.node);
            let free = size::show(pool.free);
            let what = format!("pool {} of {node} is nearly full: {free} left", pool.name);
            let next = format!(
                "free space there, or run `fstrim` on the volumes that `cluster show-node {node}` lists"
            );
            report
                .problem(Health::Degraded, ReasonCode::PoolNearlyFull, what, next)
                .about_pool(pool)
                .counted_as("pools");
        }
        let log = advice::node_log(view, pool.node);
        // The first problem explains the pool's missing replicas.
        let mut origin = Some(Origin::Pool(pool.node, pool.name.clone()));
        let problems = problems
            .into_iter()
            .map(|problem| (Health::Degraded, problem, origin.take()));
        let notes = note_reasons(view, pool)
            .into_iter()
            .map(|note| (Health::Healthy, note, None));
        for (health, reason, origin) in problems.chain(notes) {
            let code = reason.code;
            // A disk does not heal while its node is down, but the rest of the last report may no
            // longer hold.
            if is_down && !is_disk_damage(code) {
                continue;
            }
            let finding = report.relay(health, reason, &log);
            finding
                .with_origin(origin)
                .about_pool(pool)
                .counted_as("pools");
            finding.is_last_known = is_down;
            if matches!(code, ReasonCode::DiskErrors | ReasonCode::DiskFailing) {
                finding.mark_cause();
            }
        }
    }
}

fn is_disk_damage(code: ReasonCode) -> bool {
    use ReasonCode::{DiskErrors, DiskFailing, DiskMissing, DiskWorn};
    matches!(code, DiskFailing | DiskErrors | DiskWorn | DiskMissing)
}

/// A pool whose replicas are fully written needs no more space.
#[doc(hidden)]
pub fn is_nearly_full(view: &ClusterView, pool: &Pool) -> bool {
    let mirrors = view.volumes.iter().flat_map(|volume| &volume.mirrors);
    let here = |mirror: &&MirrorInfo| {
        mirror
            .replicas
            .iter()
            .any(|r| r.node == pool.node && r.pool == pool.name)
    };
    !is_lvm(pool)
        && pool.free < pool.capacity / NEARLY_FULL
        && mirrors.filter(here).map(|mirror| mirror.size).sum::<u64>()
            > pool.capacity.saturating_sub(pool.free)
}

/// The pool's conditions that degrade the cluster's health.
pub fn problems(view: &ClusterView, pool: &Pool) -> Vec<String> {
    pool_problems(view, pool)
        .iter()
        .map(Reason::to_string)
        .collect()
}

/// The pool's conditions that do not affect health.
pub fn notes(view: &ClusterView, pool: &Pool) -> Vec<String> {
    note_reasons(view, pool)
        .iter()
        .map(Reason::to_string)
        .collect()
}

fn note_reasons(view: &ClusterView, pool: &Pool) -> Vec<Reason> {
    pool.detail
        .iter()
        .flat_map(|detail| detail.note_reasons())
        .map(|it| of_pool(view, pool, it))
        .collect()
}
