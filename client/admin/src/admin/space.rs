//! Asks the nodes how much space their replicas occupy.

use std::time::Duration;

use client_control::stats::Sampler;
use proto_cluster::cluster::{ClusterStatus, ClusterView, Member, Role};
use proto_cluster::stats::ReplicaSample;

use super::Admin;
use super::state::is_member_up;

/// A node that takes longer is left out. The other replicas of its mirrors stand in for it.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(1);

impl Admin {
    /// Asks daemons for their figures with this identity.
    #[doc(hidden)]
    pub fn sampler(&self) -> Sampler {
        Sampler::new(self.control.tls().clone())
    }

    /// The replicas of the nodes that answer. It needs no quorum.
    pub async fn sample_replicas(&self, status: &ClusterStatus) -> Vec<ReplicaSample> {
        let is_asked = |member: &&Member| {
            member.role == Role::Node && is_member_up(status, member.id) != Some(false)
        };
        let members = status
            .view
            .members
            .iter()
            .filter(is_asked)
            .cloned()
            .collect();
        let view = ClusterView {
            members,
            ..ClusterView::default()
        };
        let samples = self.sampler().members(&view, SAMPLE_TIMEOUT).await;
        samples
            .into_values()
            .flatten()
            .flat_map(|sample| sample.replicas)
            .collect()
    }
}
