//! Samples the nodes' snapshot areas, which the leader's status lacks.

use std::time::Duration;

use client_control::stats::Sampler;
use proto_cluster::cluster::{ClusterStatus, ClusterView, Member, Role, VolumeInfo};

use crate::status::{Areas, member_state};

/// How long to wait for the nodes' figures on snapshot space.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks the nodes that are up for their snapshot areas, if any volume has one.
pub async fn sample(sampler: &Sampler, status: &ClusterStatus) -> Areas {
    // An area outlasts the last snapshot until its sweep has ended.
    let has_areas =
        |volume: &VolumeInfo| volume.snapshots.catalogue > 0 || volume.snapshots.schedule.is_some();
    if !status.view.volumes.iter().any(has_areas) {
        return Areas::default();
    }
    let is_asked =
        |member: &&Member| member.role == Role::Node && member_state(status, member.id).0 != "down";
    let members = status
        .view
        .members
        .iter()
        .filter(is_asked)
        .cloned()
        .collect();
    let samples = sampler
        .members(
            &ClusterView {
                members,
                ..ClusterView::default()
            },
            SAMPLE_TIMEOUT,
        )
        .await;
    let mut areas: Areas = samples
        .values()
        .flatten()
        .flat_map(|sample| &sample.replicas)
        .collect();
    let silent = samples.iter().filter(|(_, sample)| sample.is_err());
    areas.unanswered = silent.map(|(node, _)| *node).collect();
    areas
}
