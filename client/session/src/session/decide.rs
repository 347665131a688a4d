//! A gateway's decisions on the cluster's responses. There is no clock and no I/O, so the simulator
//! runs this code too.

use std::collections::BTreeMap;

use client_block::block::DeviceInfo;
use client_engine::mirror::{Desired, MirrorConfig, ReplicaDef, SetDecision};
use client_engine::origin::{self, Source};
pub use client_engine::owner::{Want, is_forgotten};
use client_engine::volume::VolumeCommand;
use proto_base::catalogue::Report;
use proto_base::id::{Epoch, MirrorId, ReplicaId, SetVersion, VolumeId};
use proto_base::limits::{BLOCK_SIZE, CLOCK_DRIFT_PERMILLE};
use proto_base::mutant::{self, Mutant};
use proto_cluster::cluster::{
    ClusterView, InSyncSet, MirrorInfo, OpenedSession, Refusal, VolumeInfo, VolumeSession,
    VolumeState,
};

/// The volumes that this gateway should have open. `pinned` says whether a verify or scrub needs a
/// volume.
pub fn wants(
    view: &ClusterView,
    gateway: &str,
    pinned: impl Fn(VolumeId) -> bool,
) -> BTreeMap<VolumeId, Want> {
    let mut wanted = BTreeMap::new();
    for volume in view
        .volumes
        .iter()
        .filter(|v| v.state == VolumeState::Ready && v.borrower().is_none())
    {
        if volume.export.as_deref() == Some(gateway) {
            // A volume that is not offered stays open, so that it is still resynchronised and
            // moved.
            wanted.insert(
                volume.id,
                if may_offer(volume) {
                    Want::Export
                } else {
                    Want::Open
                },
            );
        // A volume that is exported elsewhere belongs to that gateway.
        } else if volume.export.is_none() && pinned(volume.id) {
            wanted.insert(volume.id, Want::Open);
        } else if volume.caretaker() == Some(gateway) {
            wanted.insert(volume.id, Want::Maintain);
        }
    }
    wanted
}

/// Whether hosts may use the volume. A hidden volume stays only for its clones (S9).
fn may_offer(volume: &VolumeInfo) -> bool {
    !volume.is_incomplete() && !volume.lifecycle.hidden
}

/// Whether the cluster has closed the session without its owner, as a rollback does with a
/// maintenance session (S10). Its lease may still run, but it would show hosts the state before the
/// rollback.
pub fn is_ended(volume: &VolumeInfo, epoch: Epoch) -> bool {
    volume.session.epoch == epoch && volume.session.owner().is_none()
}

/// Limits what is wanted of the session `opened`. The wish may come from a view that is older than
/// the session.
pub fn limit_to_session(wanted: Want, opened: &OpenedSession, view: &ClusterView) -> Want {
    let current = match view.volume(opened.volume.id) {
        Some(current) if view.revision >= opened.revision => current,
        _ => &opened.volume,
    };
    // A session addresses a replica by its node, so only a new session finds a replica that another
    // node has adopted.
    let has_moved = opened
        .volume
        .mirrors
        .iter()
        .zip(&current.mirrors)
        .any(|(old, new)| {
            old.replicas.iter().any(|old| {
                new.replicas
                    .iter()
                    .any(|new| new.id == old.id && new.node != old.node)
            })
        });
    match wanted {
        _ if has_moved || is_ended(current, opened.epoch) => Want::Nothing,
        Want::Export if !may_offer(current) => Want::Open,
        wanted => wanted,
    }
}

/// When a lease expires on its holder's clock, if it was requested at `sent` and granted for
/// `lease_ms` (R3).
pub fn lease_until(sent: u64, lease_ms: u64) -> u64 {
    sent + lease_ms * (1_000 - CLOCK_DRIFT_PERMILLE) / 1_000
}

/// When the previous owner's lease has certainly expired, given the remaining time that the leader
/// reported no later than `now`. Returns 0 if no such lease is live (R3).
pub fn old_lease_until(now: u64, old_lease_ms: u64) -> u64 {
    match old_lease_ms {
        0 => 0,
        ms => now + ms * (1_000 + CLOCK_DRIFT_PERMILLE) / 1_000,
    }
}

/// Whether a refused renewal means that the session has ended. While a take-over is in progress the
/// epoch is still this session's, and its lease simply expires.
pub fn is_superseded(current: Option<&VolumeSession>, epoch: Epoch) -> bool {
    current.is_none_or(|c| c.epoch != epoch || c.owner().is_none())
}

/// Tracks a session's forced recoveries. Each is forwarded once, because it covers only what is
/// blocked at that time.
#[derive(Debug)]
pub struct Recovery {
    epoch: Epoch,
    /// The request time of the last recovery that was forwarded.
    forwarded: Option<u64>,
}

impl Recovery {
    /// A tracker for the session with this epoch.
    pub fn of(epoch: Epoch) -> Self {
        Self {
            epoch,
            forwarded: None,
        }
    }

    /// Whether the view requests a recovery that has not been forwarded yet, and marks it as
    /// forwarded. A request for an earlier session is ignored, because the operator has not
    /// accepted the loss of what this session waits for.
    pub fn is_new(&mut self, volume: Option<&VolumeInfo>) -> bool {
        let asked = volume
            .filter(|volume| volume.session.epoch == self.epoch)
            .and_then(|v| v.recover_unix_ms);
        let new = asked.is_some() && asked != self.forwarded;
        if new {
            self.forwarded = asked;
        }
        new
    }
}

