//! What `status` says about snapshots, clones and schedules, and about the space that they need.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use client_admin::admin::state::pool_problems;
use proto_base::catalogue::Work;
use proto_base::id::{NodeId, ReplicaId};
use proto_cluster::cluster::*;
use proto_cluster::stats::ReplicaSample;
use serde_json::json;

use super::finding::{Impact, list};
use super::health::{Health, Owner, awaits_gateways, is_caretaker_opening, owner};
use super::report::Report;
use super::{advice, member_state, name, place, pools};
use crate::{gateway, render, size};

/// The share of a pool's physical space that should stay free for its snapshots.
const RESERVE_PERCENT: u64 = 15;
/// The cluster is degraded when less than 1/`CRITICAL` of the reserve is free.
const CRITICAL: u64 = 3;
/// A scheduled snapshot counts as missed once it is this late.
const LATE_MS: u64 = 2 * PENDING_TIMEOUT_MS;
/// The line under the header names at most this many volumes, those with the most space.
const MAX_NAMES: usize = 3;

/// The snapshot areas of the nodes that have answered. Raft does not record them.
#[derive(Debug, Default)]
pub struct Areas {
    known: BTreeMap<ReplicaId, Area>,
    /// The nodes that were asked in vain.
    pub(crate) unanswered: Vec<NodeId>,
}

#[derive(Debug)]
struct Area {
    /// The replica without its area; 0 if unknown.
    data_bytes: u64,
    used_bytes: u64,
    is_full: bool,
    sweep_lacks_space: bool,
}

impl<'a> FromIterator<&'a ReplicaSample> for Areas {
    fn from_iter<T: IntoIterator<Item = &'a ReplicaSample>>(samples: T) -> Self {
        let open = samples
            .into_iter()
            .filter(|sample| sample.problem.is_empty());
        let area = |it: &ReplicaSample| Area {
            used_bytes: it.snapshot_bytes,
            data_bytes: it.data_bytes,
            is_full: it.area_full,
            sweep_lacks_space: it.sweep_lacks_space,
        };
        Self {
            known: open.map(|it| (it.replica, area(it))).collect(),
            unanswered: Vec::new(),
        }
    }
}

impl Areas {
    pub(super) fn knows(&self, replica: ReplicaId) -> bool {
        self.known.contains_key(&replica)
    }

    /// The space that one copy of a volume takes, without its snapshots. `None` if no replica of
    /// some mirror is known.
    pub fn data_bytes(&self, volume: &VolumeInfo) -> Option<u64> {
        volume.mirrors.iter().try_fold(0, |sum: u64, mirror| {
            let largest = mirror
                .replicas
                .iter()
                .filter_map(|it| Some(self.known.get(&it.id)?.data_bytes))
                .max();
            Some(sum.saturating_add(largest.filter(|bytes| *bytes > 0)?))
        })
    }

    /// The space that one copy of a volume's snapshots takes. `None` if no replica of some mirror
    /// is known.
    pub fn used_bytes(&self, volume: &VolumeInfo) -> Option<u64> {
        let of = |mirror: &MirrorInfo| {
            mirror
                .replicas
                .iter()
                .filter_map(|it| Some(self.known.get(&it.id)?.used_bytes))
                .max()
        };
        volume
            .mirrors
            .iter()
            .try_fold(0, |sum: u64, mirror| Some(sum.saturating_add(of(mirror)?)))
    }
}

/// The free space below which a pool is low on space for snapshots. It is 0 if the pool has none.
pub(crate) fn reserve_bytes(
    view: &ClusterView,
    node: NodeId,
    pool: &str,
    physical_bytes: u64,
) -> u64 {
    let held = with_snapshots(view, node, pool)
        .map(|(_, bytes)| bytes)
        .fold(0, u64::saturating_add);
    held.min(physical_bytes / 100 * RESERVE_PERCENT)
}

/// The volumes that have snapshot areas in a pool, each with the size of its replicas there.
fn with_snapshots<'a>(
    view: &'a ClusterView,
    node: NodeId,
    pool: &'a str,
) -> impl Iterator<Item = (&'a VolumeInfo, u64)> {
    let is_here = move |mirror: &&MirrorInfo| {
        mirror
            .replicas
            .iter()
            .any(|it| it.node == node && it.pool == pool)
    };
    // The areas of a deleted volume do not grow.
    let volumes = view
        .volumes
        .iter()
        .filter(|volume| volume.snapshots.layers > 0 && !volume.is_deleted());
    let sized = volumes.map(move |volume| {
        (
            volume,
            volume
                .mirrors
                .iter()
                .filter(is_here)
                .map(|it| it.size)
                .sum(),
        )
    });
    sized.filter(|(_, bytes)| *bytes > 0)
}

