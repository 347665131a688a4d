//! The state machine that runs snapshot schedules on the leader.
//!
//! Its only state is timers. A command names its scheduled time, so a new leader continues without
//! repeating a snapshot.

use std::collections::BTreeMap;

use node_metadata::Metadata;
use node_metadata::state::snapshots::{ScheduledRun, SnapshotCommand, Stamp};
use proto_base::catalogue::{Layer, Snapshot};
use proto_base::id::VolumeId;
use proto_cluster::cluster::retention::{self, Dated};
use proto_cluster::cluster::*;
use proto_cluster::wall_clock;
use uuid::Uuid;

/// A failed attempt is repeated after a tenth of the interval, within these bounds.
const MIN_RETRY_MS: u64 = 2_000;
const MAX_RETRY_MS: u64 = 30_000;
/// The time between two deletions that make room. The nodes need it to free the space and to report
/// their pools.
const RECLAIM_MS: u64 = 15_000;

/// What only the leader can judge.
pub(crate) trait Admission {
    /// Checks that a snapshot of the volumes has room, and that their gateways support it.
    fn admit(&self, volumes: &[VolumeId]) -> Result<(), Refused>;
    /// Those of the volumes whose snapshot areas can hardly grow any more.
    fn cramped(&self, volumes: &[VolumeId]) -> Vec<VolumeId>;
}

/// Decides when to take scheduled snapshots, and which to delete.
#[derive(Debug, Default)]
pub(crate) struct Schedules(BTreeMap<Uuid, Timers>);

/// The scheduled time that was last attempted, and when to retry it.
#[derive(Clone, Copy, Debug)]
struct Retry {
    slot_unix_ms: u64,
    due_ms: u64,
}

/// Readings of the cluster clock before which a schedule does not act again.
#[derive(Debug, Default)]
struct Timers {
    retry: Option<Retry>,
    reclaim_ms: u64,
}

impl Schedules {
    /// Returns the commands to propose, in order. A command may be refused or lost.
    pub(crate) fn step(
        &mut self,
        now: Stamp,
        machine: &Metadata,
        leader: &impl Admission,
    ) -> Vec<SnapshotCommand> {
        let schedules = machine.schedules();
        let mut out = Vec::new();
        self.0.retain(|id, _| schedules.contains_key(id));
        for (id, (schedule, volumes)) in schedules {
            let timers = self.0.entry(id).or_default();
            let due =
                due_slot(schedule, now).filter(|slot| may_run(machine, schedule, &volumes, *slot));
            let due = due.filter(|slot| {
                timers
                    .retry
                    .is_none_or(|retry| retry.slot_unix_ms != *slot || now.clock_ms >= retry.due_ms)
            });
            let may_reclaim = schedule.plan.when_full == WhenFull::DeleteOldest;
            let cramped = if may_reclaim && now.clock_ms >= timers.reclaim_ms {
                leader.cramped(&volumes)
            } else {
                vec![]
            };
            let is_over_quota = may_reclaim
                && due.is_some()
                && now.clock_ms >= timers.reclaim_ms
                && machine.check_scheduled_snapshot(&volumes).is_err();
            for volume in volumes.iter().map(|volume| &machine.volumes()[volume]) {
                let is_at_limit = || {
                    due.is_some()
                        && machine
                            .check_snapshot_limits(volume, volumes.len())
                            .is_err()
                };
                let needs_room =
                    is_over_quota || cramped.contains(&volume.id) || may_reclaim && is_at_limit();
                let expired = expired(machine, volume.id, &schedule.plan, needs_room, now);
                if !expired.is_empty() {
                    timers.reclaim_ms = if needs_room {
                        now.clock_ms + RECLAIM_MS
                    } else {
                        timers.reclaim_ms
                    };
                    out.push(SnapshotCommand::Change {
                        request: SnapshotRequest::Delete(expired),
                        id,
                        now,
                    });
                }
            }
            if let Some(slot_unix_ms) = due {
                let retry_ms = (schedule.plan.every_ms / 10).clamp(MIN_RETRY_MS, MAX_RETRY_MS);
                timers.retry = Some(Retry {
                    slot_unix_ms,
                    due_ms: now.clock_ms + retry_ms,
                });
                let obstacle = leader
                    .admit(&volumes)
                    .err()
                    .map(|refusal| refusal.to_string());
                let run = ScheduledRun {
                    schedule: id,
                    after_unix_ms: schedule.slot_unix_ms,
                    slot_unix_ms,
                    obstacle,
                    now,
                };
                out.push(SnapshotCommand::RunSchedule(run));
            }
        }
        out
    }
}