/// The volume as a block device.
pub fn device_info(volume: &VolumeInfo) -> DeviceInfo {
    let id = volume.id.0;
    let name = volume.name.clone();
    DeviceInfo {
        id,
        name,
        bytes: volume.size,
        chunk: volume.chunk_size,
        write_cache: volume.write_cache,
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
    let data_addr = |node| {
        view.members
            .iter()
            .find(|m| m.id == node)
            .map(|m| m.data_addr.clone())
    };
    let mirrors = volume.mirrors.iter().map(|mirror| MirrorConfig {
        mirror: mirror.id,
        epoch: opened.epoch,
        blocks: mirror.size / BLOCK_SIZE,
        chunk_blocks: u64::from(volume.chunk_size) / BLOCK_SIZE,
        replicas: (mirror.replicas.iter())
            .map(|r| ReplicaDef {
                replica: r.id,
                node: r.node,
                // A view from before the node registered has no address yet; the link logs that and
                // retries.
                data_addr: data_addr(r.node).unwrap_or_default(),
            })
            .collect(),
        version: mirror.in_sync.version,
        members: mirror.in_sync.members.clone(),
        awaited: mirror.in_sync.awaited.clone(),
        min_in_sync: volume.min_in_sync as usize,
        write_cache: volume.write_cache,
        old_lease_until,
        lease_ms: volume.session.lease_ms(),
        hash_seed: hash_seed(),
    });
    mirrors.collect()
}

/// What `view` asks of each mirror of the session `epoch`. `None` if the view is from before or
/// after that session.
pub fn desired(view: &ClusterView, volume: VolumeId, epoch: Epoch) -> Option<Vec<Desired>> {
    let volume = view
        .volume(volume)
        .filter(|volume| volume.session.epoch == epoch)?;
    let is_filling = |mirror: &MirrorInfo| {
        mirror
            .added()
            .is_some_and(|added| !mirror.is_in_sync(added.id))
    };
    // Every owner derives the same shares from the metadata.
    let share = |limit: u64| view.rebuild_share(volume.id, limit);
    let mirrors = volume.mirrors.iter().map(|mirror| Desired {
        add: mirror
            .healing
            .incoming
            .as_ref()
            .filter(|incoming| incoming.ready)
            .and_then(|incoming| {
                let data_addr = view.member(incoming.node)?.data_addr.clone();
                Some(ReplicaDef {
                    replica: incoming.id,
                    node: incoming.node,
                    data_addr,
                })
            }),
        remove: mirror.healing.change.and_then(|change| change.remove),
        replacement: mirror.healing.change.and_then(|change| change.add),
        replicas: volume.replicas as usize,
        min_in_sync: volume.min_in_sync as usize,
        rebuild_limit: view
            .healing
            .settings
            .rebuild_limit
            .filter(|_| is_filling(mirror))
            .map(share),
        in_maintenance: view.healing.maintenance.iter().copied().collect(),
    });
    Some(mirrors.collect())
}

/// The catalogue version in `view`. The owner reads the catalogue from the leader whenever this
/// exceeds the session's.
pub fn catalogue_version(view: &ClusterView, volume: VolumeId) -> u64 {
    view.volume(volume)
        .map_or(0, |volume| volume.snapshots.catalogue)
}

/// The chain of the volume's origin in `view`. It is empty if the volume is no clone (S11).
pub fn origin_sources(view: &ClusterView, volume: VolumeId) -> Vec<Source> {
    let top = view
        .volume(volume)
        .and_then(|volume| volume.snapshots.origin);
    top.map(|top| origin::sources(view, top))
        .unwrap_or_default()
}

/// The command for the volume once the cluster has accepted its report (S4).
pub fn report_answer(report: &Report) -> Option<VolumeCommand> {
    match *report {
        Report::Ready { version } => Some(VolumeCommand::Switch { version }),
        Report::Switched { version } => Some(VolumeCommand::Resume { version }),
        _ => None,
    }
}

/// Whether a refusal is the cluster's answer to a report. Otherwise the report is repeated as a new
/// request.
pub fn ends_report(refusal: &Refusal) -> bool {
    !matches!(refusal, Refusal::Forgotten { .. })
}

/// Whether the owner must hear from the leader before it proposes a set of so many `members`. An
/// owner that has lost half of its `replicas` may itself be deaf, and its proposal would still get
/// out (R2).
#[doc(hidden)]
pub fn suspects_itself(members: usize, replicas: usize) -> bool {
    (members == 1 || 2 * members <= replicas) && !mutant::is(Mutant::DeafOwnerEvicts)
}

/// Interprets the response to a proposed in-sync set. `None` means that the same request must be
/// repeated (R2).
pub fn set_decision(answer: Result<&InSyncSet, &Refusal>) -> Option<SetDecision> {
    match answer {
        Ok(set) => Some(SetDecision::Committed(set.version)),
        Err(Refusal::SetChanged { current, .. }) => Some(refused(current)),
        Err(Refusal::Superseded { .. } | Refusal::NotFound { .. }) => Some(SetDecision::Superseded),
        Err(_) => None,
    }
}

/// Infers the result of a proposal from the committed set, when the cluster no longer remembers its
/// response.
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
    Some(
        if set.version == expected.next() && set.members == members {
            SetDecision::Committed(set.version)
        } else {
            refused(set)
        },
    )
}

/// The answer to a withdrawn proposal, from the `decision` about the proposal that replaced it and
/// keeps the `members`.
#[doc(hidden)]
pub fn withdrawn(decision: SetDecision, members: Vec<ReplicaId>) -> SetDecision {
    match decision {
        SetDecision::Committed(version) => SetDecision::Refused {
            version,
            members,
            awaited: Vec::new(),
        },
        decision => decision,
    }
}

fn refused(set: &InSyncSet) -> SetDecision {
    SetDecision::Refused {
        version: set.version,
        members: set.members.clone(),
        awaited: set.awaited.clone(),
    }
}

#[cfg(test)]
mod tests;
