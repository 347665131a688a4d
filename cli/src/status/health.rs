//! Judges the health of a cluster from one status answer.

use std::fmt;

use proto::cluster::*;

use super::{name, pools};
use crate::{render, size};

/// A gateway or owner that was not heard for so long is shown as silent: it renews every second.
pub const SILENT_AFTER_MS: u64 = 3_500;
/// A pool with less than one part in so many free is told of.
const NEARLY_FULL: u64 = 20;

/// The one word about a cluster. Later ones are worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// Everything that should be there is.
    Healthy,
    /// Everything is served; something is missing or on its way back.
    Degraded,
    /// Some I/O waits.
    Waiting,
    /// Nobody leads: what is shown may be old.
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

/// Health, and why it is not better.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// The word.
    pub health: Health,
    /// One sentence each.
    pub why: Vec<String>,
}

impl Verdict {
    fn note(&mut self, health: Health, why: String) {
        self.health = self.health.max(health);
        self.why.push(why);
    }
}

/// What is known of a volume's owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner<'a> {
    /// Nobody has it open.
    None,
    /// Heard lately: its report is the truth.
    Heard(&'a SessionStatus),
    /// It has the session, but has not been heard, since then where that is known.
    Silent(Option<&'a SessionStatus>),
}

/// What is known of the volume's owner.
pub fn owner<'a>(status: &'a ClusterStatus, volume: &VolumeInfo) -> Owner<'a> {
    if volume.session.owner().is_none() {
        return Owner::None;
    }
    match status.session(volume) {
        Some(session) if status.now_unix_ms.saturating_sub(session.heard_unix_ms) < SILENT_AFTER_MS => {
            Owner::Heard(session)
        }
        other => Owner::Silent(other),
    }
}

/// How the cluster is.
pub fn judge(status: &ClusterStatus) -> Verdict {
    let mut verdict = Verdict { health: Health::Healthy, why: Vec::new() };
    if status.stale {
        let by = name(&status.view, status.answered_by);
        verdict.note(
            Health::NoQuorum,
            format!("stale, no quorum: this is what {by} last knew, and changes to the cluster wait"),
        );
    }
    for member in status.members.iter().filter(|member| !member.up) {
        let since = member.since_unix_ms.map(|since| format!(" since {}", render::ago(status.now_unix_ms, since)));
        let name = name(&status.view, member.id);
        verdict.note(Health::Degraded, format!("{name} is down{}", since.unwrap_or_default()));
    }
    for gateway in status.gateways.iter().filter(|gateway| !heard(status, gateway.heard_unix_ms)) {
        verdict.note(Health::Degraded, format!("{} is silent", gateway.name));
    }
    // Where all that was placed is written, nothing grows any more.
    let may_grow = |pool: &&Pool| placed_in(&status.view, pool) > pool.capacity.saturating_sub(pool.free);
    let full = status.view.pools.iter().filter(|pool| !pools::is_lvm(pool) && pool.free < pool.capacity / NEARLY_FULL);
    for pool in full.filter(may_grow) {
        let (node, free) = (name(&status.view, pool.node), size::show(pool.free));
        verdict.note(Health::Degraded, format!("pool {} of {node} is nearly full: {free} left", pool.name));
    }
    for pool in &status.view.pools {
        pools::problems(&status.view, pool).into_iter().for_each(|problem| verdict.note(Health::Degraded, problem));
        pools::notes(&status.view, pool).into_iter().for_each(|note| verdict.note(Health::Healthy, note));
    }
    for volume in &status.view.volumes {
        judge_volume(status, volume, &mut verdict);
    }
    verdict
}

/// The bytes that replicas in a pool may come to take.
fn placed_in(view: &ClusterView, pool: &Pool) -> u64 {
    let mirrors = view.volumes.iter().flat_map(|volume| &volume.mirrors);
    let here = |mirror: &&MirrorInfo| mirror.replicas.iter().any(|r| r.node == pool.node && r.pool == pool.name);
    mirrors.filter(here).map(|mirror| mirror.size).sum()
}

