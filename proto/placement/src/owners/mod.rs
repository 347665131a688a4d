//! Which gateway should own a volume: the one on its host, or else the least busy one. See
//! `docs/design/locality.md`.
//!
//! - here: whether an owner is local, and whether the roles may be swapped;
//! - `near`: the gateways for a host that is about to log in, and after a cancelled migration;
//! - `balance`: the swaps that even out the owners.

mod balance;
mod near;
#[cfg(test)]
mod tests;

use proto_base::mutant::{self, Mutant};
use proto_cluster::cluster::*;

pub use self::balance::{OwnerSwap, owner_swaps};
pub use self::near::{NearMove, NearRequest, near_move, partner_to_restore, possible_gateways};
use crate::stops::{is_gateway_up, ready_partner};
use crate::verdict::{Verdict, Verdicts, hand_over_risk};

/// Whether an initiator on the gateway's own host is logged in there. `None` if no initiator is, or
/// if the gateway has not reported.
fn has_local_login(status: &ClusterStatus, volume: &VolumeInfo, gateway: &str) -> Option<bool> {
    status.network.logins.get(gateway)?.get(&volume.id).copied()
}

fn share_host(view: &ClusterView, a: &str, b: &str) -> bool {
    let host = |name| view.gateway(name).and_then(GatewayInfo::host);
    host(a) == host(b)
}

/// Whether a host that uses the volume runs its owner. `None` if no host is logged in, or if the
/// answer is unknown.
pub fn is_owner_local(status: &ClusterStatus, volume: &VolumeInfo) -> Option<bool> {
    let owner = volume.export.as_deref()?;
    if !status.network.logins.contains_key(owner) {
        return None;
    }
    let at_owners_host = |gateway: &str| {
        let is_local = has_local_login(status, volume, gateway)?;
        Some(is_local && share_host(&status.view, owner, gateway))
    };
    volume.gateways().filter_map(at_owners_host).max()
}

/// Whether the gateway's links are clean, and its host is not about to stop.
fn is_fit(verdicts: &Verdicts, gateway: &str) -> bool {
    verdicts.gateway(gateway) == Verdict::Sound && !verdicts.is_leaving(gateway)
}

/// The partner, if it could become the owner now without an operator's order.
fn partner_to_promote<'a>(
    status: &ClusterStatus,
    verdicts: &Verdicts,
    volume: &'a VolumeInfo,
) -> Option<&'a str> {
    let owner = volume.export.as_deref()?;
    // A live restore needs its repository, and a share's clients pause for a grace period.
    let is_tied = volume.snapshots.restore.is_some() || volume.share().is_some();
    let has_several_hosts =
        volume.access.entries.len() > 1 && !mutant::is(Mutant::SwapDuringMigration);
    if is_tied || volume.has_fixed_owner() || has_several_hosts {
        return None;
    }
    let partner = ready_partner(status, volume).ok()?;
    let is_served = volume.session.owner() == Some(owner)
        && volume.borrower().is_none()
        && is_gateway_up(status, owner)
        && status.session(volume).is_some();
    let is_safe = is_fit(verdicts, partner)
        && hand_over_risk(&status.view, &status.network, volume, partner).is_none();
    (is_served && is_safe).then_some(partner)
}

/// The partner that should become the owner, because the volume's only host is logged in there and
/// runs that gateway.
pub fn local_partner<'a>(
    status: &ClusterStatus,
    verdicts: &Verdicts,
    volume: &'a VolumeInfo,
) -> Option<&'a str> {
    let is_wanted = volume.access.entries.first()?.initiator != ANY_INITIATOR
        && has_local_login(status, volume, volume.partner()?) == Some(true)
        && is_owner_local(status, volume) == Some(false);
    if !is_wanted {
        return None;
    }
    partner_to_promote(status, verdicts, volume)
}

/// Whether the owner serves the volume, and has no work that a swap would interrupt or wait for.
pub fn is_settled(status: &ClusterStatus, volume: &VolumeInfo) -> bool {
    let is_calm = |mirror: &MirrorReport| {
        let mut replicas = mirror.replicas.iter();
        mirror.waiting.is_none()
            && !mirror.io.is_slow()
            && replicas.all(|it| it.condition != ReplicaCondition::Joining)
    };
    volume.session.owner() == volume.export.as_deref()
        && volume.snapshots.pending.is_none()
        && status.session(volume).is_some_and(|session| {
            let report = &session.report;
            report.blocked.is_none() && report.mirrors.iter().all(is_calm)
        })
}
