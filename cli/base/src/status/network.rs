//! What `status` says about broken links.

use proto_cluster::cluster::{AlertSource, ClusterStatus, ClusterView, Principal, VolumeInfo};
use proto_cluster::network::BrokenLink;
use serde_json::json;

use super::Health;
use super::report::Report;
use crate::network::{Hosts, Matrix, diagnose};

pub(super) fn add(status: &ClusterStatus, report: &mut Report) {
    report.json("network", json!(Matrix::of(status)));
    let hosts = Hosts::of(&status.view);
    for cause in diagnose(&hosts, status.network.faulty()) {
        let health = if cause.links.iter().any(|link| is_needed(&status.view, link)) {
            Health::Degraded
        } else {
            Health::Healthy
        };
        // A link leaves the list when either end stops reporting, which is no repair.
        let ends = || cause.links.iter().flat_map(|link| [&link.from, &link.to]);
        let mut reason = cause.reason;
        reason.next = reason
            .next
            .map(|next| format!("{next}; `cluster check-network` tests every link"));
        report
            .add(health, reason)
            .with_key(cause.hosts.join("/"))
            .resting_on(ends().cloned().map(AlertSource::Host))
            .resting_on(
                ends()
                    .filter_map(Principal::member_id)
                    .map(AlertSource::Member),
            )
            .counted_as("links");
    }
}

/// A volume needs a gateway's port only between its owner and its partner.
fn is_needed(view: &ClusterView, link: &BrokenLink) -> bool {
    let serves = |volume: &VolumeInfo, gateway: &str| {
        [volume.export.as_deref(), volume.partner()].contains(&Some(gateway))
    };
    match (&link.from, &link.to) {
        (Principal::Gateway(from), Principal::Gateway(to)) => view
            .volumes
            .iter()
            .any(|it| serves(it, from) && serves(it, to)),
        (_, to) => to.member_id().is_some(),
    }
}
