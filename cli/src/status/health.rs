//! Judges the health of a cluster from one status answer.

use std::fmt;

use proto::cluster::*;

use super::{name, pools};
use crate::{render, size};

/// A gateway or owner counts as silent after this long without contact. It normally renews every second.
pub const SILENT_AFTER_MS: u64 = 3_500;
/// A directory pool is nearly full when less than 1/`NEARLY_FULL` of it is free.
const NEARLY_FULL: u64 = 20;

/// The cluster's overall health, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// Every member, gateway and replica is working.
    Healthy,
    /// All volumes are served, but something is missing or resynchronising.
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
    /// One sentence for each finding.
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
    /// No gateway has the volume open.
    None,
    /// The owner reported recently, so its report is current.
    Heard(&'a SessionStatus),
    /// The owner holds the session but is silent. Contains its last report, if any.
    Silent(Option<&'a SessionStatus>),
}

/// Classifies the volume's owner.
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

/// Judges the cluster's health.
pub fn judge(status: &ClusterStatus) -> Verdict {
    let mut verdict = Verdict { health: Health::Healthy, why: Vec::new() };
    if status.stale {
        let by = name(&status.view, status.answered_by);
        verdict.note(
            Health::NoQuorum,
            format!("stale, no quorum: showing {by}'s last known state; cluster changes are blocked"),
        );
    }
    for member in status.members.iter().filter(|member| !member.up) {
        let name = name(&status.view, member.id);
        let why = match member.since_unix_ms {
            Some(since) => format!("{name} has been down for {}", render::ago(status.now_unix_ms, since)),
            None => format!("{name} is down"),
        };
        verdict.note(Health::Degraded, why);
    }
    for gateway in status.gateways.iter().filter(|gateway| !heard(status, gateway.heard_unix_ms)) {
        verdict.note(Health::Degraded, format!("{} is silent", gateway.name));
    }
    // A pool whose replicas are fully written needs no more space.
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

/// The total size of a pool's replicas when fully written.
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
                verdict.note(Health::Waiting, format!("volume {name} is waiting for {gateway} to open it"));
            } else if volume.session.state != SessionState::Never {
                let why = "not open, so a lost replica would not be resynchronised";
                verdict.note(Health::Healthy, format!("volume {name} is {why}"));
            }
        }
        // A stale answer never has a report, and the missing quorum is already noted.
        Owner::Silent(_) if status.stale => {}
        Owner::Silent(_) => {
            let gateway = volume.session.owner().unwrap_or_default();
            verdict.note(Health::Waiting, format!("volume {name} is waiting: its owner {gateway} is silent"));
        }
        Owner::Heard(session) => {
            for (index, mirror) in session.report.mirrors.iter().enumerate() {
                if let Some(waiting) = &mirror.waiting {
                    verdict.note(Health::Waiting, format!("volume {name}: mirror {index} is waiting: {waiting}"));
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
        ("resynchronising", (|s| matches!(s, Standing::Joining(_))) as fn(&Standing<'_>) -> bool),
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

/// The owner's last report, however old.
pub(crate) fn last_report<'a>(status: &'a ClusterStatus, volume: &VolumeInfo) -> Option<&'a SessionStatus> {
    match owner(status, volume) {
        Owner::Heard(session) | Owner::Silent(Some(session)) => Some(session),
        _ => None,
    }
}

/// A replica's state, combined from raft and the owner's report. The owner learns first that a replica is failing, and
/// raft that it left the in-sync set, so the worse of the two applies.
pub(super) enum Standing<'a> {
    Failed(&'a str),
    Creating,
    /// Created, but no in-sync set is committed yet.
    Ready,
    /// In the committed set. `true` if the owner's report confirms it.
    InSync(bool),
    /// Not in the committed set, and the owner has reported no reason.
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
