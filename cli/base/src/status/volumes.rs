//! Judges each volume: whether it is served, whether its I/O completes, and whether its replicas
//! are in sync.

use std::collections::BTreeMap;
use std::time::Duration;

use client_admin::admin::{ShareState, share_state};
use proto_cluster::cluster::*;

use super::finding::{Impact, Origin};
use super::health::{Health, Owner, awaits_gateways, is_caretaker_opening, last_report, owner};
use super::replicas::{Standing, cause, standing};
use super::report::Report;
use super::{advice, backups, library, network, place, snapshots};
use crate::{gateway, render};

/// A new volume may take this long to open for the first time. It has no initiators yet.
const FIRST_OPEN_MS: u64 = 10_000;

pub(super) fn add(status: &ClusterStatus, report: &mut Report) {
    for volume in status.view.volumes.iter() {
        add_volume(status, volume, report);
    }
}

/// Whether the volume itself has a problem.
pub(super) fn is_unhealthy(status: &ClusterStatus, volume: &VolumeInfo) -> bool {
    let mut report = Report::default();
    add_volume(status, volume, &mut report);
    report.health() > Health::Healthy
}

pub(super) fn add_volume(status: &ClusterStatus, volume: &VolumeInfo, report: &mut Report) {
    // The trash is repaired like any volume, but its faults need no operator.
    if volume.lifecycle.reclaimable {
        return;
    }
    super::healing::add_too_few(status, volume, report);
    if volume.state == VolumeState::Deleting || is_opening_first_time(status, volume) {
        return;
    }
    let source = AlertSource::Owner(volume.id);
    report.resting_on(&source, |report| match owner(status, volume) {
        // A stale answer has no reports, and the missing quorum is a finding already.
        _ if status.stale => {}
        _ if is_caretaker_opening(status, volume) => {}
        Owner::Heard(session) if !session.report.mirrors.is_empty() => {
            add_io(status, volume, &session.report, report)
        }
        // No gateway is meant to have it open.
        _ if volume
            .borrower()
            .or(volume.session.library_client())
            .is_some() => {}
        _ => add_unserved(status, volume, report),
    });
    add_unverified(volume, report);
    library::add_volume(&status.view, volume, report);
    add_partner(status, volume, report);
    add_reach(&status.view, volume, report);
    report.resting_on(&source, |report| add_replicas(status, volume, report));
    snapshots::add_volume(status, volume, report);
    super::flattening::add_volume(status, volume, report);
    super::resize::add_volume(status, volume, report);
    backups::add_volume(status, volume, report);
}

fn add_unverified(volume: &VolumeInfo, report: &mut Report) {
    let Some(bytes) = volume.unverified() else {
        return;
    };
    let Reason { code, cause, next } = bytes.reason();
    let name = &volume.name;
    let check = next.unwrap_or_default();
    let next =
        format!("{check}; then run `cluster set-volume {name} --remove-label {UNVERIFIED_LABEL}`");
    report
        .problem(Health::Healthy, code, cause, next)
        .affecting(name, Impact::Implied)
        .with_key(volume.id);
}

fn add_partner(status: &ClusterStatus, volume: &VolumeInfo, report: &mut Report) {
    let Some(partner) = volume
        .partner()
        .filter(|partner| !status.stale && !gateway::is_up(status, partner))
    else {
        return;
    };
    let name = &volume.name;
    let cause = format!("its partner {partner} is silent");
    let next = format!(
        "{}, or choose another with `cluster export-volume {name} --ha`",
        advice::start_gateway(&status.view, partner)
    );
    let finding = report.problem(Health::Degraded, ReasonCode::GatewaySilent, cause, next);
    finding
        .affecting(name, Impact::state("cannot fail over"))
        .with_origin(Origin::Gateway(partner.to_owned()));
    finding.provisional_if(awaits_gateways(status));
}

fn add_reach(view: &ClusterView, volume: &VolumeInfo, report: &mut Report) {
    if let Some(Err(unreachable)) = view.reach(volume) {
        let finding = report.problem(
            Health::Degraded,
            ReasonCode::PortalsDisjoint,
            &unreachable,
            unreachable.remedy(),
        );
        finding.affecting(&volume.name, Impact::Implied);
    }
}

