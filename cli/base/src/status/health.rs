//! Judges the health of a cluster from one status answer.

use std::fmt;

pub use client_admin::admin::state::{Owner, SILENT_AFTER_MS, owner};
use proto_base::supervisor::Supervisor;
use proto_cluster::cluster::*;

use super::finding::Origin;
use super::report::Report;
use super::{
    Areas, advice, backups, healing, hosts, membership, name, pools, security, snapshots, volumes,
};
use crate::render;

/// A maintenance session normally attaches to its replicas within this time.
const CARETAKER_OPEN_MS: u64 = 5_000;

/// The cluster's overall health, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// Every member, gateway and replica is working.
    Healthy,
    /// No I/O is blocked, but something is missing, slow, failing or resynchronising.
    Degraded,
    /// Some I/O is blocked.
    Waiting,
    /// There is no leader, so the status may be out of date.
    NoQuorum,
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Healthy => "HEALTHY",
            Self::Degraded => "DEGRADED",
            Self::Waiting => "WAITING",
            Self::NoQuorum => "NO QUORUM",
        })
    }
}

/// The cluster's health and the reasons for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// The worst health among the findings.
    pub health: Health,
    /// One sentence for each cause, with what it affects and the next step. The worst come first.
    pub why: Vec<String>,
}

/// Judges the cluster's health.
pub fn judge(status: &ClusterStatus) -> Verdict {
    let report = examine(status);
    Verdict {
        health: report.health(),
        why: report.causes().iter().map(ToString::to_string).collect(),
    }
}

/// Whether a finding may only mean that a report is on its way, as just after an election or an
/// export.
pub fn is_provisional(status: &ClusterStatus) -> bool {
    examine(status)
        .findings
        .iter()
        .any(|finding| finding.is_provisional)
}

pub(super) fn examine(status: &ClusterStatus) -> Report {
    examine_with(status, &Areas::default())
}

pub(super) fn examine_with(status: &ClusterStatus, areas: &Areas) -> Report {
    let mut report = Report {
        mutes: status.mutes().cloned().collect(),
        ..Report::default()
    };
    let parts = [
        quorum,
        super::network::add,
        members,
        gateways,
        hosts::add,
        pools::add,
        snapshots::add_pools,
        volumes::add,
        super::shares::add,
        membership::add,
        super::zones::add,
        super::classes::add,
        security::add,
        super::tokens::add,
        super::alerts::add,
        healing::add,
        backups::add,
    ];
    for add in parts.iter() {
        add(status, &mut report);
    }
    snapshots::add_usage(status, areas, &mut report);
    report
}

/// How long the answering member has been the leader.
pub(super) fn led_ms(status: &ClusterStatus) -> u64 {
    status
        .leader_since_unix_ms
        .map_or(u64::MAX, |since| status.now_unix_ms.saturating_sub(since))
}

/// Whether the leader was elected too recently to have heard from every gateway.
pub(super) fn awaits_gateways(status: &ClusterStatus) -> bool {
    led_ms(status) < SILENT_AFTER_MS
}

fn quorum(status: &ClusterStatus, report: &mut Report) {
    if status.stale {
        let by = name(&status.view, status.answered_by);
        report.problem(
            Health::NoQuorum,
            ReasonCode::NoQuorum,
            format!("stale, no quorum: showing {by}'s last known state; I/O and cluster changes are blocked"),
            Supervisor::current().start_voters(),
        );
    }
}

fn members(status: &ClusterStatus, report: &mut Report) {
    for member in status.members.iter().filter(|member| !member.up) {
        let name = name(&status.view, member.id);
        // Followers do not hear each other, so only the time since the election counts.
        let what = match (member.since_unix_ms, status.leader_since_unix_ms) {
            (Some(since), led) if Some(since) >= led => {
                format!(
                    "{name} has been down for {}",
                    render::ago(status.now_unix_ms, since)
                )
            }
            (_, Some(led)) => format!(
                "{name} has been down for at least {}",
                render::ago(status.now_unix_ms, led)
            ),
            (_, None) => format!("{name} is down"),
        };
        let finding = report.problem(
            Health::Degraded,
            ReasonCode::MemberDown,
            what,
            advice::start_member(&status.view, member.id),
        );
        finding
            .with_origin(super::network::origin_of_absence(status, member.id))
            .counted_as("members")
            .planned_if(status.view.is_member_in_maintenance(member.id))
            .provisional_if(status.is_leader_new());
    }
}

fn gateways(status: &ClusterStatus, report: &mut Report) {
    if status.view.gateways.is_empty() {
        let what = "the cluster has no gateway, so no volume can be served";
        report.problem(
            Health::Degraded,
            ReasonCode::NoGateway,
            what,
            advice::start_any_gateway(),
        );
    }
    // A remote gateway is expected to be away much of the time.
    let near = status
        .gateways
        .iter()
        .filter(|gateway| !status.view.is_remote(&gateway.name));
    for gateway in near.filter(|gateway| !heard(status, gateway.heard_unix_ms)) {
        let name = &gateway.name;
        let next = format!(
            "{}, or `cluster remove-gateway {name}`",
            advice::start_gateway(&status.view, name)
        );
        let what = format!("{name} is silent: it is stopped or cut off");
        let finding = report.problem(Health::Degraded, ReasonCode::GatewaySilent, what, next);
        finding
            .with_origin(Origin::Gateway(name.clone()))
            .counted_as("gateways")
            .planned_if(
                status
                    .view
                    .gateway(name)
                    .is_some_and(|it| status.view.is_gateway_in_maintenance(it)),
            )
            .provisional_if(awaits_gateways(status));
    }
}

/// Whether a running gateway is opening the volume only for maintenance, as it does briefly for
/// every change of a closed volume's snapshots. No initiator waits for that session.
pub(super) fn is_caretaker_opening(status: &ClusterStatus, volume: &VolumeInfo) -> bool {
    let is_recent = |it: &ReplicaReport| {
        status.now_unix_ms.saturating_sub(it.since_unix_ms) < CARETAKER_OPEN_MS
    };
    let is_attaching = |it: &ReplicaReport| {
        matches!(
            it.code,
            Some(ReasonCode::NotReached | ReasonCode::MirrorOpening)
        ) && is_recent(it)
    };
    let is_opening = |mirror: &MirrorReport| {
        let replicas = || mirror.replicas.iter();
        replicas().any(is_attaching)
            || mirror.waiting.is_some() && replicas().all(|it| it.code.is_none() && is_recent(it))
    };
    volume.is_in_maintenance()
        && volume.export.is_none()
        && volume
            .session
            .owner()
            .is_some_and(|gateway| crate::gateway::is_up(status, gateway))
        && status.session(volume).is_none_or(|it| {
            it.report.mirrors.is_empty() || it.report.mirrors.iter().any(is_opening)
        })
}

/// The owner's last report, however old.
pub fn last_report<'a>(
    status: &'a ClusterStatus,
    volume: &VolumeInfo,
) -> Option<&'a SessionStatus> {
    match owner(status, volume) {
        _ if is_caretaker_opening(status, volume) => None,
        Owner::Heard(session) | Owner::Silent(Some(session)) => Some(session),
        _ => None,
    }
}

pub(super) fn heard(status: &ClusterStatus, heard_unix_ms: Option<u64>) -> bool {
    heard_unix_ms.is_some_and(|heard| status.now_unix_ms.saturating_sub(heard) < SILENT_AFTER_MS)
}
