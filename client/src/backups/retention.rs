//! Deletes the scheduled backups that no rule keeps. `proto::cluster::retention` decides which those are.

use std::collections::BTreeSet;

use client_backup::{BackupId, Error, Listing, Repository, convert};
use proto::cluster::retention::{BackupRules, expired_backups, expired_backups_of};
use proto::cluster::{BackupFinding, ClusterView};
use proto::id::VolumeId;
use uuid::Uuid;

use super::attempt::Attempt;

/// The expired backups in the repository `name` whose locks have ended by this host's clock. With `volumes`, only theirs.
pub(super) async fn expired(
    view: &ClusterView,
    (name, repository): (&str, &Repository),
    listing: &Listing,
    volumes: Option<&[VolumeId]>,
) -> Result<Vec<BackupId>, Error> {
    let mut expired = unkept(view, name, listing, volumes);
    if !expired.is_empty() {
        let locks = repository.locks().await?;
        let now_unix_ms = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        expired.retain(|id| locks.get(id).is_none_or(|until_unix_ms| *until_unix_ms <= now_unix_ms));
    }
    Ok(expired.into_iter().map(BackupId).collect())
}

fn unkept(view: &ClusterView, name: &str, listing: &Listing, volumes: Option<&[VolumeId]>) -> BTreeSet<Uuid> {
    let backups = convert::backup_list(listing).backups;
    let rules_of = |volume: VolumeId| BackupRules::of(view, name, volume);
    match volumes {
        Some(volumes) => expired_backups_of(volumes, view.id, &backups, &rules_of),
        None => expired_backups(view.id, &backups, &rules_of),
    }
}

/// Returns whether it has deleted a backup. It also clears the marks of the backups that are gone.
pub(super) async fn delete_expired(
    attempt: &Attempt,
    repository: &Repository,
    volumes: Option<&[VolumeId]>,
) -> Result<bool, Error> {
    let (view, _) = attempt.read().await?;
    let (name, listing) = (attempt.job.repository.as_str(), repository.list().await?);
    let mut deleted = Vec::new();
    for id in expired(&view, (name, repository), &listing, volumes).await? {
        match repository.delete(view.id, id, false).await {
            Ok(_) => deleted.push(id),
            Err(Error::Locked { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    attempt.report_findings(&gone(&view, name, &listing, &deleted)).await?;
    Ok(!deleted.is_empty())
}

fn gone(view: &ClusterView, name: &str, listing: &Listing, deleted: &[BackupId]) -> Vec<BackupFinding> {
    let readable = listing.backups.iter().map(|backup| backup.id);
    let listed: BTreeSet<BackupId> = readable.chain(listing.unreadable.iter().map(|(_, id)| *id)).collect();
    let marked: BTreeSet<BackupId> = view.repository_marks(name).damaged.iter().map(|(id, _)| BackupId(*id)).collect();
    let gone = marked.into_iter().filter(|id| !listed.contains(id) || deleted.contains(id));
    gone.map(|id| BackupFinding::Gone { backup: id.0 }).collect()
}
