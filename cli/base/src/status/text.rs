//! The status as text and tables.

use std::time::Duration;

use proto_cluster::cluster::*;

use super::health::{Owner, examine_with, heard, last_report, owner};
use super::replicas::{Standing, cause, standing};
use super::report::Report;
use super::{Areas, allotted, member_state, name, owner_words, place, snapshots};
use crate::{render, size, versions};

/// Describes a replica's state.
pub(super) fn standing_words(
    status: &ClusterStatus,
    volume: &VolumeInfo,
    replica: &ReplicaInfo,
    standing: &Standing<'_>,
) -> String {
    let since = |word: &str, report: &ReplicaReport| {
        let cause = cause(status, volume, replica, standing).0.cause;
        format!(
            "{word} for {} ({cause})",
            render::ago(status.now_unix_ms, report.since_unix_ms)
        )
    };
    match standing {
        Standing::Failed(failure) => format!("cannot be created: {failure}"),
        Standing::Creating => "being created".into(),
        Standing::InSync(_) if standing.is_absent(status, replica) => {
            "in sync (last committed), but its node is down".into()
        }
        Standing::Ready => "ready".into(),
        Standing::InSync(true) => "in sync".into(),
        Standing::InSync(false) => "in sync (last committed)".into(),
        Standing::NotInSync => "not in sync".into(),
        Standing::Missing(report) => since("missing", report),
        Standing::Refused(report) => since("refused", report),
        Standing::Joining(report) => {
            let done = report.regions_total.saturating_sub(report.regions_todo);
            let percent = done * 100 / report.regions_total.max(1);
            let left = report
                .eta_ms
                .map(|eta| format!(", {} left", render::span(Duration::from_millis(eta))));
            let reason = if report.reason.is_empty() {
                String::new()
            } else {
                format!(" ({})", report.reason)
            };
            format!(
                "joining {percent}%, {} copied, {}/s{}{reason}",
                size::show(report.bytes_copied),
                size::show(report.bytes_per_second),
                left.unwrap_or_default()
            )
        }
    }
}

/// The mirrors of a volume, a row for each replica.
pub fn mirror_table(status: &ClusterStatus, volume: &VolumeInfo) -> String {
    let session = last_report(status, volume);
    let is_silent = matches!(owner(status, volume), Owner::Silent(_));
    let rows = volume
        .mirrors
        .iter()
        .enumerate()
        .flat_map(|(index, mirror)| {
            let report = session.and_then(|session| {
                session
                    .report
                    .mirrors
                    .iter()
                    .find(|known| known.mirror == mirror.id)
            });
            let serves = match report {
                Some(MirrorReport {
                    waiting: Some(waiting),
                    ..
                }) => format!("waiting: {waiting}"),
                Some(report) if report.io.is_stalled() => "stalled".into(),
                Some(_) if is_silent => "unknown".into(),
                Some(_) => "serving".into(),
                None => "-".into(),
            };
            let dirty = report.map_or("-".into(), |report| report.dirty_regions.to_string());
            mirror
                .replicas
                .iter()
                .enumerate()
                .map(move |(at, replica)| {
                    let first = |text: String| if at == 0 { text } else { String::new() };
                    [
                        first(index.to_string()),
                        first(serves.clone()),
                        first(dirty.clone()),
                        place(&status.view, replica),
                        standing_words(
                            status,
                            volume,
                            replica,
                            &standing(mirror, replica, session),
                        ),
                    ]
                })
        });
    render::table(
        ["MIRROR", "STATE", "DIRTY", "REPLICA", "REPLICA STATE"],
        rows,
    )
}

/// The lines that begin every view: the health, at most `findings` findings, the leader and the
/// versions.
pub(super) fn header(status: &ClusterStatus, report: &Report, findings: usize) -> Vec<String> {
    let view = &status.view;
    let mut out = vec![format!(
        "{}  cluster {} ({})",
        report.health(),
        view.name,
        view.id
    )];
    out.extend(
        report
            .condensed(findings)
            .iter()
            .map(|why| format!("  - {why}")),
    );
    let leads = match (status.stale, status.leader) {
        (false, Some(leader)) => match status.leader_since_unix_ms {
            Some(since) => {
                format!(
                    "{} has been leader for {}",
                    name(view, leader),
                    render::ago(status.now_unix_ms, since)
                )
            }
            None => format!("{} is leader", name(view, leader)),
        },
        _ => "no known leader".into(),
    };
    out.push(format!(
        "{leads}, term {}, revision {}",
        status.term, view.revision
    ));
    out.extend(versions::lines(status));
    out.extend(report.lines.iter().cloned());
    out
}

