//! What an API token may see of the status and of the events, as pure functions.

use std::collections::BTreeMap;

use proto::cluster::*;

use crate::metadata::placement::rooms;

/// Removes what `token` may not see.
pub(super) fn restrict_status(status: &mut ClusterStatus, token: &ApiToken) {
    if token.role == ApiRole::Admin {
        return;
    }
    let view = &mut status.view;
    view.security.tokens.clear();
    if token.role == ApiRole::Viewer {
        return;
    }
    view.security.admins.clear();
    view.security.revoked.clear();
    view.security.api_tokens.retain(|known| known.hash == token.hash);
    // The status may be newer than `token`.
    let owned = view.security.api_tokens.first().map(|current| current.volumes.clone()).unwrap_or_default();
    let left = rooms(view);
    view.volumes.retain(|volume| owned.contains(&volume.id));
    view.healing.jobs.retain(|job| !matches!(job.goal, Goal::Move { .. }));
    let backups = &mut view.backups;
    backups.jobs.retain(|job| job.work.backup().is_none() && job.work.volumes().iter().all(|it| owned.contains(it)));
    backups.jobs.retain(|job| !job.work.volumes().is_empty());
    backups.records.retain(|record| owned.contains(&record.volume));
    backups.standbys.retain(|standby| standby.volumes().iter().all(|it| owned.contains(it)));
    backups.lineages.retain(|volume, _| owned.contains(volume));
    status.sessions.retain(|session| owned.contains(&session.volume));

    // The pools shrink by the other volumes' space, so that the view still shows what can be allocated.
    let apparent = rooms(view);
    for pool in &mut view.pools {
        let hidden_bytes = apparent[&pool.node][&pool.name].bytes.saturating_sub(left[&pool.node][&pool.name].bytes);
        pool.capacity -= hidden_bytes;
        pool.free = pool.free.min(pool.capacity);
    }
}

/// The newest `limit` of `events` that a provisioner may see: its own commands, and the events of its volumes.
pub(super) fn provisioner_events(
    mut events: Vec<ClusterEvent>,
    limit: u64,
    view: &ClusterView,
    token: &ApiToken,
) -> Vec<ClusterEvent> {
    // Events hold names, which an earlier volume or token may have had.
    let owned = view.volumes.iter().filter(|volume| token.sees(volume.id) && !volume.is_deleted());
    let created: BTreeMap<&str, u64> = owned.map(|volume| (volume.name.as_str(), volume.created_unix_ms)).collect();
    let caller = Some(token.caller());
    events.retain(|event| {
        if event.caller == caller && event.unix_ms >= token.created_unix_ms {
            return true;
        }
        let created_unix_ms = event.volume.as_deref().and_then(|volume| created.get(volume));
        created_unix_ms.is_some_and(|created_unix_ms| event.unix_ms >= *created_unix_ms)
    });
    let older = (events.len() as u64).saturating_sub(limit);
    events.split_off(older as usize)
}
