//! A gateway's decisions on the cluster's responses. There is no clock and no I/O, so the simulator runs this code too.

use std::collections::BTreeMap;

use proto::cluster::{ClusterView, InSyncSet, OpenedSession, Refusal, VolumeInfo, VolumeSession, VolumeState};
use proto::id::{Epoch, MirrorId, ReplicaId, SetVersion, VolumeId};
use proto::limits::{BLOCK_SIZE, CLOCK_DRIFT_PERMILLE};

use crate::mirror::{MirrorConfig, ReplicaDef, SetDecision};

/// The desired state of a volume on this gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Want {
    /// Open and offered to initiators.
    Export,
    /// Open only for a verify or scrub.
    Open,
    /// Closed.
    Nothing,
}

/// The volumes that this gateway should have open. `pinned` says whether a verify or scrub needs a volume.
pub fn wants(view: &ClusterView, gateway: &str, pinned: impl Fn(VolumeId) -> bool) -> BTreeMap<VolumeId, Want> {
    let mut wanted = BTreeMap::new();
    for volume in view.volumes.iter().filter(|v| v.state == VolumeState::Ready) {
        if volume.export.as_deref() == Some(gateway) {
            wanted.insert(volume.id, Want::Export);
        // A volume that is exported elsewhere belongs to that gateway.
        } else if volume.export.is_none() && pinned(volume.id) {
            wanted.insert(volume.id, Want::Open);
        }
    }
    wanted
}

/// When a lease expires on its holder's clock, if it was requested at `sent` and granted for `lease_ms` (R3).
pub fn lease_until(sent: u64, lease_ms: u64) -> u64 {
    sent + lease_ms * (1_000 - CLOCK_DRIFT_PERMILLE) / 1_000
}

/// When the previous owner's lease has certainly expired, given the remaining time that the leader reported no later
/// than `now`. Returns 0 if no such lease is live (R3).
pub fn old_lease_until(now: u64, old_lease_ms: u64) -> u64 {
    match old_lease_ms {
        0 => 0,
        ms => now + ms * (1_000 + CLOCK_DRIFT_PERMILLE) / 1_000,
    }
}

/// Whether a refused renewal means that the session has ended. While a take-over is in progress the epoch is still
/// this session's, and its lease simply expires.
pub fn is_superseded(current: Option<&VolumeSession>, epoch: Epoch) -> bool {
    current.is_none_or(|c| c.epoch != epoch || c.owner().is_none())
}

/// Whether raft has forgotten an epoch that a replica knows. A new epoch exceeds every epoch that raft has issued, so
/// this means that the voters were restored from an old image (R8).
pub fn is_forgotten(opened: Epoch, fenced: Epoch) -> bool {
    opened <= fenced
}

/// Tracks a session's forced recoveries. Each is forwarded once, because it covers only what is blocked at that time.
#[derive(Debug)]
pub struct Recovery {
    epoch: Epoch,
    /// The request time of the last recovery that was forwarded.
    forwarded: Option<u64>,
}

impl Recovery {
    /// A tracker for the session with this epoch.
    pub fn of(epoch: Epoch) -> Self {
        Self { epoch, forwarded: None }
    }

    /// Whether the view requests a recovery that has not been forwarded yet, and marks it as forwarded. A request for
    /// an earlier session is ignored, because the operator has not accepted the loss of what this session waits for.
    pub fn is_new(&mut self, volume: Option<&VolumeInfo>) -> bool {
        let asked = volume.filter(|volume| volume.session.epoch == self.epoch).and_then(|v| v.recover_unix_ms);
        let new = asked.is_some() && asked != self.forwarded;
        if new {
            self.forwarded = asked;
        }
        new
    }
}

