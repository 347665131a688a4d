//! Starts, awaits and cancels jobs, and schedules backups. A job runs on a gateway, and does not
//! depend on its caller.

use proto_base::id::{ClusterId, VolumeId};
use proto_base::text::printable;
use proto_cluster::cluster::*;
use proto_cluster::wall_clock::compact_utc;
use uuid::Uuid;

use super::locks::check_lock;
use super::{BackupName, able_gateways, repository};
use crate::admin::jobs::growth_words;
use crate::admin::snapshots::group;
use crate::admin::{Admin, CreateSnapshot, Error, ErrorKind, NewName, Operation, Result, Step};

/// The fewest digits by which a job can be named.
const MIN_ID_DIGITS: usize = 4;

/// A request for one backup of a volume, or of several at one moment.
#[derive(Clone, Debug)]
pub struct BackupVolumes {
    pub volumes: Vec<String>,
    pub repository: String,
    /// A snapshot that all of the volumes have. `None` takes one, which stays until the next
    /// backup.
    pub snapshot: Option<String>,
    /// Bytes per second.
    pub limit: Option<u64>,
}

/// The job whose id begins with `id`.
pub fn find_job<'a>(view: &'a ClusterView, id: &str) -> Result<&'a BackupJob> {
    let digits = id.replace('-', "").to_ascii_lowercase();
    let mut found = view
        .backups
        .jobs
        .iter()
        .filter(|job| job.id.simple().to_string().starts_with(&digits));
    match (found.next(), found.next()) {
        (Some(job), None) if digits.len() >= MIN_ID_DIGITS => Ok(job),
        (Some(_), _) => {
            Err(ErrorKind::Usage.error(format!("{:?} is too short to name a job", printable(id))))
        }
        (None, _) => {
            Err((&Refusal::not_found(ObjectKind::Job, format!("{:.64}", printable(id)))).into())
        }
    }
}

/// Refuses a limit before anything has been done for its job.
pub(super) fn check_limit(limit: Option<u64>) -> Result {
    if limit.is_some_and(|limit| limit < MIN_JOB_LIMIT) {
        return Err(Error::usage(BadValue::UnsentJobLimit.into()));
    }
    Ok(())
}

/// Refuses a further job before anything has been done for it.
pub(super) fn check_room_for_job(backups: &Backups) -> Result {
    if backups.active_jobs().count() < MAX_ACTIVE_JOBS {
        return Ok(());
    }
    let error = ErrorKind::Invalid.error(format!("{MAX_ACTIVE_JOBS} jobs have not ended"));
    Err(error
        .because(RefusalCode::LimitReached)
        .step(NextStep::RemoveSome {
            objects: Objects::Jobs,
        }))
}

/// Whether a failed request has certainly not taken effect.
pub(super) fn is_definite(error: &Error) -> bool {
    error.kind != ErrorKind::Unavailable
        || error
            .reason
            .is_some_and(|reason| reason != RefusalCode::Unavailable)
}

/// How far a job has come, and what it waits for.
pub(super) fn step_of(status: &ClusterStatus, job: &BackupJob) -> Step {
    let obstacle = match (
        able_gateways(status, &job.repository),
        status.view.backups.predecessor(job),
        &job.failure,
    ) {
        (Err(error), ..) => Some(format!("waiting: {}", error.message)),
        (_, Some(earlier), _) => Some(format!("waiting for job {}", short_id(earlier.id))),
        (.., Some(failure)) => Some(format!("retrying: {}", failure.message)),
        _ if job.state == JobState::Waiting => Some("waiting for its turn".to_owned()),
        _ => growth_words(&status.view, job),
    };
    Step::Transferring {
        done_bytes: job.progress.done_bytes,
        total_bytes: job.progress.total_bytes,
        obstacle,
    }
}

