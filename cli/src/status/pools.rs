//! What the nodes report about their pools, as sentences.

use proto::cluster::{ClusterView, Pool};
use proto::level::FeatureLevel;

use crate::status;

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