/// The mirrors' configurations for a session that opened at `now`.
pub fn mirror_configs(
    view: &ClusterView,
    opened: &OpenedSession,
    now: u64,
    mut hash_seed: impl FnMut() -> [u8; 32],
) -> Vec<MirrorConfig> {
    let old_lease_until = old_lease_until(now, opened.old_lease_ms);
    let volume = &opened.volume;
    let data_addr = |node| view.members.iter().find(|m| m.id == node).map(|m| m.data_addr.clone());
    let mirrors = volume.mirrors.iter().map(|mirror| MirrorConfig {
        mirror: mirror.id,
        epoch: opened.epoch,
        blocks: mirror.size / BLOCK_SIZE,
        chunk_blocks: u64::from(volume.chunk_size) / BLOCK_SIZE,
        replicas: (mirror.replicas.iter())
            .map(|r| ReplicaDef {
                replica: r.id,
                node: r.node,
                // A view from before the node registered has no address yet; the link logs that and retries.
                data_addr: data_addr(r.node).unwrap_or_default(),
            })
            .collect(),
        version: mirror.in_sync.version,
        members: mirror.in_sync.members.clone(),
        awaited: mirror.in_sync.awaited.clone(),
        min_in_sync: volume.min_in_sync as usize,
        write_cache: volume.write_cache,
        old_lease_until,
        hash_seed: hash_seed(),
    });
    mirrors.collect()
}

/// Interprets the response to a proposed in-sync set. `None` means that the same request must be repeated (R2).
pub fn set_decision(answer: Result<&InSyncSet, &Refusal>) -> Option<SetDecision> {
    match answer {
        Ok(set) => Some(SetDecision::Committed(set.version)),
        Err(Refusal::SetChanged { current, .. }) => Some(refused(current)),
        Err(Refusal::Superseded { .. } | Refusal::NotFound { .. }) => Some(SetDecision::Superseded),
        Err(_) => None,
    }
}

/// Infers the result of a proposal from the committed set, when the cluster no longer remembers its response.
pub fn decided_before(
    view: &ClusterView,
    volume: VolumeId,
    mirror: MirrorId,
    epoch: Epoch,
    members: &[ReplicaId],
    expected: SetVersion,
) -> Option<SetDecision> {
    let Some(volume) = view.volume(volume).filter(|v| v.session.epoch == epoch) else {
        return Some(SetDecision::Superseded);
    };
    let set = &volume.mirror(mirror)?.in_sync;
    Some(if set.version == expected.next() && set.members == members {
        SetDecision::Committed(set.version)
    } else {
        refused(set)
    })
}

fn refused(set: &InSyncSet) -> SetDecision {
    SetDecision::Refused { version: set.version, members: set.members.clone(), awaited: set.awaited.clone() }
}

#[cfg(test)]
mod tests {
    use proto::cluster::SessionState;
    use proto::id::ClusterId;

    use super::*;

    fn id(n: u128) -> VolumeId {
        VolumeId(uuid::Uuid::from_u128(n))
    }

    fn volume(n: u128, export: Option<&str>) -> VolumeInfo {
        VolumeInfo {
            id: id(n),
            name: n.to_string(),
            size: 1 << 20,
            replicas: 1,
            chunk_size: 1 << 20,
            min_in_sync: 1,
            write_cache: true,
            state: VolumeState::Ready,
            mirrors: Vec::new(),
            export: export.map(str::to_owned),
            session: VolumeSession { epoch: Epoch(0), state: SessionState::Never, settled: true },
            recover_unix_ms: None,
            resync_limit: None,
            created_unix_ms: 0,
        }
    }

    #[test]
    fn forced_recovery_applies_only_to_its_own_session() {
        let seen = |epoch, asked| {
            let session = VolumeSession { epoch: Epoch(epoch), ..volume(1, None).session };
            VolumeInfo { session, recover_unix_ms: asked, ..volume(1, None) }
        };
        let mut recovery = Recovery::of(Epoch(2));
        assert!(!recovery.is_new(Some(&seen(1, Some(5)))), "the request was for the previous session");
        assert!(!recovery.is_new(Some(&seen(2, None))) && !recovery.is_new(None));
        assert!(recovery.is_new(Some(&seen(2, Some(6)))));
        assert!(!recovery.is_new(Some(&seen(2, Some(6)))), "it was already forwarded");
        assert!(recovery.is_new(Some(&seen(2, Some(7)))));
    }

