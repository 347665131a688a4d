//! What `status` says about a resize that waits for moves, or has failed.

use client_admin::admin::Estimator;
use proto_base::size;
use proto_base::text::printable;
use proto_cluster::cluster::{ClusterStatus, ReasonCode, VolumeInfo};
use proto_cluster::level::FeatureLevel;

use super::finding::Impact;
use super::health::Health;
use super::report::Report;
use crate::admin::SchedulerEstimator;

pub(super) fn add_volume(status: &ClusterStatus, volume: &VolumeInfo, report: &mut Report) {
    // Notifiers store a finding's code in raft, so every member must know the code.
    if volume.is_deleted() || status.view.feature_level < FeatureLevel::RESIZE_MOVES {
        return;
    }
    let name = &volume.name;
    if let Some(why) = &volume.resize.failure {
        let next = format!(
            "repeat the resize once that is solved, or keep the size with `cluster resize-volume {name} --size {}`",
            volume.size
        );
        report
            .problem(
                Health::Healthy,
                ReasonCode::ResizeFailed,
                printable(why),
                next,
            )
            .affecting(name, Impact::state("is still at its old size"));
    } else if !status.stale
        && let Some(wanted) = &volume.resize.wanted
    {
        let left = SchedulerEstimator.of_resize(status, volume);
        report.line(format!(
            "resize of volume {name} to {}: {}",
            size::show(wanted.size),
            left.summary
        ));
    }
}