fn judge_volume(status: &ClusterStatus, volume: &VolumeInfo, verdict: &mut Verdict) {
    let name = &volume.name;
    if volume.state == VolumeState::Deleting {
        return;
    }
    for replica in volume.mirrors.iter().flat_map(|mirror| &mirror.replicas) {
        if let Some(failure) = &replica.failure {
            let node = self::name(&status.view, replica.node);
            verdict.note(
                Health::Degraded,
                format!("volume {name}: {node} cannot create replica {}: {failure}", replica.id),
            );
        }
    }
    match owner(status, volume) {
        Owner::None => {
            if let (Some(gateway), VolumeState::Ready) = (&volume.export, volume.state) {
                verdict.note(Health::Waiting, format!("volume {name} waits for {gateway} to open it"));
            } else if volume.session.state != SessionState::Never {
                let why = "not open: should a replica be lost, nobody resynchronises it";
                verdict.note(Health::Healthy, format!("volume {name} is {why}"));
            }
        }
        // A stale answer never has a report; the missing quorum says enough.
        Owner::Silent(_) if status.stale => {}
        Owner::Silent(_) => {
            let gateway = volume.session.owner().unwrap_or_default();
            verdict.note(Health::Waiting, format!("volume {name} waits: its owner {gateway} is not heard"));
        }
        Owner::Heard(session) => {
            for (index, mirror) in session.report.mirrors.iter().enumerate() {
                if let Some(waiting) = &mirror.waiting {
                    verdict.note(Health::Waiting, format!("volume {name}: mirror {index} waits: {waiting}"));
                }
            }
        }
    }
    let session = last_report(status, volume);
    let standings: Vec<Standing<'_>> = volume
        .mirrors
        .iter()
        .flat_map(|mirror| mirror.replicas.iter().map(move |replica| standing(mirror, replica, session)))
        .collect();
    for (words, is) in [
        ("coming back", (|s| matches!(s, Standing::Joining(_))) as fn(&Standing<'_>) -> bool),
        ("missing", |s| matches!(s, Standing::Missing(_))),
        ("refused", |s| matches!(s, Standing::Refused(_))),
        ("not in sync", |s| matches!(s, Standing::NotInSync)),
    ] {
        let n = standings.iter().filter(|standing| is(standing)).count();
        if n > 0 {
            verdict.note(Health::Degraded, format!("volume {name}: {n} of {} replicas {words}", standings.len()));
        }
    }
}

/// What the volume's owner said last, heard lately or not.
pub(crate) fn last_report<'a>(status: &'a ClusterStatus, volume: &VolumeInfo) -> Option<&'a SessionStatus> {
    match owner(status, volume) {
        Owner::Heard(session) | Owner::Silent(Some(session)) => Some(session),
        _ => None,
    }
}

/// Where a replica stands: what raft has committed, and beyond that what the owner reports. The owner knows first
/// that a replica is in trouble, raft that one has left: of both the worse is believed.
pub(super) enum Standing<'a> {
    Failed(&'a str),
    Creating,
    /// Made, and no set is committed yet.
    Ready,
    /// `true`: the owner says so too.
    InSync(bool),
    /// Left the set, and the owner has not said more about it.
    NotInSync,
    Joining(&'a ReplicaReport),
    Missing(&'a ReplicaReport),
    Refused(&'a ReplicaReport),
}

pub(super) fn standing<'a>(
    mirror: &'a MirrorInfo,
    replica: &'a ReplicaInfo,
    session: Option<&'a SessionStatus>,
) -> Standing<'a> {
    if let Some(failure) = &replica.failure {
        return Standing::Failed(failure);
    }
    if !replica.ready {
        return Standing::Creating;
    }
    let reports = session.into_iter().flat_map(|session| &session.report.mirrors);
    let report = reports
        .filter(|known| known.mirror == mirror.id)
        .flat_map(|known| &known.replicas)
        .find(|known| known.replica == replica.id);
    match report.map(|report| (report.condition, report)) {
        Some((ReplicaCondition::Joining, report)) => return Standing::Joining(report),
        Some((ReplicaCondition::Missing, report)) => return Standing::Missing(report),
        Some((ReplicaCondition::Refused, report)) => return Standing::Refused(report),
        Some((ReplicaCondition::InSync, _)) | None => {}
    }
    match mirror.in_sync.version.0 {
        0 => Standing::Ready,
        _ if mirror.in_sync.members.contains(&replica.id) => Standing::InSync(report.is_some()),
        _ => Standing::NotInSync,
    }
}

pub(super) fn heard(status: &ClusterStatus, heard_unix_ms: Option<u64>) -> bool {
    heard_unix_ms.is_some_and(|heard| status.now_unix_ms.saturating_sub(heard) < SILENT_AFTER_MS)
}
