//! Deletes the scheduled backups that no rule keeps. `proto::cluster::retention` decides which
//! those are.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use client_backup::{BackupId, Error, Listing, Repository, convert};
use proto_base::id::VolumeId;
use proto_cluster::cluster::retention::{BackupRules, expired_backups, expired_backups_of};
use proto_cluster::cluster::{BackupFinding, ClusterView, JobWork, ListedBackup, RepositoryMarks};
use uuid::Uuid;

use super::attempt::Attempt;
use super::{Repositories, decide};

/// How long pruning waits for the listing of a repository to which a schedule has moved.
const LIST_TIMEOUT: Duration = Duration::from_secs(60);

/// The expired backups in the repository `name` whose locks have ended by this host's clock. With
/// `volumes`, only theirs.
pub(super) async fn expired(
    view: &ClusterView,
    repositories: &Repositories,
    (name, repository): (&str, &Repository),
    listing: &Listing,
    volumes: Option<&[VolumeId]>,
) -> Result<Vec<BackupId>, Error> {
    let backups = convert::backup_list(listing).backups;
    let mut moved = BTreeMap::new();
    if volumes.is_none() {
        moved = moved_times(view, repositories, name, &backups).await;
    }
    let mut expired = sparing_intact(&backups, &view.repository_marks(name), &|backups| {
        let rules_of = |volume: VolumeId| {
            let newer_unix_ms = moved.get(&volume).cloned().unwrap_or_default();
            BackupRules::of(view, name, volume).map(|rules| BackupRules {
                newer_unix_ms,
                ..rules
            })
        };
        match volumes {
            Some(volumes) => expired_backups_of(volumes, view.id, backups, &rules_of),
            None => expired_backups(view.id, backups, &rules_of),
        }
    });
    if !expired.is_empty() {
        let locks = repository.locks().await?;
        let now_unix_ms = std::time::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_millis() as u64;
        expired.retain(|id| {
            locks
                .get(id)
                .is_none_or(|until_unix_ms| *until_unix_ms <= now_unix_ms)
        });
    }
    Ok(expired.into_iter().map(BackupId).collect())
}

/// For each volume whose schedule has left the repository `name`, the times of its scheduled
/// backups in the schedule's present repository, newest first. Only listed backups count, because
/// the schedule may have been failing.
async fn moved_times(
    view: &ClusterView,
    repositories: &Repositories,
    name: &str,
    backups: &[ListedBackup],
) -> BTreeMap<VolumeId, Vec<u64>> {
    let mut moved: BTreeMap<String, BTreeSet<VolumeId>> = BTreeMap::new();
    for record in &view.backups.records {
        if record.schedule.is_some()
            && record.repository != name
            && backups
                .iter()
                .any(|listed| listed.scheduled && listed.volume == record.volume)
        {
            moved
                .entry(record.repository.clone())
                .or_default()
                .insert(record.volume);
        }
    }
    let mut times: BTreeMap<VolumeId, Vec<u64>> = BTreeMap::new();
    for (other, volumes) in moved {
        let list = Box::pin(async { repositories.open(&other).await?.list_proven().await });
        let Ok(Ok(listing)) = tokio::time::timeout(LIST_TIMEOUT, list).await else {
            tracing::warn!(
                repository = other,
                "cannot list the repository, so its backups expire none in {name}"
            );
            continue;
        };
        let marks = view.repository_marks(&other);
        for listed in convert::backup_list(&listing).backups.into_iter().rev() {
            let is_own = listed.scheduled
                && listed.backup.cluster == view.id
                && volumes.contains(&listed.volume);
            if is_own && !marks.is_damaged(listed.backup.id) {
                times.entry(listed.volume).or_default().push(listed.unix_ms);
            }
        }
    }
    times
}

/// The backups that `unkept` selects, except intact ones that the rules would keep in place of
/// damaged ones.
fn sparing_intact(
    backups: &[ListedBackup],
    marks: &RepositoryMarks,
    unkept: &dyn Fn(&[ListedBackup]) -> BTreeSet<Uuid>,
) -> BTreeSet<Uuid> {
    let mut expired = unkept(backups);
    if !marks.damaged.is_empty() {
        let intact: Vec<ListedBackup> = backups
            .iter()
            .filter(|it| !marks.is_damaged(it.backup.id))
            .cloned()
            .collect();
        let replaced = unkept(&intact);
        expired.retain(|id| replaced.contains(id) || marks.is_damaged(*id));
    }
    expired
}

