//! The events of the trash and of protection.

use proto_base::id::VolumeId;
use proto_cluster::cluster::Severity::{Info, Warning};
use proto_cluster::cluster::*;

/// Describes a request, with the names that users know the volumes by.
pub(super) fn describe(request: &TrashRequest, view: &ClusterView) -> ClusterEvent {
    let name_of = |id: &VolumeId| match view.volume(*id) {
        Some(volume) => volume
            .lifecycle
            .trash
            .as_ref()
            .map_or(&volume.name, |entry| &entry.name)
            .clone(),
        None => id.to_string(),
    };
    let (volume, message) = match request {
        TrashRequest::Delete {
            volume,
            with_snapshots,
        } => {
            let snapshots = if *with_snapshots {
                " and its snapshots"
            } else {
                ""
            };
            (
                Some(name_of(volume)),
                format!("moved volume {}{snapshots} to the trash", name_of(volume)),
            )
        }
        TrashRequest::Undelete { name, .. } => {
            (Some(name.clone()), format!("undeleted volume {name}"))
        }
        TrashRequest::Purge { volumes, .. } => (
            None,
            format!("purged {} of the volumes in the trash", volumes.len()),
        ),
        TrashRequest::SetTime { keep_ms: 0 } => (None, "turned the trash off".to_owned()),
        TrashRequest::SetTime { keep_ms } => (
            None,
            format!("set the time in the trash to {} s", keep_ms / 1_000),
        ),
        TrashRequest::Protect { volume, on } => {
            let state = if *on { "on" } else { "off" };
            (
                Some(name_of(volume)),
                format!(
                    "turned the protection of volume {} {state}",
                    name_of(volume)
                ),
            )
        }
    };
    ClusterEvent {
        volume,
        ..ClusterEvent::new(Info, EventKind::Command, message)
    }
}

/// The entries that were purged between two views.
pub(super) fn between<'a>(
    old: &'a ClusterView,
    new: &'a ClusterView,
) -> impl Iterator<Item = ClusterEvent> + 'a {
    trash_among(&old.volumes)
        .into_iter()
        .filter_map(move |(volume, TrashEntry { name, .. })| {
            let (severity, cause) = match new.volume(volume.id) {
                Some(after) if after.lifecycle.trash.is_some() || !after.is_deleted() => {
                    return None;
                }
                Some(after) if after.lifecycle.evicted => (Warning, " early, to make room"),
                _ => (Info, ""),
            };
            let message = format!("deleted volume {name} was purged from the trash{cause}");
            Some(ClusterEvent::new(severity, EventKind::Pool, message).of_volume(name))
        })
}