/// The latest scheduled time that has come, if it has no snapshot yet. Earlier ones are not made up
/// for.
fn due_slot(schedule: &VolumeSchedule, now: Stamp) -> Option<u64> {
    match wall_clock::age_ms(now.unix_ms, schedule.slot_unix_ms) {
        // A clock that was ahead has been corrected, so the intervals start again.
        None => Some(now.unix_ms),
        Some(age_ms) if age_ms >= schedule.plan.every_ms => {
            Some(now.unix_ms - age_ms % schedule.plan.every_ms)
        }
        Some(_) => (!schedule.is_taken).then_some(schedule.slot_unix_ms),
    }
}

/// A schedule waits for a volume that is busy or being created. After a whole interval it runs
/// anyway, which records why it fails.
fn may_run(
    machine: &Metadata,
    schedule: &VolumeSchedule,
    volumes: &[VolumeId],
    slot_unix_ms: u64,
) -> bool {
    let is_busy = |volume: &VolumeInfo| {
        volume.snapshots.pending.is_some() || volume.state == VolumeState::Creating
    };
    let passed = slot_unix_ms.saturating_sub(schedule.slot_unix_ms) / schedule.plan.every_ms;
    let has_missed = passed > u64::from(schedule.is_taken);
    volumes.iter().all(|id| {
        !machine.is_running_schedule(*id) && (has_missed || !is_busy(&machine.volumes()[id]))
    })
}

/// The schedule's unlocked snapshots that no rule keeps. If there is none and it `needs_room`, the
/// oldest but not the newest.
fn expired(
    machine: &Metadata,
    volume: VolumeId,
    plan: &Schedule,
    needs_room: bool,
    now: Stamp,
) -> Vec<SnapshotRef> {
    let Some(catalogue) = machine.catalogue(volume) else {
        return Vec::new();
    };
    let is_own = |(layer, snapshot): &(&Layer, &Snapshot)| {
        snapshot.scheduled && !catalogue.is_pending(layer.id())
    };
    let own: Vec<(&Layer, &Snapshot)> = catalogue.snapshots().rev().filter(is_own).collect();
    let dated = |(layer, snapshot): &(&Layer, &Snapshot)| Dated {
        unix_ms: snapshot.unix_ms,
        age_ms: machine.snapshot_age_ms(volume, layer.id(), now),
    };
    let kept = retention::kept(plan, &own.iter().map(dated).collect::<Vec<_>>());
    let is_unlocked = |at: &usize| {
        machine.check_unlocked(volume, own[*at].0, now).is_ok()
            && !machine.backups().holds(volume, own[*at].0.id())
    };
    let mut expired: Vec<usize> = (1..own.len())
        .filter(|at| !kept[*at])
        .filter(is_unlocked)
        .collect();
    if expired.is_empty() && needs_room {
        // Deleting the origin of a clone would free nothing.
        expired.extend(
            (1..own.len())
                .rev()
                .filter(|at| own[*at].0.clones == 0)
                .find(is_unlocked),
        );
    }
    expired
        .into_iter()
        .map(|at| SnapshotRef {
            volume,
            name: own[at].1.name.clone(),
        })
        .collect()
}

#[cfg(test)]
mod tests;
