//! Follows the metadata: starts and stops this gateway's jobs, and cleans up after jobs, volumes
//! and repositories.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use client_admin::admin::state::{is_new, is_up};
use client_backup::{BackupId, Error};
use client_control::control::{ControlClient, ControlConfig, ViewReceiver};
use proto_cluster::cluster::{BackupJob, ClusterView, JobReport, JobStep, short_id};
use proto_placement::verdict::judge;
use rustix::process::{getpriority_process, setpriority_process};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::BackupHost;
use super::attempt::{Attempt, Context};
use super::decide::{self, Hold};

/// The interval between checks for jobs whose gateway is down or cut off.
const REVIEW_INTERVAL: Duration = Duration::from_secs(2);
/// Added to the nice value of the jobs' threads, so that they yield to the volumes' threads.
const NICENESS: i32 = 5;
/// The threads that transfer, and the most threads that compress or wait for files.
const WORKER_THREADS: usize = 2;
const MAX_BLOCKING_THREADS: usize = 32;
/// Standby groups that a gateway updates at once. Further ones wait.
const MAX_UPDATES: usize = 2;
/// A hold that cannot be released in this many attempts stays until `delete-backup --force`.
const RELEASE_ATTEMPTS: u32 = 60;
const RELEASE_RETRY: Duration = Duration::from_secs(60);
/// The interval between renewals of the holds on deleted backups. Such a hold expires after 30 days
/// (B5).
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);

/// Starts the tasks. Dropping the result ends them and the jobs, which any gateway may then resume.
pub(crate) fn start(host: &Arc<BackupHost>, views: &ViewReceiver) -> JoinSet<()> {
    let _ = host.views.set(views.clone());
    let mut tasks = JoinSet::new();
    tasks.spawn(
        Runner {
            host: host.clone(),
            views: views.clone(),
            threads: None,
            running: BTreeMap::new(),
        }
        .run(),
    );
    tasks.spawn(clean_up(host.clone(), views.clone()));
    tasks.spawn(renew_holds(host.clone(), views.clone()));
    tasks
}

struct Runner {
    host: Arc<BackupHost>,
    views: ViewReceiver,
    /// Started with the first job.
    threads: Option<JobThreads>,
    /// By job id.
    running: BTreeMap<Uuid, RunningAttempt>,
}

struct JobThreads {
    runtime: Runtime,
    context: Arc<Context>,
}

struct RunningAttempt {
    epoch: u64,
    task: JoinHandle<()>,
}

impl Runner {
    async fn run(mut self) {
        let mut next_review = Instant::now();
        loop {
            let view = self.views.borrow_and_update();
            self.running.retain(|id, RunningAttempt { epoch, task }| {
                if !view
                    .backups
                    .job(*id)
                    .is_some_and(|job| job.state.is_active() && job.epoch <= *epoch)
                {
                    task.abort();
                    return false;
                }
                !task.is_finished()
            });
            let is_review = Instant::now() >= next_review;
            if is_review {
                next_review = Instant::now() + REVIEW_INTERVAL;
            }
            for job in self.jobs_to_start(&view, is_review).await {
                self.start(job.clone()).await;
            }
            tokio::select! {
                () = self.views.changed() => {}
                () = sleep(REVIEW_INTERVAL), if view.backups.active_jobs().next().is_some() => {}
            }
        }
    }

    fn startable<'a>(
        &self,
        view: &'a ClusterView,
        is_down: impl Fn(&str) -> bool,
    ) -> Vec<&'a BackupJob> {
        let running = self.running.keys().copied().collect();
        let repositories = &self.host.repositories;
        decide::startable(
            view,
            &self.host.gateway,
            &running,
            |name| repositories.has(name),
            is_down,
        )
    }

    /// A review adds the jobs of the gateways that are down or cut off. The leader is asked only if
    /// this gateway could start a job.
    async fn jobs_to_start<'a>(
        &self,
        view: &'a ClusterView,
        is_review: bool,
    ) -> Vec<&'a BackupJob> {
        if self.startable(view, |_| is_review).is_empty() {
            return Vec::new();
        }
        let Ok(status) = self.host.control.status(false).await else {
            return Vec::new();
        };
        let own = &self.host.gateway;
        let verdicts = judge(&status.view, &status.network);
        let mut jobs = self.startable(view, |runner| {
            is_review
                && (!is_new(&status) && !is_up(&status, runner)
                    || decide::replaces_runner(view, &verdicts, own, runner))
        });
        jobs.retain(|job| {
            job.gateway.as_ref() == Some(own)
                || !decide::has_better_runner(view, &verdicts, own, job, |it| is_up(&status, it))
        });
        jobs
    }

    async fn start(&mut self, mut job: BackupJob) {
        if self.threads.is_none() {
            match start_threads(&self.host, &self.views) {
                Ok(threads) => self.threads = Some(threads),
                Err(error) => {
                    return tracing::error!(%error, "cannot start the threads for backup jobs");
                }
            }
        }
        let gateway = self.host.gateway.clone();
        let report = JobReport {
            job: job.id,
            gateway: gateway.clone(),
            epoch: job.epoch,
            step: JobStep::Start,
        };
        // Another gateway may have been quicker. After a lost answer, the next view shows whose job
        // it is.
        if self.host.control.report_job(&report).await.is_err() {
            return;
        }
        let Some(JobThreads { runtime, context }) = &self.threads else {
            return;
        };
        // The members may have been replaced since the last job.
        context.control.saw_view(&self.views.borrow());
        job.epoch = job.epoch.saturating_add(1);
        job.gateway = Some(gateway);
        tracing::info!(
            job = short_id(job.id),
            epoch = job.epoch,
            kind = job.work.kind(),
            "job started"
        );
        self.running.insert(
            job.id,
            RunningAttempt {
                epoch: job.epoch,
                task: runtime.spawn(Attempt::new(context.clone(), job).run()),
            },
        );
    }
}

