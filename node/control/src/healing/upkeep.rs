//! Has gateways open the unexported volumes that need work, starts scheduled scrubs, and dates
//! each node's maintenance.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use node_metadata::state::healing::HealingCommand;
use proto_base::id::{Epoch, VolumeId};
use proto_base::limits::LEASE_MS;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use proto_cluster::wall_clock;
use proto_placement::observed::{ObservedCluster, Presence, volumes};

/// Most maintenance sessions for repairs, moves and scrubs, and as many again for storing
/// catalogues. Further volumes wait, but never for one provisioner: see [`has_free_slot`].
const MAX_SESSIONS: usize = 16;
/// Most maintenance sessions for flattening. Further clones wait.
const MAX_FLATTENING: usize = 4;
/// A volume that has had no live session for this long gets a new caretaker.
const UNSERVED_MS: u64 = 2 * LEASE_MS;
/// If more volumes are in pools with a problem than can have a session, they take turns of this
/// length.
const TURN_MS: u64 = 30_000;

/// Assigns the maintenance sessions.
#[derive(Debug, Default)]
pub(super) struct Caretakers {
    /// Since when each volume that needs a session has had none, or had none since its last
    /// assignment. The time starts again in each epoch, because a new session has yet to renew.
    unserved_since: BTreeMap<VolumeId, (Epoch, u64)>,
}

impl Caretakers {
    /// `changing`: the volumes with a change in progress or waiting, most urgent first.
    pub fn step(
        &mut self,
        now_ms: u64,
        cluster: &ObservedCluster,
        changing: Vec<&VolumeInfo>,
        out: &mut Vec<HealingCommand>,
    ) {
        let all = || volumes(cluster.view);
        let any_replica =
            |volume: &VolumeInfo, test: &dyn Fn(&MirrorInfo, &ReplicaInfo) -> bool| {
                volume.mirrors.iter().any(|m| {
                    m.replicas
                        .iter()
                        .any(|r| cluster.up.contains(&r.node) && test(m, r))
                })
            };
        let behind =
            all().filter(|v| any_replica(v, &|m, r| cluster.presence(v, m, r) != Presence::InSync));
        let scrubbed = all().filter(|volume| volume.healing.scrub.is_some());
        // Only a session finds out whether a pool's problem affects the volume.
        let is_doubtful = |volume: &VolumeInfo| {
            any_replica(volume, &|_, replica| !is_sound(cluster.view, replica))
        };
        let mut doubtful: Vec<_> = all()
            .filter(|volume| volume.export.is_none() && is_doubtful(volume))
            .collect();
        if doubtful.len() > MAX_SESSIONS {
            let first = (now_ms / TURN_MS) as usize * MAX_SESSIONS % doubtful.len();
            doubtful.rotate_left(first);
        }
        // Only its owner closes a session, so one whose gateway has died needs a successor.
        let abandoned = all().filter(|volume| {
            is_held_by_gateway(cluster.view, volume) && !cluster.sessions.contains_key(&volume.id)
        });
        let in_need = changing
            .into_iter()
            .chain(scrubbed)
            .chain(behind)
            .chain(doubtful)
            .chain(abandoned);
        let mut wanted = admit(
            cluster.view,
            in_need.filter(|volume| volume.export.is_none()).collect(),
            MAX_SESSIONS,
        );
        wanted.extend(catalogue_work(cluster.view));
        self.unserved_since
            .retain(|volume, _| wanted.contains(volume) && !cluster.sessions.contains_key(volume));
        for volume in all() {
            if !wanted.contains(&volume.id) {
                let assigned = volume.healing.caretaker.as_ref();
                out.extend(assigned.map(|_| HealingCommand::SetCaretaker {
                    volume: volume.id,
                    caretaker: None,
                }));
            } else if !cluster.sessions.contains_key(&volume.id) {
                let fresh = (volume.session.epoch, now_ms);
                let (epoch, since) = self.unserved_since.entry(volume.id).or_insert(fresh);
                if *epoch != volume.session.epoch {
                    (*epoch, *since) = fresh;
                }
                let is_free = volume.caretaker().is_none() && volume.session.owner().is_none();
                if let Some(gateway) = next_gateway(cluster, volume)
                    && (is_free || now_ms >= *since + UNSERVED_MS)
                {
                    *since = now_ms;
                    let caretaker = Some(Caretaker {
                        gateway,
                        epoch: volume.session.epoch,
                    });
                    if caretaker != volume.healing.caretaker {
                        out.push(HealingCommand::SetCaretaker {
                            volume: volume.id,
                            caretaker,
                        });
                    }
                }
            }
        }
    }
}

/// Whether the open session is known to be a gateway's. A library client that was only paused keeps
/// its session, and below level 4 it uses a gateway's name.
fn is_held_by_gateway(view: &ClusterView, volume: &VolumeInfo) -> bool {
    volume.is_in_maintenance()
        || (view.feature_level >= FeatureLevel::LIBRARY_SESSIONS
            && volume.session.owner().is_some()
            && volume.session.library_client().is_none()
            && volume.borrower().is_none())
}

