//! What `status` says about a provisioner's clone that the leader should flatten, and has not begun
//! to.

use proto_cluster::cluster::{ClusterStatus, ReasonCode, VolumeInfo};

use super::finding::Impact;
use super::health::Health;
use super::report::Report;

pub(super) fn add_volume(status: &ClusterStatus, volume: &VolumeInfo, report: &mut Report) {
    let view = &status.view;
    if status.stale || !volume.snapshots.is_sparse() || view.owner_token(volume.id).is_none() {
        return;
    }
    let trashed: Vec<_> = view
        .volumes
        .iter()
        .filter(|it| it.lifecycle.reclaimable)
        .collect();
    if !volume.is_due_for_flattening(&|id| view.volume(id), &trashed) {
        return;
    }
    let cause =
        "other clones go first, a pool lacks room for its full size, or its gateway is remote";
    let next = "`cluster flatten-volume` begins at once, or names the pool that lacks room";
    let finding = report.problem(Health::Healthy, ReasonCode::SnapshotPending, cause, next);
    finding.affecting(&volume.name, Impact::state("is waiting to be flattened"));
}
