//! Decides when the partner takes over, and whether a gateway is a usable path.
//!
//! These decisions affect only availability. A wrong take-over is safe, because the new owner fences the old one at the
//! replicas (R1) or waits for its lease (R3).

use proto::cluster::{ClusterStatus, SessionState, VolumeInfo};
use proto::id::Epoch;
use proto::limits::LEASE_MS;

use super::LinkState;

/// A node finds the owner gone after this much silence. An idle data connection is pinged at least every 2 s.
const NODE_SILENT_MS: u64 = 2_200;
/// A gateway without a link stays a path for this long, unless the nodes say where the owner is.
const HOLD_MS: u64 = 2 * LEASE_MS;
/// A partner without a link stops being a path once the nodes have heard the owner for this long.
const BYPASSED_MS: u64 = 4_000;

/// A node's answer about the owner: how long it has been silent, or `None` if it has no connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sighting(pub Option<u64>);

impl Sighting {
    /// Whether this node finds the owner gone.
    pub fn is_gone(self) -> bool {
        self.0.is_none_or(|silent_ms| silent_ms >= NODE_SILENT_MS)
    }
}

/// Whether the leader has had no lease renewal from `gateway` for a whole lease period.
pub fn is_unheard(status: &ClusterStatus, gateway: &str) -> bool {
    let heard = status.gateways.iter().find(|known| known.name == gateway).and_then(|known| known.heard_unix_ms);
    let since = heard.or(status.leader_since_unix_ms).filter(|_| !status.stale);
    since.is_some_and(|since| status.now_unix_ms.saturating_sub(since) > LEASE_MS)
}

/// One gateway's knowledge of a volume's owner. Times are in milliseconds.
#[derive(Debug, Default)]
pub struct Standby {
    /// The epoch of the last healthy link to the other gateway.
    followed: Option<Epoch>,
    /// When there last was a link. `None` before the first one.
    linked_at: Option<u64>,
    /// When the link last was healthy.
    healthy_at: u64,
    /// When most nodes last found the owner gone, and when they last did not.
    gone_at: Option<u64>,
    present_at: Option<u64>,
}

impl Standby {
    /// Call at every change of the link, and regularly.
    pub fn on_link(&mut self, now: u64, link: Option<LinkState>) {
        let Some(link) = link else { return };
        self.linked_at = Some(now);
        if link.healthy {
            let followed = Some(link.epoch).filter(|_| !link.local);
            *self = Self { followed, linked_at: Some(now), healthy_at: now, gone_at: None, present_at: None };
        }
    }

    /// Takes the answers of the nodes that replied while the link was not healthy. Returns the epoch to replace, if the
    /// partner should take over.
    ///
    /// The partner must have had a link to this very session. An owner that is still opening has no data connections
    /// either, and [`is_unheard`] covers an owner that died before it could be reached.
    pub fn on_sightings(&mut self, now: u64, volume: &VolumeInfo, sightings: &[Sighting]) -> Option<Epoch> {
        if sightings.is_empty() {
            return None;
        }
        if 2 * sightings.iter().filter(|sighting| sighting.is_gone()).count() <= sightings.len() {
            self.present_at = Some(now);
            return None;
        }
        self.gone_at = Some(now);
        // The view may lag behind the link. Raft refuses the take-over if the epoch is not the latest.
        let session = &volume.session;
        let is_owners = match &session.state {
            SessionState::Open { gateway } | SessionState::Closed { gateway, .. } => {
                volume.export.as_ref() == Some(gateway)
            }
            SessionState::Never => false,
        };
        self.followed.filter(|followed| *followed > session.epoch || *followed == session.epoch && is_owners)
    }

    /// How long the link has not been healthy.
    pub fn suspect_ms(&self, now: u64) -> u64 {
        now.saturating_sub(self.healthy_at)
    }

    /// Whether initiators may use this gateway. It holds their commands for as long as the owner is gone (R12). But if
    /// the owner may be serving, a gateway that cannot reach it must fail as a path, so that initiators leave it.
    pub fn is_path(&self, now: u64) -> bool {
        let Some(linked_at) = self.linked_at else { return false };
        let since = linked_at.max(self.gone_at.unwrap_or_default());
        now < since + HOLD_MS && self.present_at.is_none_or(|at| at < since + BYPASSED_MS)
    }
}