/// The first of the volumes that `limit` sessions have room for.
fn admit(view: &ClusterView, volumes: Vec<&VolumeInfo>, limit: usize) -> Vec<VolumeId> {
    let mut admitted = Vec::new();
    let mut holders = Vec::new();
    // A further session frees no slot, so an owner is refused only once.
    let mut refused = Vec::new();
    for volume in volumes {
        let owner = view.owner_token(volume.id);
        if admitted.contains(&volume.id) || refused.contains(&owner) {
            continue;
        }
        if has_free_slot(&holders, owner, limit) {
            admitted.push(volume.id);
            holders.push(owner);
        } else {
            refused.push(owner);
        }
    }
    admitted
}

/// The unexported volumes whose catalogues need an owner. A pending change never waits, because it
/// would time out.
fn catalogue_work(view: &ClusterView) -> impl Iterator<Item = VolumeId> {
    let idle = volumes(view)
        .filter(|it| it.snapshots.needs_owner() && it.export.is_none() && it.borrower().is_none());
    let (pending, mut rest): (Vec<_>, Vec<_>) =
        idle.partition(|volume| volume.snapshots.pending.is_some());
    // A volume that has a caretaker keeps it, because a flattening starts again in each session.
    rest.sort_by_key(|volume| volume.caretaker().is_none());
    let (flattening, unstored): (Vec<_>, Vec<_>) = rest
        .into_iter()
        .partition(|it| it.snapshots.is_flattening());
    let pending = pending.into_iter().map(|volume| volume.id);
    pending
        .chain(admit(view, unstored, MAX_SESSIONS))
        .chain(admit(view, flattening, MAX_FLATTENING))
}

fn is_sound(view: &ClusterView, replica: &ReplicaInfo) -> bool {
    let pool = view
        .pools
        .iter()
        .find(|pool| pool.node == replica.node && pool.name == replica.pool);
    pool.is_some_and(|pool| {
        pool.detail
            .as_ref()
            .is_none_or(|detail| detail.problems.is_empty())
    })
}

/// The gateway after the volume's caretaker. The first choice depends on the volume, which spreads
/// the sessions.
fn next_gateway(cluster: &ObservedCluster, volume: &VolumeInfo) -> Option<String> {
    let able = cluster.caretakers(volume);
    let current = able
        .iter()
        .position(|name| Some(name.as_str()) == volume.caretaker());
    let at = current.map_or(usize::from(volume.id.to_bytes()[15]), |at| at + 1);
    Some(able[at.checked_rem(able.len())?].clone())
}

/// Starts the scrub that is most overdue. One healthy volume is scrubbed at a time.
pub(super) fn schedule_scrubs(cluster: &ObservedCluster, out: &mut Vec<HealingCommand>) {
    let set = |volume: &VolumeInfo, started_unix_ms| HealingCommand::SetScrub {
        volume: volume.id,
        started_unix_ms,
    };
    let running = || volumes(cluster.view).filter(|volume| volume.healing.scrub.is_some());
    let Some(every_ms) = cluster.view.healing.settings.scrub_every_ms else {
        return out.extend(running().map(|volume| set(volume, None)));
    };
    let can_run = |volume: &&VolumeInfo| {
        volume
            .mirrors
            .iter()
            .all(|mirror| cluster.is_settled(volume, mirror))
            && cluster.gateway_obstacle(volume).is_none()
    };
    if running().any(|volume| can_run(&volume)) {
        return;
    }
    let last = |v: &VolumeInfo| {
        v.healing
            .last_scrub
            .and_then(|it| it.finished_unix_ms)
            .unwrap_or(v.created_unix_ms)
    };
    let used = volumes(cluster.view).filter(|volume| volume.session.state != SessionState::Never);
    let due = used.filter_map(|volume| {
        Some((
            wall_clock::overdue_ms(cluster.unix_ms, last(volume), every_ms)?,
            volume,
        ))
    });
    let next = due
        .filter(|(_, volume)| can_run(volume))
        .min_by_key(|(overdue_ms, _)| Reverse(*overdue_ms));
    out.extend(next.map(|(_, volume)| set(volume, Some(cluster.unix_ms))));
}

/// Dates each maintenance that has no date, or a date from a clock that was far ahead.
pub fn date_maintenance(cluster: &ObservedCluster, out: &mut Vec<HealingCommand>) {
    let healing = &cluster.view.healing;
    if cluster.view.feature_level < FeatureLevel::MAINTENANCE_DATES {
        return;
    }
    for node in &healing.maintenance {
        let since = healing.maintenance_since_unix_ms.get(node);
        if since.is_none_or(|since| wall_clock::age_ms(cluster.unix_ms, *since).is_none()) {
            out.push(HealingCommand::DateMaintenance {
                node: *node,
                unix_ms: cluster.unix_ms,
            });
        }
    }
}
