//! One gateway's attempt at a job, under one epoch (B2). It reports progress, and repeats the work
//! after a transient error. Every repetition resumes at the job's checkpoint.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use client_backup::{BackupId, Coordinator, Error, Progress, Reply, Repository, convert};
use client_control::control::{ControlClient, ControlError, ViewReceiver};
use client_session::api::Client;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::{Repositories, decide, follow, work};

/// Each report of progress is a raft entry.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest and the longest pause after an error. It doubles each time.
const RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));

/// What the attempts of one gateway share.
pub(super) struct Context {
    pub control: ControlClient,
    pub repositories: Repositories,
    pub views: ViewReceiver,
    /// Changes when a command has used a repository, which ends the attempts' pauses.
    pub asked: watch::Receiver<()>,
    /// Limits the standby groups that are updated at once.
    pub updates: Semaphore,
}

pub(super) struct Attempt {
    pub context: Arc<Context>,
    /// The job as it was when the attempt began.
    pub job: BackupJob,
    pub progress: Progress,
    failure: Mutex<Option<LastFailure>>,
    failure_changed: Notify,
}

/// The last error. It is reported until the work gets further than `done_bytes`.
struct LastFailure {
    failure: JobFailure,
    done_bytes: u64,
}

/// The result of work that has run to its end.
#[derive(Default)]
pub(super) struct Outcome {
    pub warning: Option<String>,
    pub has_expired: bool,
    pub freed_bytes: Option<u64>,
    /// Verification or pruning has found this, so the job counts as failed.
    pub damage: Option<String>,
}

impl Attempt {
    pub fn new(context: Arc<Context>, job: BackupJob) -> Self {
        let failure = Mutex::new(job.failure.clone().map(|failure| LastFailure {
            failure,
            done_bytes: job.progress.done_bytes,
        }));
        Self {
            context,
            job,
            progress: Progress::default(),
            failure,
            failure_changed: Notify::new(),
        }
    }

    pub async fn run(self) {
        let end = tokio::select! {
            end = Box::pin(self.work()) => end,
            () = self.report_progress() => None,
        };
        let Some(end) = end else { return };
        // The runner aborts this task once the job has ended.
        while self
            .report(end.clone())
            .await
            .is_err_and(|error| error.is_transient())
        {
            sleep(RETRY.0).await;
        }
    }

    /// Returns the last report, or `None` if the attempt is superseded.
    async fn work(&self) -> Option<JobStep> {
        let job = short_id(self.job.id);
        let is_follower = matches!(self.job.work, JobWork::Follow { .. });
        let mut asked = self.context.asked.clone();
        let mut pause = RETRY.0;
        let mut is_stuck = false;
        loop {
            asked.mark_unchanged();
            let result = if is_follower {
                follow::follow(self, is_stuck).await
            } else {
                work::run(self).await
            };
            let error = match result {
                Ok(Outcome {
                    damage: Some(message),
                    ..
                }) => {
                    return Some(JobStep::Failed(JobFailure {
                        kind: FailureKind::Damaged,
                        message,
                    }));
                }
                Ok(Outcome {
                    warning,
                    has_expired,
                    freed_bytes,
                    ..
                }) => {
                    tracing::info!(job, "job done");
                    let mut progress = self.measure();
                    progress.done_bytes = progress.total_bytes;
                    progress.transferred_bytes = freed_bytes.unwrap_or(progress.transferred_bytes);
                    return Some(JobStep::Done {
                        progress,
                        warning,
                        has_expired,
                    });
                }
                Err(Error::Superseded) => return None,
                Err(error) if decide::is_retried(&self.job.work, &error) => error,
                Err(error) => {
                    tracing::error!(job, %error, "job failed");
                    return Some(JobStep::Failed(convert::failure(&error)));
                }
            };
            is_stuck = error.is_damage() || matches!(error, Error::UnknownBackup(_));
            let previous = self.failure().replace(LastFailure {
                failure: convert::failure(&error),
                done_bytes: self.measure().done_bytes,
            });
            self.failure_changed.notify_one();
            if previous.is_none() {
                tracing::warn!(job, %error, "job interrupted; retrying");
                pause = RETRY.0;
            }
            let _ = timeout(pause, asked.changed()).await;
            pause = (pause * 2).min(RETRY.1);
        }
    }