impl Drop for Runner {
    fn drop(&mut self) {
        if let Some(JobThreads { runtime, .. }) = self.threads.take() {
            runtime.shutdown_background();
        }
    }
}

fn start_threads(host: &BackupHost, views: &ViewReceiver) -> io::Result<JobThreads> {
    // On Linux, both calls are about the calling thread. A thread that keeps its priority only
    // competes more.
    let nice = getpriority_process(None).unwrap_or(0) + NICENESS;
    let runtime = Builder::new_multi_thread()
        .worker_threads(WORKER_THREADS)
        .max_blocking_threads(MAX_BLOCKING_THREADS)
        .thread_name("backup")
        .on_thread_start(move || _ = setpriority_process(None, nice))
        .enable_all()
        .build()?;
    let config = ControlConfig {
        tls: host.control.tls().clone(),
        ..ControlConfig::new(host.control.members())
    };
    let context = Context {
        control: ControlClient::remembering(config, host.control.memory()),
        repositories: host.repositories.unopened(),
        views: views.clone(),
        asked: host.repository_asked.subscribe(),
        updates: Semaphore::new(MAX_UPDATES),
    };
    Ok(JobThreads {
        runtime,
        context: Arc::new(context),
    })
}

/// Releases the holds that are no longer needed, and forgets removed repositories. Every gateway
/// that has the repository does this, so it also happens after the holder's gateway has died.
async fn clean_up(host: Arc<BackupHost>, mut views: ViewReceiver) {
    let mut previous = views.borrow_and_update();
    let mut held = decide::holds(&previous);
    let mut releases = JoinSet::new();
    loop {
        views.changed().await;
        let view = views.borrow_and_update();
        let needed = decide::holds(&view);
        for hold in held.difference(&needed) {
            releases.spawn(release(host.clone(), hold.clone()));
        }
        while releases.try_join_next().is_some() {}
        for name in previous
            .backups
            .repositories
            .keys()
            .filter(|name| !view.backups.repositories.contains_key(*name))
        {
            host.repositories.forget(name);
        }
        previous = view;
        held = needed;
    }
}

/// Every gateway that has the repository renews the cluster's holds, so that an idle or waiting
/// reader keeps its hold too.
async fn renew_holds(host: Arc<BackupHost>, views: ViewReceiver) {
    loop {
        let holds = decide::holds(&views.borrow());
        for hold in holds {
            if !host.repositories.has(&hold.repository) {
                continue;
            }
            let renewed = async {
                let repository = host.repositories.open(&hold.repository).await?;
                repository
                    .renew(hold.cluster, BackupId(hold.backup), hold.holder)
                    .await
            };
            if let Err(error) = renewed.await {
                tracing::warn!(repository = hold.repository, backup = short_id(hold.backup), %error, "cannot renew a hold");
            }
        }
        sleep(RENEWAL_INTERVAL).await;
    }
}

async fn release(host: Arc<BackupHost>, hold: Hold) {
    for _ in 0..RELEASE_ATTEMPTS {
        if !host.repositories.has(&hold.repository) {
            return;
        }
        let released = async {
            let repository = host.repositories.open(&hold.repository).await?;
            repository
                .release(hold.cluster, BackupId(hold.backup), hold.holder)
                .await
        };
        // Read-only credentials have written no hold.
        if matches!(released.await, Ok(()) | Err(Error::Denied(_))) {
            return;
        }
        sleep(RELEASE_RETRY).await;
    }
    tracing::warn!(
        repository = hold.repository,
        backup = short_id(hold.backup),
        "cannot release a hold"
    );
}