    fn view(volumes: Vec<VolumeInfo>) -> ClusterView {
        ClusterView {
            id: ClusterId::default(),
            name: "c".into(),
            revision: 1,
            feature_level: Default::default(),
            stale: false,
            members: Vec::new(),
            pools: Vec::new(),
            gateways: Vec::new(),
            volumes,
        }
    }

    #[test]
    fn verify_does_not_open_a_volume_exported_by_another_gateway() {
        let view = view(vec![volume(1, Some("a")), volume(2, Some("b")), volume(3, None), volume(4, None)]);
        let wanted = wants(&view, "a", |volume| volume != id(4));
        assert_eq!(wanted, BTreeMap::from([(id(1), Want::Export), (id(3), Want::Open)]));
    }

    #[test]
    fn session_is_superseded_when_replaced_or_closed() {
        let session = |epoch, state| VolumeSession { epoch: Epoch(epoch), state, settled: true };
        let open = |gateway: &str| SessionState::Open { gateway: gateway.into() };
        let closed = SessionState::Closed { gateway: "a".into(), clean: false };
        assert!(!is_superseded(Some(&session(2, open("a"))), Epoch(2)), "a take-over may be in progress");
        for current in [None, Some(session(3, open("b"))), Some(session(2, closed))] {
            assert!(is_superseded(current.as_ref(), Epoch(2)), "{current:?}");
        }
    }

    #[test]
    fn lease_expires_early_for_its_holder_and_late_for_its_successor() {
        // Clock rates differ by at most 1 %.
        assert_eq!(lease_until(100, 6_000), 100 + 5_940);
        assert_eq!(old_lease_until(100, 6_000), 100 + 6_060);
    }

    #[test]
    fn new_epoch_must_exceed_every_epoch_known_to_a_replica() {
        assert!(is_forgotten(Epoch(3), Epoch(4)));
        assert!(is_forgotten(Epoch(4), Epoch(4)), "the epoch was issued before");
        assert!(!is_forgotten(Epoch(5), Epoch(4)));
    }

    #[test]
    fn forgotten_proposal_result_is_inferred_from_the_metadata() {
        let replica = |n: u128| ReplicaId(uuid::Uuid::from_u128(n));
        let mirror = MirrorId(uuid::Uuid::from_u128(7));
        // Session 4 has proposed 1 and 2 in place of version 5.
        let decided = |epoch: u64, version: u64, members: &[u128]| {
            let members: Vec<ReplicaId> = members.iter().map(|n| replica(*n)).collect();
            let in_sync = InSyncSet { version: SetVersion(version), members, awaited: Vec::new() };
            let found = proto::cluster::MirrorInfo { id: mirror, size: 1 << 20, replicas: Vec::new(), in_sync };
            let known = VolumeInfo {
                session: VolumeSession { epoch: Epoch(epoch), ..volume(1, None).session },
                mirrors: vec![found],
                ..volume(1, None)
            };
            decided_before(&view(vec![known]), id(1), mirror, Epoch(4), &[replica(1), replica(2)], SetVersion(5))
        };
        assert_eq!(decided(4, 6, &[1, 2]), Some(SetDecision::Committed(SetVersion(6))));
        for (version, members) in [(5, &[1, 2, 3][..]), (6, &[1, 3][..]), (7, &[1, 2][..])] {
            let found = decided(4, version, members);
            assert!(matches!(found, Some(SetDecision::Refused { .. })), "{version} {members:?}: {found:?}");
        }
        assert_eq!(decided(5, 6, &[1, 2]), Some(SetDecision::Superseded));
    }
}