fn is_opening_first_time(status: &ClusterStatus, volume: &VolumeInfo) -> bool {
    volume.state == VolumeState::Ready
        && volume.session.epoch.0 <= 1
        && status.now_unix_ms.abs_diff(volume.created_unix_ms) < FIRST_OPEN_MS
        && volume
            .export
            .as_ref()
            .is_some_and(|gateway| gateway::is_up(status, gateway))
        && last_report(status, volume).is_none_or(|session| {
            let is_attaching = |r: &ReplicaReport| {
                matches!(
                    r.code,
                    None | Some(ReasonCode::NotReached | ReasonCode::MirrorOpening)
                )
            };
            let is_opening =
                |m: &MirrorReport| m.waiting.is_some() && m.replicas.iter().all(is_attaching);
            session.report.mirrors.is_empty() || session.report.mirrors.iter().any(is_opening)
        })
}

/// Explains why there is no current report on the volume's mirrors.
fn add_unserved(status: &ClusterStatus, volume: &VolumeInfo, report: &mut Report) {
    let name = &volume.name;
    let owner = volume.session.owner();
    if volume.state != VolumeState::Ready {
        return;
    }
    let Some(gateway) = owner.or(volume.export.as_deref()) else {
        return;
    };
    let is_up = gateway::is_up(status, gateway);
    if !is_up
        && status.view.is_remote(gateway)
        && volume
            .export
            .as_deref()
            .is_none_or(|export| export == gateway)
    {
        // Its only initiator is away with it.
        return;
    }
    let finding = if is_up {
        let cause = format!("{gateway} has not opened it");
        report.problem(
            Health::Waiting,
            ReasonCode::VolumeNotOpened,
            cause,
            advice::gateway_log(&status.view, gateway),
        )
    } else {
        let cause = format!(
            "its {} {gateway} is silent",
            if owner.is_some() { "owner" } else { "gateway" }
        );
        let next = format!(
            "{}, or move the volume with `cluster export-volume {name}`",
            advice::start_gateway(&status.view, gateway)
        );
        report
            .problem(Health::Waiting, ReasonCode::GatewaySilent, cause, next)
            .with_origin(Origin::Gateway(gateway.into()))
    };
    finding
        .affecting(name, Impact::state("is waiting"))
        .provisional_if(is_up || awaits_gateways(status));
}

fn add_io(
    status: &ClusterStatus,
    volume: &VolumeInfo,
    session: &SessionReport,
    report: &mut Report,
) {
    let name = &volume.name;
    let gateway_log = advice::gateway_log(&status.view, volume.session.owner().unwrap_or_default());
    if let Some(locked) = session.locked_reason()
        && volume.export.is_some()
    {
        report
            .relay(Health::Waiting, locked, &gateway_log)
            .affecting(name, Impact::state("is locked"));
    }
    if let Some(blocked) = session.blocked_reason() {
        let finding = report.relay(Health::Waiting, blocked, &gateway_log);
        finding
            .affecting(name, Impact::state("is waiting"))
            .with_key(&gateway_log)
            .provisional_if(true);
    }
    for (index, mirror) in session.mirrors.iter().enumerate() {
        if mirror.waiting.is_some() {
            super::waiting::add_mirror(status, volume, session, index, report);
        } else if mirror.io.is_slow() {
            add_slow(status, volume, index, &mirror.io, &gateway_log, report);
        }
    }
    let share_log = advice::share_log(&status.view, volume.session.owner().unwrap_or_default());
    if share_state(status, volume) == ShareState::Starting {
        let cause = "its NFS server is starting";
        let next = format!("if this lasts, {share_log}");
        report
            .problem(Health::Waiting, ReasonCode::ShareStarting, cause, next)
            .affecting(name, Impact::Implied)
            .provisional_if(true);
    }
    // These causes have findings of their own.
    let is_explained = |warning: &Reason| match warning.code {
        ReasonCode::ShareStarting => volume.share().is_some(),
        ReasonCode::PartnerUnlinked => {
            volume.is_withheld()
                || volume
                    .partner()
                    .is_some_and(|partner| !gateway::is_up(status, partner))
        }
        ReasonCode::FloatingAddressFailed => status
            .view
            .reach(volume)
            .is_some_and(|reach| reach.is_err()),
        _ => false,
    };
    for warning in session
        .warning_reasons()
        .filter(|warning| !is_explained(warning))
    {
        if warning.code == ReasonCode::ChecksumRecomputed {
            // The leader could not add these bytes to the volume's label.
            let key = format!("{}/session", volume.id);
            report
                .add(Health::Healthy, warning)
                .affecting(name, Impact::Implied)
                .with_key(key);
        } else {
            let (health, log) = match warning.code {
                ReasonCode::ShareNotServed => (Health::Waiting, &share_log),
                ReasonCode::ShareUpkeepFailed => (Health::Degraded, &share_log),
                ReasonCode::ShareNearlyFull => (Health::Healthy, &share_log),
                _ => (Health::Degraded, &gateway_log),
            };
            let mut origin = None;
            if warning.code == ReasonCode::PartnerUnlinked
                && let (Some(owner), Some(partner)) = (volume.session.owner(), volume.partner())
            {
                origin = network::origin_of_cut(status, owner, &Principal::Gateway(partner.into()));
            }
            let impact = match origin {
                Some(_) => Impact::state("cannot fail over"),
                None => Impact::Implied,
            };
            report
                .relay(health, warning, log)
                .affecting(name, impact)
                .with_origin(origin);
        }
    }
}

