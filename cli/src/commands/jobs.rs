//! `cluster list-jobs` and `cancel-job`.

use std::path::Path;

use clap::{Args, Subcommand};
use cli_base::advice;
use client_admin::admin::{Admin, IfEnded, JobId, ListedJob};
use proto_cluster::cluster::{JobState, JobWork, short_id};
use serde_json::{Value, json};

use crate::admin::SchedulerEstimator;
use crate::config::Cluster;
use crate::failure::Outcome;
use crate::render;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List drains, moves, imports and other long work, and the recent jobs on repositories
    ListJobs(ListArgs),
    /// Stop a drain, a move, a rebalance, a resize or a job on a repository
    CancelJob(CancelArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct CancelArgs {
    /// The job's id, such as drain:node-4; for a job on a repository, its first digits are enough
    job: String,
}

pub(crate) async fn run(config: Option<&Path>, verb: Verb) -> Outcome {
    let admin = Cluster::find(config)?.admin();
    match verb {
        Verb::ListJobs(args) => list(&admin, args).await,
        Verb::CancelJob(args) => cancel(&admin, args).await,
    }
}

/// The commands name a job on a repository by its digits alone, which are also the id of its
/// backup.
fn shown_id(job: &ListedJob) -> String {
    job.record
        .as_ref()
        .map_or_else(|| job.id.to_string(), |record| short_id(record.id))
}

/// The commands call a job on a repository `running` even while it retries.
fn shown_state(job: &ListedJob) -> JobState {
    job.record.as_ref().map_or(job.state, |record| record.state)
}

fn entry(job: &ListedJob) -> Value {
    let record = job.record.as_ref();
    json!({
        "id": shown_id(job),
        "kind": job.kind,
        "title": job.title,
        "state": shown_state(job),
        "volume": job.volume,
        "progress": job.progress,
        "eta_ms": job.eta_ms,
        "summary": job.summary_in(advice::words),
        "cancellable": job.cancellable,
        "created_unix_ms": job.started_unix_ms,
        "repository": record.map(|it| &it.repository),
        "gateway": record.and_then(|it| it.gateway.as_ref()),
        "limit": record.and_then(|it| it.limit),
        "total_bytes": record.map(|it| it.progress.total_bytes),
        "done_bytes": record.map(|it| it.progress.done_bytes),
        "transferred_bytes": record.map(|it| it.progress.transferred_bytes),
        "failure": record.and_then(|it| it.failure.as_ref()).map(|failure| &failure.message),
        "warning": record.and_then(|it| it.warning.as_ref()),
        "updated_unix_ms": record.map(|it| it.updated_unix_ms),
    })
}

async fn list(admin: &Admin, args: ListArgs) -> Outcome {
    let status = admin.status_or_stale().await?;
    let jobs = ListedJob::with_history(&status, &SchedulerEstimator);
    if args.json {
        render::json(
            &json!({"stale": status.stale, "jobs": jobs.iter().map(entry).collect::<Vec<_>>()}),
        );
        return Ok(());
    }
    render::warn_stale(status.stale);
    let rows = jobs.iter().map(|job| {
        let ago = |unix_ms| format!("{} ago", render::ago(status.now_unix_ms, unix_ms));
        let started = job.started_unix_ms.map_or("-".to_owned(), ago);
        [
            shown_id(job),
            job.title.clone(),
            shown_state(job).word().to_owned(),
            started,
            job.summary_in(advice::words),
        ]
    });
    render::line(render::table(
        ["JOB", "WORK", "STATE", "STARTED", "PROGRESS"],
        rows,
    ));
    Ok(())
}

async fn cancel(admin: &Admin, args: CancelArgs) -> Outcome {
    let id = JobId::parse(&args.job).unwrap_or(JobId::Repository(args.job));
    let record = admin.cancel_listed_job(&id, IfEnded::Refuse).await?;
    let id = record
        .as_ref()
        .map_or_else(|| id.to_string(), |record| short_id(record.id));
    render::result(&json!({"job": id, "state": "cancelled"}));
    render::line(format!("job {id} is cancelled"));
    match record.map(|record| record.work) {
        Some(JobWork::Restore { drill: None, .. }) => {
            render::aside("its volume is incomplete; `cluster delete-volume` removes it")
        }
        Some(JobWork::Follow { .. }) => {
            render::aside("its standbys are not updated until the next `cluster follow-volume`");
        }
        _ => {}
    }
    Ok(())
}
