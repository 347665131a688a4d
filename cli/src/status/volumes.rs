//! Judges each volume: whether it is served, whether its I/O completes, and whether its replicas are in sync.

use std::collections::BTreeMap;
use std::time::Duration;

use proto::cluster::*;

use super::health::{Health, Owner, awaits_gateways, last_report, owner};
use super::replicas::{cause, standing};
use super::report::Report;
use super::{advice, place};
use crate::{gateway, render};

/// A new volume may take this long to open for the first time. It has no initiators yet.
const FIRST_OPEN_MS: u64 = 10_000;
/// A mirror normally serves again within this time after a replica has come or gone.
const TRANSITION_MS: u64 = 2_000;

pub(super) fn add(status: &ClusterStatus, report: &mut Report) {
    status.view.volumes.iter().for_each(|volume| add_volume(status, volume, report));
}

/// Whether the volume itself has a problem.
pub(super) fn is_unhealthy(status: &ClusterStatus, volume: &VolumeInfo) -> bool {
    let mut report = Report::default();
    add_volume(status, volume, &mut report);
    report.health() > Health::Healthy
}

/// Whether the volume's owner reports that every mirror accepts I/O.
pub fn is_serving(status: &ClusterStatus, volume: &VolumeInfo) -> bool {
    let Owner::Heard(SessionStatus { report, .. }) = owner(status, volume) else { return false };
    !report.mirrors.is_empty() && report.blocked.is_none() && report.mirrors.iter().all(|m| m.waiting.is_none())
}

pub(super) fn add_volume(status: &ClusterStatus, volume: &VolumeInfo, report: &mut Report) {
    if volume.state == VolumeState::Deleting || is_opening_first_time(status, volume) {
        return;
    }
    match owner(status, volume) {
        // A stale answer has no reports, and the missing quorum is a finding already.
        _ if status.stale => {}
        Owner::Heard(session) if !session.report.mirrors.is_empty() => add_io(status, volume, &session.report, report),
        _ => add_unserved(status, volume, report),
    }
    add_partner(status, volume, report);
    add_replicas(status, volume, report);
}

fn add_partner(status: &ClusterStatus, volume: &VolumeInfo, report: &mut Report) {
    let Some(partner) = volume.partner().filter(|partner| !status.stale && !gateway::is_up(status, partner)) else {
        return;
    };
    let (name, cause) = (&volume.name, format!("its partner {partner} is silent"));
    let next =
        format!("{}, or choose another with `cluster export-volume {name} --ha`", advice::start_gateway(partner));
    let finding = report.problem(Health::Degraded, format!("volume {name} cannot fail over: {cause}"), next);
    finding.like("volumes", cause).provisional_if(awaits_gateways(status));
}

fn is_opening_first_time(status: &ClusterStatus, volume: &VolumeInfo) -> bool {
    volume.state == VolumeState::Ready
        && volume.session.epoch.0 <= 1
        && status.now_unix_ms.abs_diff(volume.created_unix_ms) < FIRST_OPEN_MS
        && volume.export.as_ref().is_some_and(|gateway| gateway::is_up(status, gateway))
        && last_report(status, volume).is_none_or(|session| {
            let is_attaching =
                |r: &ReplicaReport| matches!(&*r.reason, "" | "not reached yet" | "it waits for its mirror to open");
            let is_opening = |m: &MirrorReport| m.waiting.is_some() && m.replicas.iter().all(is_attaching);
            session.report.mirrors.is_empty() || session.report.mirrors.iter().any(is_opening)
        })
}

/// Explains why there is no current report on the volume's mirrors.
fn add_unserved(status: &ClusterStatus, volume: &VolumeInfo, report: &mut Report) {
    let (name, owner) = (&volume.name, volume.session.owner());
    let Some(gateway) = owner.or(volume.export.as_deref()).filter(|_| volume.state == VolumeState::Ready) else {
        return;
    };
    let is_up = gateway::is_up(status, gateway);
    if !is_up && status.view.is_remote(gateway) && volume.export.as_deref().is_none_or(|export| export == gateway) {
        // Its only initiator is away with it.
        return;
    }
    let (cause, next) = match (is_up, owner) {
        (true, _) => (format!("{gateway} has not opened it"), advice::gateway_log(gateway)),
        (false, _) => (
            format!("its {} {gateway} is silent", if owner.is_some() { "owner" } else { "gateway" }),
            format!("{}, or move the volume with `cluster export-volume {name}`", advice::start_gateway(gateway)),
        ),
    };
    let finding = report.problem(Health::Waiting, format!("volume {name} is waiting: {cause}"), next);
    finding.like("volumes", cause).provisional_if(is_up || awaits_gateways(status));
}