    fn failure(&self) -> MutexGuard<'_, Option<LastFailure>> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn clear_failure(&self) {
        *self.failure() = None;
        self.failure_changed.notify_one();
    }

    /// Reports why a follower has nothing to apply.
    pub fn set_stall(&self, message: String) {
        *self.failure() = Some(LastFailure {
            failure: JobFailure {
                kind: FailureKind::Behind,
                message,
            },
            done_bytes: u64::MAX,
        });
        self.failure_changed.notify_one();
    }

    /// Withdraws that report, and leaves any other failure.
    pub fn clear_stall(&self) {
        self.failure()
            .take_if(|last| last.failure.kind == FailureKind::Behind);
        self.failure_changed.notify_one();
    }

    fn measure(&self) -> JobProgress {
        let total_bytes = self.progress.total_bytes();
        let done_bytes = self.progress.done_bytes();
        let transferred_bytes =
            self.job.progress.transferred_bytes + self.progress.transferred_bytes();
        if total_bytes == 0 {
            self.job.progress
        } else {
            JobProgress {
                total_bytes,
                done_bytes,
                transferred_bytes,
            }
        }
    }

    /// Returns once the attempt is superseded.
    async fn report_progress(&self) {
        let mut reported = JobStep::Progress {
            progress: self.job.progress,
            failure: self.job.failure.clone(),
        };
        loop {
            let _ = timeout(REPORT_INTERVAL, self.failure_changed.notified()).await;
            let progress = self.measure();
            self.failure()
                .take_if(|last| progress.done_bytes > last.done_bytes);
            let failure = self.failure().as_ref().map(|last| last.failure.clone());
            let step = JobStep::Progress { progress, failure };
            if step == reported {
                continue;
            }
            match self.report(step.clone()).await {
                Ok(()) => reported = step,
                Err(Error::Superseded) => return,
                Err(_) => {}
            }
        }
    }

    pub async fn report(&self, step: JobStep) -> Result<(), Error> {
        let gateway = self.job.gateway.clone().unwrap_or_default();
        let report = JobReport {
            job: self.job.id,
            gateway,
            epoch: self.job.epoch,
            step,
        };
        let control = self.context.control.with_codes();
        let Err(error) = control.report_job(&report).await else {
            return Ok(());
        };
        match (error.refusal(), &error) {
            (
                Some(
                    Refusal::WrongState {
                        kind: ObjectKind::Job,
                        ..
                    }
                    | Refusal::NotFound {
                        kind: ObjectKind::Job,
                        ..
                    },
                ),
                _,
            ) => Err(Error::Superseded),
            // Only the explanation says why no replica can move to make room.
            (Some(Refusal::NoSpace { .. }), ControlError::Explained(explanation)) => {
                Err(Error::transient(explanation.cause()))
            }
            _ => Err(Error::transient(&error)),
        }
    }

    /// Reports what the job has learnt, if the cluster's level can store it.
    pub async fn report_findings(&self, findings: &[BackupFinding]) -> Result<(), Error> {
        let level = self.context.views.borrow().feature_level;
        if level < FeatureLevel::BACKUP_VERIFICATION {
            return Ok(());
        }
        for part in findings.chunks(MAX_REPORTED_FINDINGS) {
            self.report(JobStep::Found(part.to_vec())).await?;
        }
        Ok(())
    }

    /// The current metadata, confirmed by a quorum, and the job's checkpoint in it.
    pub async fn read(&self) -> Result<(ClusterView, Option<String>), Error> {
        let (status, checkpoint) = self.read_status().await?;
        Ok((status.view, checkpoint))
    }

    /// Like [`Self::read`], with what the leader observes.
    pub async fn read_status(&self) -> Result<(ClusterStatus, Option<String>), Error> {
        let status = self
            .context
            .control
            .status(false)
            .await
            .map_err(Error::transient)?;
        let job = status
            .view
            .backups
            .job(self.job.id)
            .filter(|job| job.state.is_active() && job.epoch == self.job.epoch);
        let checkpoint = job.ok_or(Error::Superseded)?.checkpoint.clone();
        Ok((status, checkpoint))
    }

    /// Opens the job's repository, or reports that it has vanished.
    pub async fn repository(&self) -> Result<Repository, Error> {
        let opened = self.context.repositories.open(&self.job.repository).await;
        if matches!(opened, Err(Error::Vanished { .. } | Error::NoBucket(_)))
            && self.keeps_evidence()
        {
            self.report(JobStep::RepositoryMissing).await?;
        }
        Ok(opened?.with_limit(self.job.limit))
    }

    /// Whether the cluster's level lets it record missing and deleted backups.
    pub fn keeps_evidence(&self) -> bool {
        self.context.views.borrow().feature_level >= FeatureLevel::REPOSITORY_EVIDENCE
    }

    /// The library client through which the attempt uses volumes.
    pub fn client(&self) -> Client {
        Client::for_job(
            &self.context.control,
            self.context.views.borrow().id,
            self.job.client_name(),
        )
    }
}

impl Coordinator for Attempt {
    fn load(&self) -> Reply<'_, Option<String>> {
        Box::pin(async move { Ok(self.read().await?.1) })
    }

    fn save<'a>(&'a self, previous: Option<&'a str>, next: &'a str) -> Reply<'a, ()> {
        Box::pin(self.report(JobStep::Checkpoint {
            previous: previous.map(Into::into),
            next: next.into(),
        }))
    }

    fn running(&self) -> Reply<'_, BTreeSet<BackupId>> {
        Box::pin(async move {
            let (view, _) = self.read().await?;
            let backups = view
                .backups
                .active_jobs()
                .filter(|job| matches!(job.work, JobWork::Backup { .. }));
            Ok(backups.map(|job| BackupId(job.id)).collect())
        })
    }

    fn reader_holds(&self) -> Reply<'_, BTreeSet<(BackupId, Uuid)>> {
        Box::pin(async move {
            let (view, _) = self.read().await?;
            Ok(decide::holds(&view)
                .into_iter()
                .map(|hold| (BackupId(hold.backup), hold.holder))
                .collect())
        })
    }

    fn last_backups(&self) -> Reply<'_, BTreeSet<BackupId>> {
        Box::pin(async move {
            let (view, _) = self.read().await?;
            let ids = view.backups.last_backups(&self.job.repository);
            Ok(ids.into_iter().map(BackupId).collect())
        })
    }
}
