//! The events of snapshots: administrative requests in words, and the outcomes that no request
//! waits for.

use proto_base::catalogue::Work;
use proto_base::id::VolumeId;
use proto_cluster::cluster::Severity::{Error, Info, Warning};
use proto_cluster::cluster::*;
use proto_cluster::wall_clock::utc;

/// Describes a request, with the names that `view` gives its volumes.
pub(super) fn describe(request: &SnapshotRequest, view: &ClusterView) -> ClusterEvent {
    let volume = |id: &VolumeId| {
        view.volume(*id)
            .map_or_else(|| id.to_string(), |volume| volume.name.clone())
    };
    let list = |ids: &[VolumeId]| ids.iter().map(volume).collect::<Vec<_>>().join(", ");
    let snapshot = |it: &SnapshotRef| format!("{}@{}", volume(&it.volume), it.name);
    let (subject, message) = match request {
        SnapshotRequest::Create(SnapshotSpec {
            volumes,
            name,
            keep_until_unix_ms,
            ..
        }) => {
            let lock = keep_until_unix_ms
                .map(|until| format!(", locked until {}", utc(until)))
                .unwrap_or_default();
            (
                volumes.first(),
                format!("asked for snapshot {name} of {}{lock}", list(volumes)),
            )
        }
        SnapshotRequest::Delete(snapshots) => {
            let names = snapshots
                .iter()
                .map(snapshot)
                .collect::<Vec<_>>()
                .join(", ");
            (
                snapshots.first().map(|first| &first.volume),
                format!("deleted snapshot {names}"),
            )
        }
        SnapshotRequest::Lock {
            snapshot: locked,
            keep_until_unix_ms,
        } => (
            Some(&locked.volume),
            format!(
                "locked snapshot {} until {}",
                snapshot(locked),
                utc(*keep_until_unix_ms)
            ),
        ),
        SnapshotRequest::Rollback { target, keep_as } => (
            Some(&target.volume),
            format!(
                "rolled back to {}, keeping the previous state as {keep_as}",
                snapshot(target)
            ),
        ),
        SnapshotRequest::Clone { origin, spec } => {
            let message = format!(
                "created volume {} as a clone of {}",
                spec.name,
                snapshot(origin)
            );
            return ClusterEvent::new(Info, EventKind::Command, message).of_volume(&spec.name);
        }
        SnapshotRequest::Restore { backup, spec } => {
            let message = format!("created volume {} as a live restore of {backup}", spec.name);
            return ClusterEvent::new(Info, EventKind::Command, message).of_volume(&spec.name);
        }
        SnapshotRequest::Flatten { volume: id } => {
            (Some(id), format!("asked to flatten volume {}", volume(id)))
        }
        SnapshotRequest::Trash(request) => return super::trash::describe(request, view),
        SnapshotRequest::DeleteVolume { volume: id } => (
            Some(id),
            format!("deleted volume {} and its snapshots", volume(id)),
        ),
        SnapshotRequest::SetSchedule {
            volumes,
            schedule: None,
        } => (
            volumes.first(),
            format!("removed the snapshot schedule of {}", list(volumes)),
        ),
        SnapshotRequest::SetSchedule {
            volumes,
            schedule: Some(plan),
        } => {
            let Schedule {
                every_ms,
                keep_last,
                keep_hourly,
                keep_daily,
                keep_weekly,
                when_full,
            } = plan;
            let kept = format!(
                "{keep_last} last, {keep_hourly} hourly, {keep_daily} daily and {keep_weekly} weekly"
            );
            let names = list(volumes);
            let seconds = every_ms / 1_000;
            (
                volumes.first(),
                format!(
                    "scheduled {names} every {seconds} s, keeping {kept}; when full: {when_full}"
                ),
            )
        }
    };
    let event = ClusterEvent::new(Info, EventKind::Command, message);
    ClusterEvent {
        volume: subject.map(volume),
        ..event
    }
}

/// What has happened to a volume's snapshots between two views. A schedule's successes are too many
/// to list.
pub(super) fn between(old: &VolumeInfo, new: &VolumeInfo) -> Vec<ClusterEvent> {
    let before = &old.snapshots;
    let after = &new.snapshots;
    let name = &new.name;
    let mut events = Vec::new();
    let mut add = |severity, code, message: String| {
        events.push(ClusterEvent {
            code,
            ..ClusterEvent::new(severity, EventKind::Snapshot, message)
        });
    };
    let failure = |it: &VolumeSnapshots| {
        it.schedule
            .as_ref()
            .and_then(|schedule| schedule.failure.clone())
    };
    match (failure(before), failure(after)) {
        (None, Some(cause)) => {
            add(
                Warning,
                Some(ReasonCode::ScheduleMissed),
                format!("a scheduled snapshot of {name} failed: {cause}"),
            );
        }
        (Some(_), None) if after.schedule.is_some() => {
            add(Info, None, format!("the schedule of {name} works again"))
        }
        (Some(_), _) => {}
        (None, None) => {
            let last_miss = |it: &VolumeSnapshots| {
                it.schedule
                    .as_ref()
                    .and_then(|schedule| schedule.last_miss.clone())
            };
            if let Some(Miss { unix_ms, cause }) = last_miss(after)
                && last_miss(after) != last_miss(before)
            {
                let message = format!(
                    "the snapshot of {name} for {} was missed: {cause}",
                    utc(unix_ms)
                );
                add(Warning, Some(ReasonCode::ScheduleMissed), message);
            }
            if let Some(cancelled) = after.failure
                && after.failure != before.failure
            {
                let is_flattening = before
                    .pending
                    .is_some_and(|pending| matches!(pending.work, Work::Flatten { .. }));
                let what = if is_flattening {
                    "the last step of flattening"
                } else {
                    "a snapshot of"
                };
                add(
                    Warning,
                    None,
                    format!("{what} {name} was cancelled: {cancelled}"),
                );
            }
        }
    }
    if after.damaged > before.damaged {
        let message = format!(
            "a forced recovery damaged {} of the snapshots of {name}",
            after.damaged - before.damaged
        );
        add(Error, Some(ReasonCode::SnapshotDamaged), message);
    }
    if after.origin_damaged && !before.origin_damaged {
        add(
            Error,
            Some(ReasonCode::OriginDamaged),
            format!("a forced recovery damaged the origin of {name}"),
        );
    }
    let stall = |it: &VolumeSnapshots| it.restore.as_ref()?.failure.clone();
    if let (None, Some(cause)) = (stall(before), stall(after)) {
        add(
            Warning,
            Some(ReasonCode::RestoreStalled),
            format!("the live restore of {name} is stalled: {cause}"),
        );
    }
    if before.origin.is_some() && after.origin.is_none() && !new.is_deleted() {
        let message = match &before.restore {
            Some(restore) => format!(
                "volume {name} is restored, and no longer needs {}",
                restore.backup
            ),
            None => format!("volume {name} is flattened, and no longer needs its origin"),
        };
        add(Info, None, message);
    }
    if new.lifecycle.is_only_for_clones() && !old.lifecycle.is_only_for_clones() {
        add(
            Info,
            None,
            format!(
                "deleted volume {} stays for its clones, as {name}",
                old.name
            ),
        );
    }
    events
}
