//! The queue of backup jobs, and what their outcomes leave in the records.

use uuid::Uuid;

use super::*;

impl BackupState {
    pub(crate) fn check_new_job(
        &self,
        id: Uuid,
        repository: &str,
        limit: Option<u64>,
    ) -> Result<(), Refused> {
        self.repository(repository)?;
        check_limit(limit)?;
        if self.state.job(id).is_some() {
            return Err(Refusal::AlreadyExists {
                kind: ObjectKind::Job,
                name: short_id(id),
            }
            .into());
        }
        if self.state.active_jobs().count() >= MAX_ACTIVE_JOBS {
            return Err(OverLimit::BackupJobs {
                most: MAX_ACTIVE_JOBS,
            }
            .into());
        }
        Ok(())
    }

    pub(crate) fn queue_job(
        &mut self,
        id: Uuid,
        repository: String,
        work: JobWork,
        limit: Option<u64>,
        unix_ms: u64,
    ) {
        self.state.jobs.push(BackupJob {
            id,
            repository,
            work,
            limit,
            state: JobState::Waiting,
            epoch: 0,
            gateway: None,
            checkpoint: None,
            progress: JobProgress::default(),
            failure: None,
            warning: None,
            created_unix_ms: unix_ms,
            updated_unix_ms: unix_ms,
        });
    }

    /// Drops the waiting scheduled backups that `work` replaces.
    pub(crate) fn drop_waiting_scheduled(&mut self, repository: &str, work: &JobWork) {
        self.state.jobs.retain(|job| {
            let is_same = matches!(
                job.work,
                JobWork::Backup {
                    scheduled: true,
                    ..
                }
            ) && job.repository == repository
                && job.work.volumes() == work.volumes();
            !(is_same && job.state == JobState::Waiting)
        });
    }

    /// The job, unless it has ended.
    pub(crate) fn job_mut(&mut self, id: Uuid) -> Result<&mut BackupJob, Refused> {
        let found = self.state.jobs.iter_mut().find(|job| job.id == id);
        let job = found.ok_or_else(|| Refused::not_found(ObjectKind::Job, short_id(id)))?;
        if job.state.is_active() {
            Ok(job)
        } else {
            Err(job_is(id, JobIs::Ended(job.state)))
        }
    }

    /// Ends a job, and forgets the job that ended first if too many have ended. Returns the job,
    /// unless it had already ended.
    pub(crate) fn end_job(&mut self, id: Uuid, state: JobState, unix_ms: u64) -> Option<BackupJob> {
        let job = self.job_mut(id).ok()?;
        job.state = state;
        job.checkpoint = None;
        job.updated_unix_ms = unix_ms;
        let ended = job.clone();
        let jobs = &mut self.state.jobs;
        let others: Vec<_> = jobs
            .iter()
            .filter(|job| !job.state.is_active() && job.id != id)
            .collect();
        if others.len() >= MAX_ENDED_JOBS {
            let oldest = others
                .into_iter()
                .min_by_key(|job| job.updated_unix_ms)
                .map(|job| job.id);
            jobs.retain(|job| Some(job.id) != oldest);
        }
        Some(ended)
    }

    pub(crate) fn record_failure(
        &mut self,
        work: &JobWork,
        repository: &str,
        failure: Option<&JobFailure>,
    ) {
        for snapshot in work.snapshots() {
            self.record(snapshot.volume, repository).failure = failure.cloned();
        }
    }

    /// Returns the snapshots that the records no longer hold.
    pub(crate) fn record_success(&mut self, job: &BackupJob, unix_ms: u64) -> Vec<HeldSnapshot> {
        let mut replaced = Vec::new();
        match &job.work {
            JobWork::Backup { snapshots, .. } => {
                for snapshot in snapshots {
                    let record = self.record(snapshot.volume, &job.repository);
                    record.failure = None;
                    record.is_missing = false;
                    replaced.extend(record.last.replace(LastBackup {
                        id: job.id,
                        snapshot: snapshot.clone(),
                    }));
                }
            }
            JobWork::Restore { .. }
            | JobWork::Verify { .. }
            | JobWork::VerifyRepository { .. }
            | JobWork::Follow { .. } => {}
            JobWork::Prune { delete, .. } => {
                let deleted = delete.as_ref().map(|backup| backup.id);
                for record in self
                    .state
                    .records
                    .iter_mut()
                    .filter(|record| record.repository == job.repository)
                {
                    replaced.extend(record.last.take_if(|last| Some(last.id) == deleted));
                }
                let repository = self.state.repositories.entry(job.repository.clone());
                repository.and_modify(|repository| repository.pruned_unix_ms = Some(unix_ms));
            }
        }
        replaced.into_iter().map(|last| last.snapshot).collect()
    }
}

pub(crate) fn job_is(id: Uuid, state: JobIs) -> Refused {
    Refused::Job { id, state }
}
