//! Decides whether a finding that has vanished has ended, or has only lost its source.

use std::collections::{BTreeMap, BTreeSet};

use client_admin::admin::{ShareState, share_state};
use proto_cluster::cluster::{Alert, AlertHealth, AlertSource, ClusterStatus, Principal};
use proto_cluster::level::FeatureLevel;

use super::{Areas, Owner, member_state, owner};

/// What one status proves about earlier findings.
#[derive(Debug, Default)]
pub struct Evidence {
    is_stale: bool,
    /// The reports that are due but missing. An object that was removed owes none.
    missing: BTreeSet<AlertSource>,
    /// The worst health among the present alerts with each mark.
    marks: BTreeMap<u32, AlertHealth>,
}

impl Evidence {
    /// `alerts` are those of `status` and `areas`.
    pub fn of(status: &ClusterStatus, areas: &Areas, alerts: &[Alert]) -> Self {
        let mut marks = BTreeMap::new();
        for alert in alerts {
            for mark in &alert.scope.marks {
                let worst = marks.entry(*mark).or_insert(alert.health);
                *worst = alert.health.max(*worst);
            }
        }
        Self {
            is_stale: status.stale,
            missing: missing(status, areas),
            marks,
        }
    }

    /// Whether an alert whose key has vanished has ended: its sources report, and it does not go on
    /// under another key.
    pub fn has_ended(&self, alert: &Alert) -> bool {
        let goes_on = |mark| {
            self.marks
                .get(mark)
                .is_some_and(|health| *health >= alert.health)
        };
        !self.is_stale
            && self.missing.is_disjoint(&alert.scope.sources)
            && !alert.scope.marks.iter().any(goes_on)
    }
}

fn missing(status: &ClusterStatus, areas: &Areas) -> BTreeSet<AlertSource> {
    let view = &status.view;
    let mut missing = BTreeSet::new();
    for member in &view.members {
        missing.insert(AlertSource::Host(member.into()));
        if member_state(status, member.id).0 != "up" {
            missing.insert(AlertSource::Member(member.id));
        }
    }
    for gateway in &view.gateways {
        missing.insert(AlertSource::Host(Principal::Gateway(gateway.name.clone())));
    }
    for host in &status.hosts {
        // A daemon's report on its links expires before the report on its host.
        let is_remote = matches!(&host.daemon, Principal::Gateway(name) if view.is_remote(name));
        let probes_links = view.feature_level >= FeatureLevel::LINK_HEALTH
            && !is_remote
            && !is_old_gateway(status, &host.daemon);
        if !probes_links || status.network.reporting.contains(&host.daemon) {
            missing.remove(&AlertSource::Host(host.daemon.clone()));
        }
    }
    for volume in view.volumes.iter().filter(|volume| volume.is_needed()) {
        let lacks_report = match owner(status, volume) {
            Owner::Heard(session) => session.report.mirrors.is_empty(),
            Owner::Silent(_) => true,
            Owner::None => volume.export.is_some(),
        };
        // A starting server has not yet said whether its earlier faults remain.
        if lacks_report || share_state(status, volume) == ShareState::Starting {
            missing.insert(AlertSource::Owner(volume.id));
        }
        if volume.snapshots.catalogue > 0 {
            let replicas = volume.mirrors.iter().flat_map(|mirror| &mirror.replicas);
            let unknown = replicas.filter(|replica| !areas.knows(replica.id));
            missing.extend(unknown.map(|replica| AlertSource::Area(replica.id)));
        }
    }
    missing
}

/// A gateway may run an older release than the cluster's level.
fn is_old_gateway(status: &ClusterStatus, daemon: &Principal) -> bool {
    status.gateways.iter().any(|gateway| {
        matches!(daemon, Principal::Gateway(name) if *name == gateway.name)
            && gateway
                .software
                .as_ref()
                .is_some_and(|it| it.level < FeatureLevel::LINK_HEALTH)
    })
}

#[cfg(test)]
mod tests;
