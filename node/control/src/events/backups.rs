//! The events of backups: administrative requests in words, and the outcomes of jobs.

use proto_cluster::cluster::Severity::{Error, Info, Warning};
use proto_cluster::cluster::*;

/// Describes a request, with the names that `view` gives its volumes.
pub(super) fn describe(request: &BackupRequest, view: &ClusterView) -> ClusterEvent {
    let message = match request {
        BackupRequest::AddRepository {
            name,
            location,
            gateways,
            ..
        } => {
            format!(
                "added repository {name} at {location} on {}",
                Vec::from_iter(gateways.clone()).join(", ")
            )
        }
        BackupRequest::MoveRepository { name, location, .. } => {
            format!("moved repository {name} to {location}")
        }
        BackupRequest::RemoveRepository { name } => format!("removed repository {name}"),
        BackupRequest::SetSchedule {
            volumes,
            repository: Some(repository),
            ..
        } => {
            format!(
                "scheduled backups of {} to {repository}",
                view.volume_names(volumes)
            )
        }
        BackupRequest::SetSchedule { volumes, .. } => {
            format!(
                "ended the scheduled backups of {}",
                view.volume_names(volumes)
            )
        }
        BackupRequest::Submit {
            job,
            repository,
            task,
            ..
        } => {
            let what = match task {
                JobTask::Backup { snapshots, .. } => {
                    let volumes: Vec<_> =
                        snapshots.iter().map(|snapshot| snapshot.volume).collect();
                    format!("back up {} to {repository}", view.volume_names(&volumes))
                }
                JobTask::Restore { backup, spec } => {
                    format!("restore {repository}/{} as {}", backup.name, spec.name)
                }
                JobTask::Follow { sources } => {
                    let volumes: Vec<_> = sources.iter().map(|source| source.volume).collect();
                    format!(
                        "keep {} as a standby of {repository}",
                        view.volume_names(&volumes)
                    )
                }
                JobTask::Verify { backup } => format!("verify {repository}/{}", backup.name),
                JobTask::VerifyRepository { .. } => format!("verify {repository}"),
                JobTask::Prune {
                    delete: Some(backup),
                    ..
                } => format!("delete {repository}/{}", backup.name),
                JobTask::Prune { delete: None, .. } => format!("prune {repository}"),
            };
            format!("asked to {what} (job {})", short_id(*job))
        }
        BackupRequest::Cancel { job } => format!("cancelled job {}", short_id(*job)),
        BackupRequest::Demote { volumes, .. } => format!("demoted {}", view.volume_names(volumes)),
        BackupRequest::Promote { volume, .. } => {
            format!("promoted {}", view.volume_names(&[*volume]))
        }
        BackupRequest::SetVerification { repository, plan } => match plan.every_ms {
            Some(_) => format!("changed the scheduled verification of {repository}"),
            None => format!("turned off the scheduled verification of {repository}"),
        },
        BackupRequest::RecordDrill {
            volume, repository, ..
        } => {
            format!(
                "ran a restore drill of {} from {repository}",
                view.volume_names(&[*volume])
            )
        }
        BackupRequest::SetMaxLag { volume, .. } => {
            format!(
                "changed the lag threshold of standby {}",
                view.volume_names(&[*volume])
            )
        }
    };
    ClusterEvent::new(Info, EventKind::Command, message)
}

/// The jobs that have ended or begun to fail between two views. A schedule's successes are too many
/// to list.
pub(super) fn between<'a>(
    old: &'a ClusterView,
    new: &'a ClusterView,
) -> impl Iterator<Item = ClusterEvent> + 'a {
    new.backups.jobs.iter().filter_map(|job| {
        let before = old.backups.job(job.id);
        if before.is_some_and(|before| !before.state.is_active()) {
            return None;
        }
        let is_pruning = matches!(job.work, JobWork::Prune { delete: None, .. });
        let is_routine = is_pruning
            || job.work.is_scheduled_round()
            || matches!(
                job.work,
                JobWork::Backup {
                    scheduled: true,
                    ..
                }
            );
        // `status` shows a pruning's failure for as long as it lasts.
        let is_known = |failure: &JobFailure| {
            is_pruning
                && old
                    .repository_marks(&job.repository)
                    .pruning
                    .as_ref()
                    .is_some_and(|it| it.1 == *failure)
        };
        let (severity, outcome) = match (job.state, &job.failure, &job.warning) {
            (JobState::Failed, Some(failure), _) if is_known(failure) => return None,
            (JobState::Failed, Some(failure), _) => (Error, format!("failed: {}", failure.message)),
            (JobState::Running, Some(failure), _)
                if before.is_none_or(|before| before.failure.is_none()) =>
            {
                (Warning, format!("is being retried: {}", failure.message))
            }
            (JobState::Done, _, Some(warning)) => (Warning, format!("is complete, but {warning}")),
            (JobState::Done, ..) if !is_routine => (Info, "is complete".to_owned()),
            _ => return None,
        };
        let event = ClusterEvent::new(
            severity,
            EventKind::Backup,
            format!("the {} {outcome}", new.job_title(job)),
        );
        let volume = job
            .work
            .volumes()
            .first()
            .and_then(|id| new.volume(*id))
            .map(|volume| volume.name.clone());
        let code = job.failure.as_ref().map(|failure| match failure.kind {
            FailureKind::Promoted => ReasonCode::VolumeSuperseded,
            FailureKind::Damaged => ReasonCode::BackupFailing,
            _ if job.work.is_scheduled_round() => ReasonCode::BackupUnverified,
            _ => ReasonCode::BackupFailing,
        });
        Some(ClusterEvent {
            volume,
            code,
            ..event
        })
    })
}