/// Why the volume's latest scheduled snapshot was not taken, if it was not.
pub fn missed(status: &ClusterStatus, volume: &VolumeInfo) -> Option<String> {
    let schedule = volume
        .snapshots
        .schedule
        .as_ref()
        .filter(|schedule| !schedule.is_taken)?;
    let miss = schedule
        .last_miss
        .as_ref()
        .filter(|miss| schedule.last_unix_ms.is_none_or(|last| last < miss.unix_ms));
    let is_late = status.now_unix_ms.saturating_sub(schedule.slot_unix_ms) >= LATE_MS;
    let cause = schedule.failure.as_ref().or(miss.map(|miss| &miss.cause));
    (is_late || miss.is_some()).then(|| {
        cause
            .map_or("no attempt has completed", String::as_str)
            .to_owned()
    })
}

/// The name of the volume that a clone reads from. A live restore reads from a backup instead.
pub fn origin_name(view: &ClusterView, volume: &VolumeInfo) -> Option<String> {
    if volume.snapshots.restore.is_some() {
        return None;
    }
    let id = volume.snapshots.origin?.volume;
    Some(
        view.volume(id)
            .map_or_else(|| id.to_string(), |origin| origin.name.clone()),
    )
}

/// What follows the state in a volume's line. It is empty, or begins with a separator.
pub(super) fn words(view: &ClusterView, volume: &VolumeInfo) -> String {
    let snapshots = &volume.snapshots;
    let flattening = if snapshots.is_flattening() {
        " (flattening)"
    } else {
        ""
    };
    let parts = [
        origin_name(view, volume).map(|origin| format!("clone of {origin}{flattening}")),
        (snapshots.count > 0).then(|| count(snapshots.count, "snapshot")),
        snapshots
            .pending
            .map(|pending| format!("{} pending", work_words(pending.work))),
    ];
    parts
        .into_iter()
        .flatten()
        .map(|part| format!("; {part}"))
        .collect()
}

pub(super) fn count(count: u32, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn work_words(work: Work) -> &'static str {
    match work {
        Work::Snapshot { .. } => "a snapshot",
        Work::Rollback { .. } => "a rollback",
        Work::Flatten { .. } => "the end of a flattening",
    }
}

/// Warns about the pools that hold snapshots and have little free space.
pub(super) fn add_pools(status: &ClusterStatus, report: &mut Report) {
    let view = &status.view;
    let is_about_space =
        |it: &Reason| matches!(it.code, ReasonCode::PoolFull | ReasonCode::PoolNearlyFull);
    for pool in view
        .pools
        .iter()
        .filter(|pool| member_state(status, pool.node).0 != "down")
    {
        let physical = pool
            .detail
            .as_ref()
            .map(|detail| detail.physical_bytes)
            .filter(|bytes| *bytes > 0);
        let reserve = reserve_bytes(
            view,
            pool.node,
            &pool.name,
            physical.unwrap_or(pool.capacity),
        );
        // An unusable pool reports no free space.
        if pool.free >= reserve || !pool_problems(view, pool).iter().all(is_about_space) {
            continue;
        }
        let volumes: Vec<&str> = with_snapshots(view, pool.node, &pool.name)
            .map(|(it, _)| it.name.as_str())
            .collect();
        let what = format!(
            "pool {} of {} is running out of space for the snapshots of {}: {} is free, and {} should be",
            pool.name,
            name(view, pool.node),
            list(&volumes),
            size::show(pool.free),
            size::show(reserve)
        );
        let health = if pool.free < reserve / CRITICAL {
            Health::Degraded
        } else {
            Health::Healthy
        };
        let add = if pools::is_lvm(pool) {
            "add a disk or extend the pool"
        } else {
            "free space there"
        };
        let next = format!(
            "delete snapshots that `cluster list-snapshots` shows, {add}, or move replicas"
        );
        report
            .problem(health, ReasonCode::SnapshotSpaceLow, what, next)
            .about_pool(pool)
            .counted_as("pools");
    }
}

