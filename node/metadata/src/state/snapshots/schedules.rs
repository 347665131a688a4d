//! The schedules' settings and progress. `node::healing::schedule` decides when to run them, and
//! what to delete.

use proto_cluster::cluster::Conflict;
use proto_cluster::wall_clock::compact_utc;

use super::pending::{Trigger, scheduled_time};
use super::*;
use crate::state::MAX_REASON;

/// The cause of a miss during which no attempt failed.
const NO_ATTEMPT: &str =
    "the cluster had no leader, its clock jumped, or the previous snapshot took too long";

#[doc(hidden)]
impl Metadata {
    /// The volumes of each schedule. They share its settings and its progress.
    pub fn schedules(&self) -> BTreeMap<Uuid, (&VolumeSchedule, Vec<VolumeId>)> {
        let mut schedules = BTreeMap::new();
        for volume in self.volumes.iter() {
            if let Some(schedule) = &volume.snapshots.schedule {
                schedules
                    .entry(schedule.id)
                    .or_insert((schedule, Vec::new()))
                    .1
                    .push(volume.id);
            }
        }
        schedules
    }

    /// Whether the volume's pending change is a scheduled snapshot.
    pub fn is_running_schedule(&self, volume: VolumeId) -> bool {
        self.catalogue(volume)
            .is_some_and(|catalogue| scheduled_time(catalogue).is_some())
    }

    /// The age of a scheduled snapshot on the cluster clock, or 0 if that is not known yet.
    pub fn snapshot_age_ms(&self, volume: VolumeId, layer: Generation, now: Stamp) -> u64 {
        self.catalogues.age_ms(volume, layer, now)
    }

    pub(super) fn set_schedule(
        &mut self,
        volumes: &[VolumeId],
        plan: Option<Schedule>,
        id: Uuid,
        now: Stamp,
        change: &mut Change,
    ) -> Result<(), Refused> {
        check_group(volumes)?;
        plan.as_ref().map_or(Ok(()), Schedule::check)?;
        volumes
            .iter()
            .try_for_each(|volume| self.volumes.live(*volume).map(drop))?;
        // A group that stays the same keeps its progress, so that repeating the command takes no
        // further snapshot.
        let is_same = |members: &[VolumeId]| {
            members.len() == volumes.len() && members.iter().all(|member| volumes.contains(member))
        };
        let known = self
            .schedules()
            .into_values()
            .find(|(_, members)| is_same(members));
        let schedule = plan.map(|plan| match known {
            Some((known, _)) => VolumeSchedule {
                plan,
                ..known.clone()
            },
            None => VolumeSchedule {
                id,
                plan,
                slot_unix_ms: now.unix_ms,
                is_taken: false,
                last_unix_ms: None,
                failure: None,
                missed: 0,
                last_miss: None,
            },
        });
        for volume in volumes {
            change.set(
                &mut self.volumes.summary_mut(*volume).schedule,
                schedule.clone(),
            );
        }
        if plan.is_none() {
            self.backups.clear_schedules(volumes, change);
        }
        Ok(())
    }

    pub(super) fn run_schedule(
        &mut self,
        run: &ScheduledRun,
        change: &mut Change,
    ) -> Result<(), Refused> {
        let (schedule, volumes) = self
            .schedules()
            .remove(&run.schedule)
            .ok_or(Conflict::SnapshotScheduleMoved)?;
        let is_repeated = schedule.is_taken && schedule.slot_unix_ms == run.slot_unix_ms;
        let is_running = volumes
            .iter()
            .any(|volume| self.is_running_schedule(*volume));
        if schedule.slot_unix_ms != run.after_unix_ms || is_repeated || is_running {
            return Err(Conflict::SnapshotScheduleMoved.into());
        }
        let mut schedule = schedule.clone();
        advance(&mut schedule, run.slot_unix_ms);
        let spec = SnapshotSpec::new(
            volumes.clone(),
            self.scheduled_name(&volumes, run.slot_unix_ms),
        );
        let group = Uuid::new_v5(&run.schedule, &run.now.clock_ms.to_le_bytes());
        let failure = run.obstacle.clone().or_else(|| {
            let admitted = self.check_scheduled_snapshot(&volumes);
            let begun = admitted.and_then(|()| {
                self.begin_snapshot(&spec, Trigger::Schedule, group, run.now, change)
            });
            begun.err().map(|refusal| refusal.to_string())
        });
        if let Some(mut failure) = failure {
            failure.truncate(failure.floor_char_boundary(MAX_REASON));
            schedule.failure = Some(failure);
        }
        for volume in volumes {
            change.set(
                &mut self.volumes.summary_mut(volume).schedule,
                Some(schedule.clone()),
            );
        }
        Ok(())
    }

    /// A name that none of the volumes has. A clock that was set back may repeat a time.
    fn scheduled_name(&self, volumes: &[VolumeId], slot_unix_ms: u64) -> String {
        let base = format!("auto-{}", compact_utc(slot_unix_ms));
        let is_free = |name: &String| {
            volumes
                .iter()
                .filter_map(|it| self.catalogue(*it))
                .all(|it| it.named(name).is_none())
        };
        let mut names =
            std::iter::once(base.clone()).chain((2..100).map(|n| format!("{base}-{n}")));
        names.find(is_free).unwrap_or_else(|| base.clone())
    }

    /// Records how a scheduled snapshot has ended: with its time, or with the cause of its failure.
    pub(super) fn record_attempt(
        &mut self,
        volume: VolumeId,
        outcome: Result<u64, CancelledChange>,
    ) {
        let Some(schedule) = &mut self.volumes.summary_mut(volume).schedule else {
            return;
        };
        match outcome {
            Ok(unix_ms) => {
                schedule.is_taken = true;
                schedule.last_unix_ms = Some(unix_ms);
                schedule.failure = None;
            }
            Err(cause) => schedule.failure = Some(cause.to_string()),
        }
    }
}

/// Moves a schedule to a new scheduled time, and counts the times that have passed without a
/// snapshot.
fn advance(schedule: &mut VolumeSchedule, slot_unix_ms: u64) {
    if slot_unix_ms == schedule.slot_unix_ms {
        return;
    }
    let passed = slot_unix_ms.saturating_sub(schedule.slot_unix_ms) / schedule.plan.every_ms;
    let missed = passed.saturating_sub(u64::from(schedule.is_taken));
    if missed > 0 {
        let cause = schedule
            .failure
            .clone()
            .unwrap_or_else(|| NO_ATTEMPT.to_owned());
        schedule.missed = schedule.missed.saturating_add(missed);
        schedule.last_miss = Some(Miss {
            unix_ms: slot_unix_ms - schedule.plan.every_ms,
            cause,
        });
    }
    schedule.slot_unix_ms = slot_unix_ms;
    schedule.is_taken = false;
}