/// A volume's size, state, export and session.
pub(super) fn volume_line(status: &ClusterStatus, volume: &VolumeInfo) -> String {
    if let Some(entry) = &volume.lifecycle.trash {
        return format!(
            "volume {}: {}, in the trash as {}",
            volume.name,
            size::show(volume.size),
            entry.name
        );
    }
    if volume.lifecycle.hidden && volume.state == VolumeState::Ready {
        let clones = snapshots::count(volume.snapshots.clones, "clone");
        return format!(
            "volume {}: {}, deleted, and kept for {clones}",
            volume.name,
            size::show(volume.size)
        );
    }
    let export = volume
        .export
        .as_deref()
        .map_or("not exported".into(), |gateway| {
            format!("exported by {gateway}")
        });
    let partner = volume
        .partner()
        .map(|partner| format!(" with partner {partner}"))
        .unwrap_or_default();
    let recovery = if volume.recover_unix_ms.is_some() {
        "; a forced recovery is pending"
    } else {
        ""
    };
    let size = size::show(volume.size);
    let owner = owner_words(status, volume);
    let mut snapshots = snapshots::words(&status.view, volume);
    snapshots.extend(
        super::backups::lines(status, volume)
            .into_iter()
            .map(|(_, words)| format!("; {words}")),
    );
    format!(
        "volume {}: {size}, {}, {export}{partner}, {owner}{snapshots}{recovery}",
        volume.name, volume.state
    )
}

/// The whole status as text.
pub fn text(status: &ClusterStatus) -> String {
    text_with(status, &Areas::default())
}

/// Like [`text`], with the space of snapshots.
pub fn text_with(status: &ClusterStatus, areas: &Areas) -> String {
    let view = &status.view;
    let report = examine_with(status, areas);
    let mut sections = vec![
        header(status, &report, usize::MAX).join("\n"),
        member_table(status, |_| true),
    ];
    if !view.gateways.is_empty() {
        sections.push(gateway_table(status));
    }
    sections.extend(report.details);
    for volume in &view.volumes {
        sections.push(format!(
            "{}\n{}",
            volume_line(status, volume),
            mirror_table(status, volume)
        ));
    }
    if view.volumes.is_empty() {
        sections.push("no volumes".into());
    }
    sections.join("\n\n")
}

/// The table of members, with the totals of their pools.
pub fn member_table(status: &ClusterStatus, wanted: impl Fn(&Member) -> bool) -> String {
    let view = &status.view;
    let rows = view
        .members
        .iter()
        .filter(|member| wanted(member))
        .map(|member| {
            let (state, since) = member_state(status, member.id);
            let pools: Vec<&Pool> = view
                .pools
                .iter()
                .filter(|pool| pool.node == member.id)
                .collect();
            let dash = |text: String| {
                if text.is_empty() {
                    "-".to_owned()
                } else {
                    text
                }
            };
            let storage = member.role == Role::Node;
            [
                member.name.clone(),
                member.role.to_string(),
                state.into(),
                since,
                member.control_addr.clone(),
                dash(member.data_addr.clone()),
                if storage {
                    pools.len().to_string()
                } else {
                    "-".into()
                },
                if storage {
                    size::show(pools.iter().map(|pool| pool.capacity).sum())
                } else {
                    "-".into()
                },
                if storage {
                    size::show(allotted(view, |node, _| node == member.id))
                } else {
                    "-".into()
                },
                if view.is_voter(member.id) {
                    "yes"
                } else {
                    "no"
                }
                .into(),
            ]
        });
    render::table(
        [
            "MEMBER", "ROLE", "STATE", "SINCE", "CONTROL", "DATA", "POOLS", "CAPACITY", "ALLOTTED",
            "VOTER",
        ],
        rows,
    )
}

/// The table of gateways and their exports.
pub fn gateway_table(status: &ClusterStatus) -> String {
    short_gateway_table(status, |_| true, usize::MAX)
}

/// The table of the `wanted` gateways. It counts a gateway's exports if there are more than
/// `max_names`.
pub(super) fn short_gateway_table(
    status: &ClusterStatus,
    wanted: impl Fn(&GatewayInfo) -> bool,
    max_names: usize,
) -> String {
    let rows = status
        .view
        .gateways
        .iter()
        .filter(|gateway| wanted(gateway))
        .map(|gateway| {
            let known = status
                .gateways
                .iter()
                .find(|known| known.name == gateway.name)
                .and_then(|known| known.heard_unix_ms);
            let state = match (status.stale, heard(status, known)) {
                (true, _) => "unknown",
                (_, true) => "up",
                (_, false) if gateway.is_remote() => "away",
                (_, false) => "silent",
            };
            let since = known.map_or("-".into(), |heard| {
                format!("{} ago", render::ago(status.now_unix_ms, heard))
            });
            let exports = status
                .view
                .volumes
                .iter()
                .filter(|volume| volume.is_served_by(&gateway.name));
            let role = |volume: &VolumeInfo| {
                if volume.partner() == Some(&gateway.name) {
                    " (partner)"
                } else {
                    ""
                }
            };
            let exports: Vec<String> = exports
                .map(|volume| format!("{}{}", volume.name, role(volume)))
                .collect();
            [
                gateway.name.clone(),
                state.into(),
                since,
                gateway.control_addr.clone(),
                match &gateway.nvme_portal {
                    Some(nvme) => format!("{}, NVMe/TCP {nvme}", gateway.portal),
                    None => gateway.portal.clone(),
                },
                match exports.len() {
                    0 => "-".into(),
                    count if count > max_names => format!("{count} volumes"),
                    _ => exports.join(", "),
                },
            ]
        });
    render::table(
        ["GATEWAY", "STATE", "HEARD", "CONTROL", "PORTAL", "VOLUMES"],
        rows,
    )
}
