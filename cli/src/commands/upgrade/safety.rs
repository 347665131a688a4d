//! Decides, without I/O, when a daemon may be restarted, what that costs, and when it has
//! recovered.
//!
//! It reads only parts of the status that every release reports.

use client_admin::admin::{ready_share_partner, share_state};
use proto_base::id::{NodeId, VolumeId};
use proto_cluster::cluster::{ClusterStatus, ReasonCode, VolumeInfo};
use proto_placement::observed::ObservedCluster;

use super::package::{Release, release};
use crate::dev::layout::Kind;
use crate::drill::facts::Daemon;
use crate::gateway;
use crate::status::{is_serving, name, stop_risks};

fn member_id(status: &ClusterStatus, daemon: &Daemon) -> Option<NodeId> {
    if daemon.kind == Kind::Gateway {
        return None;
    }
    status
        .view
        .members
        .iter()
        .find(|member| member.name == daemon.name)
        .map(|member| member.id)
}

pub(super) fn is_up(status: &ClusterStatus, daemon: &Daemon) -> bool {
    match member_id(status, daemon) {
        Some(id) => status
            .members
            .iter()
            .any(|member| member.id == id && member.up),
        None => daemon.kind == Kind::Gateway && gateway::is_up(status, &daemon.name),
    }
}

/// Whether the daemon last reported this release.
pub(super) fn runs(status: &ClusterStatus, daemon: &Daemon, wanted: Release) -> bool {
    let software = match member_id(status, daemon) {
        Some(id) => status
            .members
            .iter()
            .find(|member| member.id == id)
            .and_then(|member| member.software.as_ref()),
        None => status
            .gateways
            .iter()
            .find(|it| it.name == daemon.name)
            .and_then(|it| it.software.as_ref()),
    };
    software.is_some_and(|software| release(&software.version) == Some(wanted))
}

pub(super) fn is_locked(status: &ClusterStatus, volume: &VolumeInfo) -> bool {
    volume.export.is_some()
        && status
            .session(volume)
            .is_some_and(|session| session.report.locked.is_some())
}

/// The volumes that initiators can use through this gateway.
pub(super) fn served<'a>(status: &'a ClusterStatus, gateway: &str) -> Vec<&'a VolumeInfo> {
    let is_usable = |volume: &&VolumeInfo| {
        volume.is_needed() && !volume.is_withheld() && !is_locked(status, volume)
    };
    status
        .view
        .volumes
        .iter()
        .filter(is_usable)
        .filter(|volume| volume.gateways().any(|it| it == gateway))
        .collect()
}

/// The running gateway that serves the volume while `stopping` restarts.
fn substitute<'a>(
    status: &ClusterStatus,
    volume: &'a VolumeInfo,
    stopping: &str,
) -> Option<&'a str> {
    // The repository of a live restore does not move with the export.
    if volume.snapshots.restore.is_some() && volume.export.as_deref() == Some(stopping) {
        return None;
    }
    volume
        .gateways()
        .find(|other| *other != stopping && gateway::is_up(status, other))
}

/// The volumes that this gateway hands over before it restarts, each with its next owner.
pub(super) fn swaps<'a>(
    status: &'a ClusterStatus,
    gateway: &str,
) -> Vec<(&'a VolumeInfo, &'a str)> {
    let owned = served(status, gateway)
        .into_iter()
        .filter(|volume| volume.export.as_deref() == Some(gateway));
    owned
        .filter_map(|volume| Some((volume, substitute(status, volume, gateway)?)))
        .collect()
}

/// The risks of stopping the member even with every member up and every replica in sync. No wait
/// removes them.
fn inherent_risks(status: &ClusterStatus, member: NodeId) -> Vec<String> {
    let mut best = status.clone();
    best.sessions.clear();
    best.network.broken.clear();
    for member in &mut best.members {
        member.up = true;
    }
    for mirror in best
        .view
        .volumes
        .iter_mut()
        .flat_map(|volume| &mut volume.mirrors)
    {
        mirror.in_sync.members = mirror.replicas.iter().map(|replica| replica.id).collect();
        for replica in &mut mirror.replicas {
            replica.ready = true;
        }
    }
    stop_risks(&ObservedCluster::of(&best), member)
}

