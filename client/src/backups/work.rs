//! The jobs that end by themselves: backup, restore, verification, and deletion with pruning.

use std::collections::BTreeSet;
use std::sync::Arc;

use client_backup::{Backup, BackupId, BackupRequest, Base, Error, Reader, Reply, Repository, Source, convert};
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
    let Some(plan) = plan.filter(|_| scheduled) else { return Ok(Outcome::default()) };
    Ok(match delete_expired(repository, &backup, &plan).await {
        Ok(has_expired) => Outcome { has_expired, ..Outcome::default() },
        Err(error) => Outcome { warning: Some(format!("expired backups remain: {error}")), ..Outcome::default() },
    })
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
    let mut warning = None;
    if let Some(backup) = delete {
        let readers = repository.delete(backup.cluster, BackupId(backup.id), force).await?;
        if backup.cluster != cluster {
            // B1: only that cluster knows its running jobs.
            let warning = Some(format!("its space is freed when cluster {} prunes the repository", backup.cluster));
            return Ok(Outcome { warning, freed_bytes: Some(0), ..Outcome::default() });
        }
        warning = (readers > 0).then(|| "its data stays for as long as a restore or a standby reads it".into());
    }
    let pruned = repository.prune(cluster, attempt, &attempt.progress).await?;
    Ok(Outcome { warning, freed_bytes: Some(pruned.freed_bytes), ..Outcome::default() })
}
