//! The jobs that end by themselves: backup, restore, verification, and deletion with pruning.

use std::collections::BTreeSet;
use std::sync::Arc;

use client_backup::{
    Backup, BackupId, BackupRequest, Base, Coordinator, Error, Reader, Reply, Repository, Source, convert,
};
use proto::cluster::{BackupRef, HeldSnapshot, JobWork, Schedule};
use proto::id::{ClusterId, VolumeId};
use proto::size;
use uuid::Uuid;

use super::attempt::{Attempt, Outcome};
use super::decide;
use super::volumes::{self, Filler, SnapshotSource, classify};

pub(super) fn run(attempt: &Attempt) -> Reply<'_, Outcome> {
    Box::pin(async move {
        let repository = &attempt.repository().await?;
        match &attempt.job.work {
            JobWork::Backup { snapshots, scheduled, is_final } => {
                back_up(attempt, repository, snapshots, *scheduled, *is_final).await
            }
            JobWork::Restore { backup, volume, .. } => restore(attempt, repository, backup, *volume).await,
            JobWork::Verify { backup } => verify(attempt, repository, backup).await,
            JobWork::Prune { cluster, delete, force } => {
                prune(attempt, repository, *cluster, delete.as_ref(), *force).await
            }
            JobWork::Follow { .. } => Err(Error::permanent("a follower never ends")),
        }
    })
}

pub(super) async fn open_reader(repository: &Repository, backup: &BackupRef, holder: Uuid) -> Result<Reader, Error> {
    repository.reader(backup.cluster, BackupId(backup.id), backup.index, Some(holder)).await
}

/// Releases the job's hold before the job ends, so that the user's next command does not find it. After a failure, the
/// runner releases it.
async fn release(attempt: &Attempt, repository: &Repository, backup: &BackupRef) {
    let _ = repository.release(backup.cluster, BackupId(backup.id), attempt.job.id).await;
}

async fn back_up(
    attempt: &Attempt,
    repository: &Repository,
    snapshots: &[HeldSnapshot],
    scheduled: bool,
    is_final: bool,
) -> Result<Outcome, Error> {
    let (view, _) = attempt.read().await?;
    let mut volumes = Vec::new();
    let mut plan = None;
    for held in snapshots {
        let volume = volumes::find(&view, held.volume)?;
        let source: Arc<dyn Source> = Arc::new(SnapshotSource::open(attempt, volume, held).await?);
        volumes.push((convert::record(volume, view.backups.lineage(volume.id), held), source));
        plan = volume.snapshots.schedule.as_ref().map(|schedule| schedule.plan);
    }
    let request = BackupRequest { id: BackupId(attempt.job.id), cluster: view.id, is_final, scheduled, volumes };
    let backup = repository.backup(request, attempt, &attempt.progress).await?;
    let mut warnings = Vec::new();
    if attempt.progress.has_repaired() {
        warnings
            .push("lost or damaged data was uploaded again; check earlier backups with `cluster verify-backup`".into());
    }
    let mut has_expired = false;
    if let Some(plan) = plan.filter(|_| scheduled) {
        match delete_expired(repository, &backup, &plan).await {
            Ok(deleted) => has_expired = deleted,
            Err(error) => warnings.push(format!("expired backups remain: {error}")),
        }
    }
    Ok(Outcome { warning: joined(&warnings), has_expired, ..Outcome::default() })
}

fn joined(warnings: &[String]) -> Option<String> {
    (!warnings.is_empty()).then(|| warnings.join("; "))
}

/// Deletes the earlier scheduled backups of the same volumes that the plan does not keep. Returns whether there were any.
async fn delete_expired(repository: &Repository, newest: &Backup, plan: &Schedule) -> Result<bool, Error> {
    let volumes = |backup: &Backup| backup.volumes.iter().map(|volume| volume.id).collect::<BTreeSet<_>>();
    let listing = repository.list().await?;
    let mut own = vec![(newest.id.0, newest.volumes[0].snapshot.unix_ms)];
    for backup in listing.backups.iter().rev().filter(|it| it.scheduled && it.id != newest.id) {
        if backup.cluster == newest.cluster && volumes(backup) == volumes(newest) {
            own.push((backup.id.0, backup.volumes[0].snapshot.unix_ms));
        }
    }
    let expired = decide::expired(plan, &own);
    for &id in &expired {
        repository.delete(newest.cluster, BackupId(id), false).await?;
    }
    Ok(!expired.is_empty())
}

