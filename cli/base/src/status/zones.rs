//! Whether the cluster survives the loss of a zone.

use std::collections::BTreeSet;

use proto_base::id::NodeId;
use proto_cluster::cluster::{ClusterStatus, MirrorInfo, VolumeInfo};
use serde_json::json;

use super::report::Report;

/// Each zone whose loss would stop the quorum or a volume, on top of the members that are down,
/// with what it would stop. `None` if no member has a zone.
fn fatal_zones(status: &ClusterStatus) -> Option<Vec<(&str, String)>> {
    let view = &status.view;
    let zones = view.membership.zones_of(&view.members, &view.healing.zones);
    if zones.is_empty() {
        return None;
    }
    // A host without a zone counts as a zone of its own.
    let mut up: Vec<(NodeId, &str)> = Vec::new();
    for member in view.members.iter().filter(|it| {
        status
            .members
            .iter()
            .any(|known| known.id == it.id && known.up)
    }) {
        up.push((
            member.id,
            zones
                .get(&member.id)
                .copied()
                .unwrap_or_else(|| view.host_of(member)),
        ));
    }
    let voters: Vec<NodeId> = view
        .members
        .iter()
        .map(|member| member.id)
        .filter(|id| view.is_voter(*id))
        .collect();
    let mut fatal = Vec::new();
    for lost in up.iter().map(|(_, zone)| *zone).collect::<BTreeSet<_>>() {
        let left: BTreeSet<NodeId> = up
            .iter()
            .filter(|(_, zone)| *zone != lost)
            .map(|(id, _)| *id)
            .collect();
        let has_quorum = |set: &[NodeId]| {
            set.is_empty() || set.iter().filter(|id| left.contains(*id)).count() > set.len() / 2
        };
        let copies = |mirror: &MirrorInfo| {
            mirror
                .replicas
                .iter()
                .filter(|it| mirror.is_in_sync(it.id) && left.contains(&it.node))
                .count()
        };
        let stops = |volume: &&VolumeInfo| {
            volume.is_needed()
                && volume
                    .mirrors
                    .iter()
                    .any(|it| copies(it) < volume.min_in_sync as usize)
        };
        if !has_quorum(&voters) || !has_quorum(&view.membership.outgoing) {
            fatal.push((lost, "the quorum".to_owned()));
        } else if let Some(volume) = view.volumes.iter().find(stops) {
            fatal.push((lost, format!("volume {}", volume.name)));
        }
    }
    Some(fatal)
}

fn line(fatal: &[(&str, String)]) -> String {
    if fatal.is_empty() {
        return "survives the loss of any one zone now".to_owned();
    }
    let zones: Vec<String> = fatal
        .iter()
        .map(|(zone, stopped)| format!("{zone} ({stopped} would stop)"))
        .collect();
    format!("does not survive the loss of zone {}", zones.join(" or "))
}

pub(super) fn add(status: &ClusterStatus, report: &mut Report) {
    let fatal = if status.stale {
        None
    } else {
        fatal_zones(status)
    };
    report.json(
        "survives_zone_loss",
        json!(fatal.as_ref().map(Vec::is_empty)),
    );
    if let Some(fatal) = fatal {
        report.line(line(&fatal));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three nodes on hosts of their own, with volume `tank`. The first nodes are in these zones.
    fn cluster(zones: &[&str]) -> ClusterStatus {
        let mut status = crate::status::tests::status();
        for node in status.view.members.iter_mut() {
            node.control_addr = format!("{}:1", node.name);
        }
        let ids = status.view.members.iter().map(|member| member.id);
        status.view.healing.zones = ids
            .zip(zones.iter().map(|zone| (*zone).to_owned()))
            .collect();
        status
    }

    fn said(status: &ClusterStatus) -> String {
        line(&fatal_zones(status).unwrap())
    }

    #[test]
    fn a_zone_is_fatal_if_the_quorum_or_a_volume_needs_it() {
        assert_eq!(fatal_zones(&cluster(&[])), None);
        assert_eq!(
            said(&cluster(&["a", "b"])),
            "survives the loss of any one zone now"
        );
        assert_eq!(
            said(&cluster(&["a", "a", "b"])),
            "does not survive the loss of zone a (the quorum would stop)"
        );
        let mut status = cluster(&["a", "b", "c"]);
        status.view.volumes[0].mirrors[0]
            .in_sync
            .members
            .truncate(1);
        assert_eq!(
            said(&status),
            "does not survive the loss of zone a (volume tank would stop)"
        );
    }

    #[test]
    fn a_member_without_a_zone_is_in_that_of_its_host() {
        let mut status = cluster(&["a", "b"]);
        status.view.members[2].control_addr = status.view.members[1].control_addr.clone();
        assert_eq!(
            said(&status),
            "does not survive the loss of zone b (the quorum would stop)"
        );
    }
}