pub(super) fn add_volume(status: &ClusterStatus, volume: &VolumeInfo, report: &mut Report) {
    let name = &volume.name;
    let snapshots = &volume.snapshots;
    if let Some(cause) = missed(status, volume)
        && !status.stale
    {
        let next = "remove that cause, and the leader retries; `cluster list-snapshots` shows the last snapshot";
        let finding = report.problem(Health::Degraded, ReasonCode::ScheduleMissed, cause, next);
        finding.affecting(name, Impact::state("has missed a scheduled snapshot"));
    }
    if snapshots.damaged > 0 {
        let cause = "a forced recovery kept only replicas that lack some of their blocks";
        let next = "delete those that `cluster list-snapshots` marks as damaged";
        let finding = report.problem(Health::Degraded, ReasonCode::SnapshotDamaged, cause, next);
        finding.affecting(
            name,
            Impact::state(format!(
                "has {}",
                count(snapshots.damaged, "damaged snapshot")
            )),
        );
    }
    if let Some(origin) = origin_name(&status.view, volume)
        && snapshots.origin_damaged
    {
        let cause =
            format!("its origin in volume {origin} was damaged or lost in a forced recovery");
        let next = "copy the files that are readable, restore the rest from a backup, and run `cluster delete-volume`";
        let finding = report.problem(Health::Degraded, ReasonCode::OriginDamaged, cause, next);
        finding.affecting(name, Impact::state("can read only its own writes"));
    }
    if let Some(Obstacle { cause, next }) = obstacle(status, volume) {
        let state = match snapshots.pending {
            Some(pending) => format!("cannot complete {}", work_words(pending.work)),
            None if snapshots.is_flattening() => "cannot be flattened".to_owned(),
            None => "cannot store a change of its snapshots".to_owned(),
        };
        // The obstacle itself has a finding that degrades the health.
        report
            .problem(Health::Healthy, ReasonCode::SnapshotPending, cause, next)
            .resting_on([AlertSource::Owner(volume.id)])
            .affecting(name, Impact::State(state));
    }
}

/// Why no owner can do a volume's outstanding work, and the next step.
struct Obstacle {
    cause: String,
    next: String,
}

fn obstacle(status: &ClusterStatus, volume: &VolumeInfo) -> Option<Obstacle> {
    if !volume.snapshots.needs_owner()
        || volume.state != VolumeState::Ready
        || status.stale
        || awaits_gateways(status)
    {
        return None;
    }
    let is_usable =
        |gateway: &GatewayInfo| !gateway.is_remote() && gateway::is_up(status, &gateway.name);
    let assigned = volume.session.owner().or(volume.export.as_deref());
    match (owner(status, volume), assigned) {
        (Owner::Heard(session), _) => {
            let is_stuck = |it: &MirrorReport| {
                it.waiting.is_some() && it.waiting_code != Some(ReasonCode::MirrorOpening)
            };
            let is_stuck = !is_caretaker_opening(status, volume)
                && session.report.mirrors.iter().any(is_stuck);
            let next = "`cluster show-volume` shows which replicas to bring back";
            is_stuck.then(|| Obstacle {
                cause: "a mirror is waiting".to_owned(),
                next: next.to_owned(),
            })
        }
        _ if volume
            .borrower()
            .or(volume.session.library_client())
            .is_some() =>
        {
            None
        }
        (_, Some(gateway)) if gateway::is_up(status, gateway) => None,
        (_, Some(gateway)) => Some(Obstacle {
            cause: format!("{gateway} is silent"),
            next: advice::start_gateway(&status.view, gateway),
        }),
        (_, None) if status.view.gateways.iter().any(is_usable) => None,
        (_, None) => Some(Obstacle {
            cause: "no gateway is up".to_owned(),
            next: advice::start_any_gateway(),
        }),
    }
}

/// Lists the pools in which an area of the volume `is_affected`, if there are any, and returns
/// those areas too.
fn places(
    view: &ClusterView,
    volume: &VolumeInfo,
    areas: &Areas,
    is_affected: fn(&Area) -> bool,
) -> Option<(String, Vec<AlertSource>)> {
    let replicas = volume.mirrors.iter().flat_map(|mirror| &mirror.replicas);
    let affected = replicas.filter(|replica| areas.known.get(&replica.id).is_some_and(is_affected));
    let sources = affected
        .clone()
        .map(|replica| AlertSource::Area(replica.id))
        .collect();
    let mut places: Vec<String> = affected.map(|replica| place(view, replica)).collect();
    places.sort();
    places.dedup();
    let places: Vec<&str> = places.iter().map(String::as_str).collect();
    (!places.is_empty()).then(|| (list(&places), sources))
}