/// The request that sends the volume's scheduled backups where `backups` has them go.
pub(super) fn previous_schedule(backups: &Backups, volume: VolumeId) -> BackupRequest {
    let record = backups
        .records_of(volume)
        .find(|record| record.schedule.is_some());
    let repository = record.map(|it| it.repository.clone());
    let limit = record.and_then(|it| it.schedule?.limit);
    BackupRequest::SetSchedule {
        volumes: vec![volume],
        repository,
        limit,
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BackupKind {
    Regular,
    /// The last backup of a primary that is being demoted.
    Final,
}

impl Admin {
    pub(super) async fn submit(
        &self,
        repository: &str,
        limit: Option<u64>,
        task: JobTask,
    ) -> Result<Uuid> {
        let job = Uuid::new_v4();
        self.change_backups(BackupRequest::Submit {
            job,
            repository: repository.into(),
            limit,
            task,
        })
        .await?;
        Ok(job)
    }

    /// Snapshots the volumes, and starts their backup. Returns the job's id, which is also the
    /// backup's.
    pub fn backup_volumes(&self, request: BackupVolumes) -> Operation<'_, Uuid> {
        self.backup_and_lock(request, None)
    }

    /// Like [`Self::backup_volumes`], and the job locks the backup until that time.
    pub fn backup_and_lock(
        &self,
        request: BackupVolumes,
        keep_until_unix_ms: Option<u64>,
    ) -> Operation<'_, Uuid> {
        Box::pin(async move {
            let started = self
                .start_backup(&request, BackupKind::Regular, keep_until_unix_ms)
                .await;
            started.map_err(|error| {
                error.while_doing(&format!("backing up {}", request.volumes.join(", ")))
            })
        })
    }

    pub(super) async fn start_backup(
        &self,
        request: &BackupVolumes,
        kind: BackupKind,
        keep_until_unix_ms: Option<u64>,
    ) -> Result<Uuid> {
        let is_final = kind == BackupKind::Final;
        check_limit(request.limit)?;
        let status = self.backup_status().await?;
        able_gateways(&status, &request.repository)?;
        check_room_for_job(&status.view.backups)?;
        keep_until_unix_ms.map_or(Ok(()), |until_unix_ms| {
            check_lock(&status, &request.repository, until_unix_ms)
        })?;
        let volumes = group(&status, &request.volumes)?;
        if let Some(standby) = volumes
            .iter()
            .find(|it| !is_final && status.view.backups.standby_of(it.id).is_some())
        {
            let error =
                ErrorKind::WrongState.error(format!("volume {} is a standby", standby.name));
            return Err(error
                .because(RefusalCode::Standby)
                .next("back up its primary, or promote it first"));
        }
        let name = match &request.snapshot {
            Some(name) => name.clone(),
            None => {
                self.take_named_snapshot(&status, &request.volumes, "backup")
                    .await?
            }
        };
        let snapshots: Vec<_> = volumes
            .iter()
            .map(|it| SnapshotRef {
                volume: it.id,
                name: name.clone(),
            })
            .collect();
        let is_temporary = request.snapshot.is_none();
        let task = JobTask::Backup {
            snapshots: snapshots.clone(),
            is_temporary,
            is_final,
            keep_until_unix_ms,
        };
        let submitted = self.submit(&request.repository, request.limit, task).await;
        if submitted.is_err() && is_temporary {
            // This is refused if the job exists after all.
            let _ = self.control.delete_snapshots(snapshots).await;
        }
        submitted
    }

    /// Takes a snapshot named after `purpose` and the time, and returns its name.
    pub(super) async fn take_named_snapshot(
        &self,
        status: &ClusterStatus,
        volumes: &[String],
        purpose: &str,
    ) -> Result<String> {
        let name = NewName::Suggested(format!("{purpose}-{}", compact_utc(status.now_unix_ms)));
        let request = CreateSnapshot {
            volumes: volumes.to_vec(),
            name,
            keep_until_unix_ms: None,
            labels: Labels::new(),
        };
        let plan = self.plan_snapshot(request).await?;
        Ok(self.create_snapshot(&plan).await?.name)
    }

    /// Starts to download and check one volume of a backup. The job fails if it finds damage.
    pub fn verify_backup<'a>(
        &'a self,
        name: &'a BackupName,
        limit: Option<u64>,
    ) -> Operation<'a, Uuid> {
        Box::pin(async move {
            check_limit(limit)?;
            let backup = self.find_own_backup(name).await?.backup;
            self.submit(&name.repository, limit, JobTask::Verify { backup })
                .await
        })
    }

    /// Starts to delete a backup with all its volumes, and to free its space. `force` also frees
    /// what readers still hold.
    pub fn delete_backup<'a>(&'a self, name: &'a BackupName, force: bool) -> Operation<'a, Uuid> {
        Box::pin(async move {
            let delete = Some(self.find_deletable(name).await?);
            self.submit(
                &name.repository,
                None,
                JobTask::Prune {
                    cluster: self.cluster_id,
                    delete,
                    force,
                },
            )
            .await
        })
    }

    /// Starts to delete expired backups, and to free the space of deleted ones: this cluster's, or
    /// those of a `cluster` that no longer exists (B1).
    pub fn prune_repository<'a>(
        &'a self,
        name: &'a str,
        cluster: Option<ClusterId>,
        limit: Option<u64>,
    ) -> Operation<'a, Uuid> {
        Box::pin(async move {
            check_limit(limit)?;
            able_gateways(&self.backup_status().await?, name)?;
            let cluster = cluster.unwrap_or(self.cluster_id);
            self.submit(
                name,
                limit,
                JobTask::Prune {
                    cluster,
                    delete: None,
                    force: false,
                },
            )
            .await
        })
    }

    /// Waits until a job has ended, and fails unless it is done. The wait has no time limit, and
    /// abandoning it does not stop the job.
    pub fn wait_job(&self, id: Uuid) -> Operation<'_, BackupJob> {
        Box::pin(async move {
            let mut poller = self.poller();
            loop {
                let status = poller.status().await?;
                let job = find_job(&status.view, &id.to_string())?;
                let title = status.view.job_title(job);
                let error: Error = match (job.state, job.failure.clone()) {
                    (JobState::Done, _) => return Ok(job.clone()),
                    (JobState::Waiting | JobState::Running, _) => {
                        poller.progress.report(title, step_of(&status, job));
                        continue;
                    }
                    (JobState::Failed, Some(failure)) => failure.into(),
                    _ => ErrorKind::Interrupted.error("the job was cancelled"),
                };
                return Err(error.while_doing(&title));
            }
        })
    }

    /// Ends a job. A cancelled restore leaves its volume incomplete, and a standby is no longer
    /// updated.
    pub fn cancel_job<'a>(&'a self, id: &'a str) -> Operation<'a, BackupJob> {
        Box::pin(async move {
            let job = find_job(&self.backup_status().await?.view, id)?.clone();
            self.change_backups(BackupRequest::Cancel { job: job.id })
                .await?;
            Ok(BackupJob {
                state: JobState::Cancelled,
                ..job
            })
        })
    }

    /// Like [`Self::set_schedule`], and backs up each scheduled snapshot to the repository `to`.
    /// The schedule's rules also say which of those backups are kept.
    pub fn set_backup_schedule<'a>(
        &'a self,
        names: &'a [String],
        schedule: Option<Schedule>,
        to: Option<&'a str>,
        limit: Option<u64>,
    ) -> Operation<'a> {
        Box::pin(async move {
            let Some(plan) = schedule else {
                return self.set_schedule(names, None).await;
            };
            plan.check().map_err(Error::usage)?;
            check_limit(limit)?;
            let status = self.status().await?;
            to.map(|name| repository(&status, name)).transpose()?;
            let volumes: Vec<VolumeId> = group(&status, names)?
                .iter()
                .map(|volume| volume.id)
                .collect();
            let is_scheduled = |record: &BackupRecord| {
                record.schedule.is_some() && volumes.contains(&record.volume)
            };
            if to.is_none() && !status.view.backups.records.iter().any(is_scheduled) {
                return self.set_schedule(names, schedule).await;
            }
            self.check_layouts(&status, &group(&status, names)?).await?;
            // This comes first, because a new schedule takes its first snapshot at once.
            let request = BackupRequest::SetSchedule {
                volumes: volumes.clone(),
                repository: to.map(Into::into),
                limit,
            };
            self.change_backups(request)
                .await
                .map_err(|error| error.while_doing("setting the schedule"))?;
            let set = self.set_schedule(names, schedule).await;
            // Without an answer, the new schedule may be in force.
            if set.as_ref().is_err_and(is_definite) {
                for volume in volumes {
                    let _ = self
                        .change_backups(previous_schedule(&status.view.backups, volume))
                        .await;
                }
            }
            set
        })
    }
}