async fn restore(
    attempt: &Attempt,
    repository: &Repository,
    backup: &BackupRef,
    volume: VolumeId,
) -> Result<Outcome, Error> {
    let reader = open_reader(repository, backup, attempt.job.id).await?;
    let (view, checkpoint) = attempt.read().await?;
    let volume = attempt.client().open_raw(&volumes::find(&view, volume)?.name).await.map_err(classify)?;
    Filler::new(attempt, checkpoint).fill(0, &volume, &reader, Base::Zeroes).await?;
    volume.close().await.map_err(classify)?;
    release(attempt, repository, backup).await;
    let unprotected = "the repository is not writable, so the backup was not protected from deletion meanwhile";
    Ok(Outcome { warning: (!reader.is_protected()).then(|| unprotected.into()), ..Outcome::default() })
}

async fn verify(attempt: &Attempt, repository: &Repository, backup: &BackupRef) -> Result<Outcome, Error> {
    let result = open_reader(repository, backup, attempt.job.id).await?.verify(&attempt.progress).await?;
    release(attempt, repository, backup).await;
    let Some(object) = result.damaged_objects.first() else { return Ok(Outcome::default()) };
    let next =
        if result.recorded { "the next backup uploads that data again" } else { "the damage could not be recorded" };
    let (bytes, count) = (size::show(result.damaged_bytes), result.damaged_objects.len());
    let cause = format!("{bytes} of the volume cannot be restored (damaged objects: {count}); {next}");
    Ok(Outcome { damage: Some(format!("object {object} is missing or damaged, and {cause}")), ..Outcome::default() })
}

async fn prune(
    attempt: &Attempt,
    repository: &Repository,
    cluster: ClusterId,
    delete: Option<&BackupRef>,
    force: bool,
) -> Result<Outcome, Error> {
    let mut warnings = Vec::new();
    if let Some(backup) = delete {
        // B1: only the backup's cluster knows its running jobs.
        let is_own = backup.cluster == cluster;
        let coordinator = is_own.then_some::<&dyn Coordinator>(attempt);
        let readers = repository.delete_in_job(backup.cluster, BackupId(backup.id), force, coordinator).await?;
        if !is_own {
            let warning = Some(format!("its space is freed when cluster {} prunes the repository", backup.cluster));
            return Ok(Outcome { warning, freed_bytes: Some(0), ..Outcome::default() });
        }
        if readers > 0 {
            warnings.push(
                "its data stays for as long as a restore or a standby reads it; if that reader is lost, repeat the \
                 command with the backup's id and --force"
                    .into(),
            );
        }
    }
    let pruned = repository.prune(cluster, attempt, &attempt.progress).await?;
    if let (None, Some(id)) = (delete, pruned.held_backups.first()) {
        let (count, name) = (pruned.held_backups.len(), &attempt.job.repository);
        warnings.push(format!(
            "deleted backups that are still in use: {count}; if the reader is lost, run `cluster delete-backup \
             {name}/VOLUME@{id} --force`"
        ));
    }
    let mut damage = pruned.damaged_objects.first().map(|object| {
        format!(
            "some backups cannot be restored, and `cluster verify-backup` shows which; make new ones, and delete those \
             (missing or damaged objects: {}, such as {object})",
            pruned.damaged_objects.len()
        )
    });
    if delete.is_some() {
        // The cluster forgets a deleted backup only if its job succeeds.
        warnings.extend(damage.take());
    }
    Ok(Outcome { warning: joined(&warnings), damage, freed_bytes: Some(pruned.freed_bytes), ..Outcome::default() })
}