/// Warns if the deletion of a snapshot waits for space. That may have been the volume's last
/// snapshot.
pub(super) fn add_waiting_sweep(
    view: &ClusterView,
    volume: &VolumeInfo,
    areas: &Areas,
    report: &mut Report,
) {
    if let Some((places, sources)) = places(view, volume, areas, |area| area.sweep_lacks_space) {
        let cause = format!("the remaining free space in {places} is kept for the hosts' writes");
        let next =
            "free or add space there, or move replicas; the deletion then continues by itself";
        let finding = report.problem(Health::Healthy, ReasonCode::SnapshotSpaceLow, cause, next);
        finding.resting_on(sources).affecting(
            &volume.name,
            Impact::state("cannot finish deleting a snapshot"),
        );
    }
}

/// Adds a finding if a snapshot area of the volume is full.
pub(super) fn add_full(
    view: &ClusterView,
    volume: &VolumeInfo,
    areas: &Areas,
    report: &mut Report,
) {
    if let Some((places, sources)) = places(view, volume, areas, |area| area.is_full) {
        let cause = format!("there is no free space in {places}, so new writes fail there");
        let next =
            "run `cluster delete-snapshot VOLUME@NAME`, which works in a full pool, or add space";
        let finding = report.problem(Health::Degraded, ReasonCode::SnapshotSpaceFull, cause, next);
        finding
            .resting_on(sources)
            .affecting(&volume.name, Impact::state("has a full snapshot area"));
    }
}

/// Adds each volume's snapshots, space and schedule.
pub(super) fn add_usage(status: &ClusterStatus, areas: &Areas, report: &mut Report) {
    let view = &status.view;
    for volume in view.volumes.iter().filter(|volume| volume.is_needed()) {
        add_waiting_sweep(view, volume, areas, report);
    }
    if !areas.unanswered.is_empty() && !status.stale {
        let nodes = Vec::from_iter(areas.unanswered.iter().map(|node| name(view, *node)));
        let nodes = list(&Vec::from_iter(nodes.iter().map(String::as_str)));
        report.line(format!(
            "snapshot space on {nodes} is unknown: this host gets no figures"
        ));
    }
    let is_listed = |volume: &&VolumeInfo| {
        let snapshots = &volume.snapshots;
        volume.state == VolumeState::Ready && (snapshots.layers > 0 || snapshots.schedule.is_some())
    };
    let mut volumes: Vec<_> = view
        .volumes
        .iter()
        .filter(is_listed)
        .map(|it| (it, areas.used_bytes(it)))
        .collect();
    volumes.sort_by_key(|(_, bytes)| Reverse(*bytes));
    let mut json = Vec::new();
    let mut rows = Vec::new();
    let mut named = Vec::new();
    for (volume, bytes) in volumes {
        add_full(view, volume, areas, report);
        let snapshots = &volume.snapshots;
        let schedule = volume.snapshots.schedule.as_ref();
        json.push(json!({
            "volume": volume.name,
            "count": snapshots.count,
            "bytes": bytes,
            "clones": snapshots.clones,
            "kept_for_clones": volume.lifecycle.is_only_for_clones(),
            "missed": missed(status, volume),
        }));
        let last = schedule.and_then(|schedule| schedule.last_unix_ms);
        rows.push([
            volume.name.clone(),
            snapshots.count.to_string(),
            bytes.map_or("-".into(), size::show),
            snapshots.clones.to_string(),
            schedule.map_or("-".into(), |it| {
                format!(
                    "every {}",
                    render::span(Duration::from_millis(it.plan.every_ms))
                )
            }),
            last.map_or("-".into(), |last| render::when(status.now_unix_ms, last)),
            schedule.map_or("-".into(), |schedule| schedule.missed.to_string()),
        ]);
        if snapshots.count > 0 {
            let space = bytes
                .map(|bytes| format!(" ({})", size::show(bytes)))
                .unwrap_or_default();
            named.push(format!("{} of {}{space}", snapshots.count, volume.name));
        }
    }
    if named.len() > MAX_NAMES {
        let more = named.split_off(MAX_NAMES).len();
        named.push(format!(
            "and those of {}",
            count(more as u32, "more volume")
        ));
    }
    if !named.is_empty() {
        report.line(format!("snapshots: {}", named.join(", ")));
    }
    if !rows.is_empty() {
        report.detail(render::table(
            [
                "VOLUME",
                "SNAPSHOTS",
                "SPACE",
                "CLONES",
                "SCHEDULE",
                "LAST",
                "MISSED",
            ],
            rows,
        ));
    }
    report.json("snapshots", json.into());
}

#[cfg(test)]
mod tests;