/// Refuses to prune if the marker of a volume's last backup has vanished, because pruning would then
/// delete its data (B14). `view` must be older than this call.
pub(super) async fn check_markers(
    view: &ClusterView,
    name: &str,
    repository: &Repository,
) -> Result<(), Error> {
    let mut known = decide::last_backups(view, name);
    // In a full store, a deletion leaves no tombstone.
    for job in view.backups.active_jobs() {
        if let JobWork::Prune {
            delete: Some(deleted),
            ..
        } = &job.work
        {
            known.retain(|(_, id)| id.0 != deleted.id);
        }
    }
    if let Some(id) = repository.find_vanished(&known).await? {
        return Err(Error::Invalid(format!(
            "backup {id} has vanished from repository {name} without being deleted; put the folder `backups` back, or if \
             it is lost, run `cluster verify-repository {name}` or make a new backup"
        )));
    }
    Ok(())
}

/// Returns whether it has deleted a backup. It also clears the marks of the backups that are gone.
pub(super) async fn delete_expired(
    attempt: &Attempt,
    repository: &Repository,
    volumes: Option<&[VolumeId]>,
) -> Result<bool, Error> {
    let (view, _) = attempt.read().await?;
    let name = attempt.job.repository.as_str();
    // A deleted backup in a stale listing would displace one that exists.
    let listing = repository.list_proven().await?;
    let mut deleted = Vec::new();
    for id in expired(
        &view,
        &attempt.context.repositories,
        (name, repository),
        &listing,
        volumes,
    )
    .await?
    {
        match repository.delete(view.id, id, false).await {
            Ok(_) => deleted.push(id),
            Err(Error::Locked { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    attempt
        .report_findings(&gone(&view, name, &listing, &deleted))
        .await?;
    Ok(!deleted.is_empty())
}

fn gone(
    view: &ClusterView,
    name: &str,
    listing: &Listing,
    deleted: &[BackupId],
) -> Vec<BackupFinding> {
    let readable = listing.backups.iter().map(|backup| backup.id);
    let listed: BTreeSet<BackupId> = readable
        .chain(listing.unreadable.iter().map(|(_, id)| *id))
        .collect();
    let marked: BTreeSet<BackupId> = view
        .repository_marks(name)
        .damaged
        .iter()
        .map(|(id, _)| BackupId(*id))
        .collect();
    let gone = marked
        .into_iter()
        .filter(|id| !listed.contains(id) || deleted.contains(id));
    gone.map(|id| BackupFinding::Gone { backup: id.0 })
        .collect()
}

#[cfg(test)]
mod tests {
    use proto_base::id::{ClusterId, Generation};
    use proto_cluster::cluster::{BackupRef, Lineage, Schedule, VolumeSpec};

    use super::*;

    const EVERY_MS: u64 = 10_000;

    fn listed(slot: u64) -> ListedBackup {
        let volume = VolumeId::default();
        let id = Uuid::from_u128(slot.into());
        let spec = VolumeSpec {
            name: "db".into(),
            size: 4096,
            replicas: 1,
            stripes: 1,
            chunk_size: 4096,
            min_in_sync: 1,
            write_cache: false,
            export: None,
            options: Default::default(),
        };
        ListedBackup {
            backup: BackupRef {
                cluster: ClusterId::default(),
                id,
                index: 0,
                name: "db".into(),
            },
            volume,
            lineage: Lineage {
                first: volume,
                promotion: 0,
            },
            spec,
            snapshot: "auto".into(),
            layer: Generation(1),
            unix_ms: slot * EVERY_MS,
            stored_bytes: 0,
            group_size: 1,
            scheduled: true,
            is_final: false,
        }
    }

    #[test]
    fn damaged_backup_displaces_no_intact_one_and_still_expires() {
        let plan = Schedule {
            every_ms: EVERY_MS,
            keep_last: 2,
            ..Schedule::default()
        };
        let rules = BackupRules {
            plan,
            newer_unix_ms: Vec::new(),
            is_preview: false,
        };
        let unkept = |backups: &[ListedBackup]| {
            expired_backups(ClusterId::default(), backups, &|_| Some(rules.clone()))
        };
        let expired_slots = |damaged: &[u128]| -> Vec<u128> {
            let damaged = damaged
                .iter()
                .map(|slot| (Uuid::from_u128(*slot), 0))
                .collect();
            let marks = RepositoryMarks {
                damaged,
                pruning: None,
            };
            sparing_intact(&[1, 2, 3, 4].map(listed), &marks, &unkept)
                .iter()
                .map(Uuid::as_u128)
                .collect()
        };
        assert_eq!(expired_slots(&[]), [1, 2]);
        assert_eq!(expired_slots(&[4]), [1]);
        assert_eq!(expired_slots(&[2, 3, 4]), [2]);
    }
}