fn add_io(status: &ClusterStatus, volume: &VolumeInfo, session: &SessionReport, report: &mut Report) {
    let name = &volume.name;
    let gateway_log = advice::gateway_log(volume.session.owner().unwrap_or_default());
    if let Some(locked) = session.locked.as_ref().filter(|_| volume.export.is_some()) {
        let cause = locked.split(';').next().unwrap_or_default();
        report
            .relay(Health::Waiting, &format!("volume {name} is locked: {locked}"), &gateway_log)
            .like("volumes", cause);
    }
    if let Some(blocked) = &session.blocked {
        let finding = report.relay(Health::Waiting, &format!("volume {name} is waiting: {blocked}"), &gateway_log);
        finding.like("volumes", blocked).provisional_if(true);
    }
    for (index, mirror) in session.mirrors.iter().enumerate() {
        if let Some(waiting) = &mirror.waiting {
            let next = match waiting.contains("recover-volume") || waiting.starts_with("cannot attach") {
                true => format!("bring that replica back, or see what `cluster recover-volume {name}` would lose"),
                false => format!("if this lasts, `cluster show-volume {name}` shows which replicas to bring back"),
            };
            let what =
                format!("volume {name}: mirror {index} is waiting: {}", with_places(status, volume, mirror, waiting));
            let has_changed = |r: &ReplicaReport| status.now_unix_ms.abs_diff(r.since_unix_ms) < TRANSITION_MS;
            let finding = report.problem(Health::Waiting, what, next);
            let condition: Vec<&str> = waiting.split(' ').skip(1).take(2).collect();
            finding.like("mirrors", condition.join(" ")).provisional_if(mirror.replicas.iter().any(has_changed));
        } else if mirror.io.is_slow() {
            add_slow(status, volume, index, &mirror.io, &gateway_log, report);
        }
    }
    // A silent partner has a finding of its own.
    let is_partner_silent = volume.partner().is_some_and(|partner| !gateway::is_up(status, partner));
    for warning in session.warnings.iter().filter(|it| !(is_partner_silent && it.starts_with("its partner"))) {
        let condition = warning.split([':', ';']).next().unwrap_or_default();
        report.relay(Health::Degraded, &format!("volume {name}: {warning}"), &gateway_log).like("volumes", condition);
    }
}

fn add_slow(status: &ClusterStatus, volume: &VolumeInfo, index: usize, io: &MirrorIo, log: &str, report: &mut Report) {
    let span = |ms| render::span(Duration::from_millis(ms));
    let (health, what) = match io.is_stalled() {
        true => (Health::Waiting, format!("has completed no request for {}", span(io.stalled_ms))),
        false => (Health::Degraded, format!("is slow, with a request open for {}", span(io.oldest_ms))),
    };
    let (cause, next) = match replicas(volume).find(|replica| Some(replica.id) == io.slowest) {
        Some(slowest) => (
            format!("{} is slow to answer", place(&status.view, slowest)),
            advice::check_disk(&status.view, slowest.node),
        ),
        None => (
            "several replicas are slow to answer, so the gateway's network may be congested".to_owned(),
            format!("check it with `ss -ti`, and {log}"),
        ),
    };
    let what = format!("volume {}: mirror {index} {what}: {cause}", volume.name);
    report.problem(health, what, &next).like("mirrors", next);
}

/// One finding for each state and cause.
fn add_replicas(status: &ClusterStatus, volume: &VolumeInfo, report: &mut Report) {
    let session = last_report(status, volume);
    let mut counts = BTreeMap::<_, usize>::new();
    for mirror in &volume.mirrors {
        // A replica that comes or goes in a planned change costs no redundancy.
        let is_sound = |replica: &&ReplicaInfo| standing(mirror, replica, session).trouble().is_none();
        if mirror.replicas.iter().filter(is_sound).count() >= volume.replicas as usize {
            continue;
        }
        for replica in &mirror.replicas {
            let standing = standing(mirror, replica, session);
            if let Some(trouble) = standing.trouble() {
                *counts.entry((trouble, cause(status, volume, replica, &standing))).or_default() += 1;
            }
        }
    }
    let total = replicas(volume).count();
    for ((trouble, (cause, next)), count) in counts {
        let what = format!("volume {}: {count} of {total} replicas {trouble}: {cause}", volume.name);
        report.problem(Health::Degraded, what, next).like("volumes", format!("{trouble} {cause}"));
    }
}

fn replicas(volume: &VolumeInfo) -> impl Iterator<Item = &ReplicaInfo> {
    volume.mirrors.iter().flat_map(|mirror| &mirror.replicas)
}

/// Replaces the ids of replicas in an owner's text by their nodes and pools, and their faults by the causes.
fn with_places(status: &ClusterStatus, volume: &VolumeInfo, report: &MirrorReport, text: &str) -> String {
    let Some(mirror) = volume.mirror(report.mirror) else { return text.to_owned() };
    mirror.replicas.iter().fold(text.to_owned(), |mut text, replica| {
        let id = replica.id.to_string();
        if let Some((before, rest)) = text.split_once(&format!("{id} on node {} (", replica.node))
            && let Some((_, after)) = rest.split_once(')')
        {
            let (cause, _) = cause(status, volume, replica, &standing(mirror, replica, last_report(status, volume)));
            text = format!("{before}{id} ({cause}){after}");
        }
        text.replace(&id, &place(&status.view, replica))
    })
}