/// What initiators will notice of the daemon's restart.
pub(super) fn warnings(status: &ClusterStatus, daemon: &Daemon) -> Vec<String> {
    let name = &daemon.name;
    if let Some(id) = member_id(status, daemon) {
        return inherent_risks(status, id)
            .iter()
            .map(|risk| format!("I/O pauses while {name} restarts: {risk}"))
            .collect();
    }
    let mut warnings = Vec::new();
    for volume in served(status, name) {
        if substitute(status, volume, name).is_none() {
            warnings.push(format!(
                "I/O to volume {} pauses while {name} restarts: no other gateway can serve it",
                volume.name
            ));
        } else if volume.share().is_some() && volume.export.as_ref() == Some(name) {
            warnings.push(format!(
                "the clients of share {} pause while it moves from {name} and back",
                volume.name
            ));
        }
        if volume.options.encryption.is_encrypted() {
            warnings.push(format!(
                "{name} loses the key of volume {0}: unless gateway.toml unlocks it, the upgrade then waits for \
                 `cluster unlock-volume {0}` on {1}",
                volume.name, daemon.host
            ));
        }
    }
    warnings
}

/// Why the cluster is not at rest. The daemons in `expected` must be up.
pub(super) fn unrest(status: &ClusterStatus, expected: &[&Daemon]) -> Option<String> {
    if let Some(down) = expected.iter().find(|daemon| !is_up(status, daemon)) {
        return Some(format!("{} is down", down.name));
    }
    let facts = ObservedCluster::of(status);
    for volume in status
        .view
        .volumes
        .iter()
        .filter(|volume| volume.is_needed())
    {
        let owner = volume
            .export
            .as_deref()
            .filter(|owner| gateway::is_up(status, owner) && !volume.is_withheld());
        if let Some(owner) = owner
            && !is_serving(status, volume)
            && !is_locked(status, volume)
        {
            return Some(format!("{owner} does not serve volume {}", volume.name));
        }
        if let Some(owner) = owner
            && volume.share().is_some()
            && share_state(status, volume).served().is_none()
            && !is_locked(status, volume)
        {
            return Some(format!("{owner} does not serve share {}", volume.name));
        }
        // Only a session resynchronises replicas.
        if !facts.sessions.contains_key(&volume.id) {
            continue;
        }
        for mirror in &volume.mirrors {
            let copies = facts.copies(volume, mirror);
            let mut others = mirror
                .replicas
                .iter()
                .filter(|replica| copies.iter().all(|copy| copy.id != replica.id));
            // The new replica of a move is an extra one, so a move does not delay the upgrade.
            if copies.len() < volume.replicas as usize
                && let Some(behind) = others
                    .find(|replica| facts.up.contains(&replica.node) && replica.failure.is_none())
            {
                return Some(format!(
                    "volume {} is not in sync on {}",
                    volume.name,
                    name(&status.view, behind.node)
                ));
            }
        }
    }
    None
}

/// Why a volume of this gateway cannot fail over, although both its gateways run.
pub(super) fn missing_path(status: &ClusterStatus, gateway: &str) -> Option<String> {
    served(status, gateway).into_iter().find_map(|volume| {
        let partner = volume.partner()?;
        if !volume.gateways().all(|it| gateway::is_up(status, it)) {
            return None;
        }
        if volume.share().is_some()
            && let Err(reason) = ready_share_partner(status, volume)
            && reason.code != ReasonCode::PartnerUnlinked
        {
            return Some(format!("share {} cannot fail over: {reason}", volume.name));
        }
        let report = &status.session(volume)?.report;
        if !report
            .warning_reasons()
            .any(|reason| reason.code == ReasonCode::PartnerUnlinked)
        {
            return None;
        }
        let mut why = format!("{partner} is not yet a path to volume {}", volume.name);
        if volume.options.encryption.is_encrypted() {
            why += &format!("; run `cluster unlock-volume {}` on its host", volume.name);
        }
        Some(why)
    })
}

/// Why the daemon must not be stopped now, in a cluster that is at rest.
pub(super) fn stop_obstacle(status: &ClusterStatus, daemon: &Daemon) -> Option<String> {
    let Some(id) = member_id(status, daemon) else {
        return missing_path(status, &daemon.name);
    };
    let inherent = inherent_risks(status, id);
    stop_risks(&ObservedCluster::of(status), id)
        .into_iter()
        .find(|risk| !inherent.contains(risk))
}

/// Why a restarted daemon has not recovered. `unlocked` holds the volumes that it served before.
pub(super) fn recovery_obstacle(
    status: &ClusterStatus,
    daemon: &Daemon,
    wanted: Release,
    unlocked: &[VolumeId],
) -> Option<String> {
    if !runs(status, daemon, wanted) {
        return Some(format!("{} does not report the new version", daemon.name));
    }
    if daemon.kind != Kind::Gateway {
        return None;
    }
    match status
        .view
        .volumes
        .iter()
        .find(|volume| unlocked.contains(&volume.id) && is_locked(status, volume))
    {
        Some(locked) => Some(format!(
            "volume {0} is locked; run `cluster unlock-volume {0}` on {1}",
            locked.name, daemon.host
        )),
        None => missing_path(status, &daemon.name),
    }
}