fn add_slow(
    status: &ClusterStatus,
    volume: &VolumeInfo,
    index: usize,
    io: &MirrorIo,
    log: &str,
    report: &mut Report,
) {
    // Slow requests come and go behind a slow link, which has a finding of its own.
    let owner = volume.session.owner().unwrap_or_default();
    let mut suspects = replicas(volume).filter(|it| io.slowest.is_none_or(|id| id == it.id));
    if !io.is_stalled() && suspects.any(|it| network::is_impaired(status, owner, it.node)) {
        return;
    }
    let span = |ms| render::span(Duration::from_millis(ms));
    let (health, code, state, plural) = if io.is_stalled() {
        let state = format!("has completed no request for {}", span(io.stalled_ms));
        (
            Health::Waiting,
            ReasonCode::IoStalled,
            state,
            "have completed no request for seconds",
        )
    } else {
        let state = format!("is slow, with a request open for {}", span(io.oldest_ms));
        (Health::Degraded, ReasonCode::IoSlow, state, "are slow")
    };
    let (cause, next) = match replicas(volume).find(|replica| Some(replica.id) == io.slowest) {
        Some(slowest) => (
            format!("{} is slow to answer", place(&status.view, slowest)),
            advice::check_disk(&status.view, slowest.node),
        ),
        None => (
            "several replicas are slow to answer, so the gateway's network may be congested"
                .to_owned(),
            format!("check it with `ss -ti`, and {log}"),
        ),
    };
    let finding = report.problem(health, code, cause, &next).with_key(next);
    finding
        .affecting(
            &volume.name,
            Impact::Mirror {
                index,
                state,
                plural,
            },
        )
        .counted_as("mirrors");
}

/// One finding for each state and cause.
fn add_replicas(status: &ClusterStatus, volume: &VolumeInfo, report: &mut Report) {
    let session = last_report(status, volume);
    let trouble = |replica: &ReplicaInfo, standing: &Standing<'_>| {
        standing
            .trouble()
            .or(standing.is_absent(status, replica).then_some("missing"))
    };
    let mut counts = BTreeMap::<_, usize>::new();
    for mirror in &volume.mirrors {
        // A replica that comes or goes in a planned change costs no redundancy.
        let is_sound = |replica: &&ReplicaInfo| {
            trouble(replica, &standing(mirror, replica, session)).is_none()
        };
        if mirror.replicas.iter().filter(is_sound).count() >= volume.replicas as usize {
            continue;
        }
        for replica in &mirror.replicas {
            let standing = standing(mirror, replica, session);
            if let Some(trouble) = trouble(replica, &standing) {
                *counts
                    .entry((
                        trouble,
                        cause(status, volume, replica, &standing),
                        replica.node,
                    ))
                    .or_default() += 1;
            }
        }
    }
    let total = replicas(volume).count();
    for ((state, (reason, origin), node), count) in counts {
        let follows_stop = reason.code.is_symptom_of_dead_node()
            || matches!(
                reason.code,
                ReasonCode::Resyncing
                    | ReasonCode::ReplicaStale
                    | ReasonCode::ReplicaRestarted
                    | ReasonCode::ReplicaNotOpen
            );
        let impact = Impact::Replicas {
            state,
            count,
            total,
        };
        report
            .add(Health::Degraded, reason)
            .affecting(&volume.name, impact)
            .about(node)
            .resting_on([AlertSource::Member(node)])
            .planned_if(follows_stop && status.view.is_member_in_maintenance(node))
            .with_origin(origin);
    }
}

fn replicas(volume: &VolumeInfo) -> impl Iterator<Item = &ReplicaInfo> {
    volume.mirrors.iter().flat_map(|mirror| &mirror.replicas)
}
