//! `cluster backup-volume`, `verify-backup`, `lock-backup`, `delete-backup` and `prune-repository`.

use clap::Args;
use cli_base::backup_list::BackupRow;
use cli_base::time;
use client_admin::admin::{self, Admin, BackupName, BackupVolumes};
use client_backup::PrunePlan;
use proto_base::text::printable;
use proto_cluster::cluster::{BackupJob, short_id};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::commands::job_limit;
use crate::commands::repeat::IfExists;
use crate::failure::{ErrorKind, Outcome};
use crate::{render, size};

#[derive(Debug, Args)]
#[group(skip)]
pub(super) struct JobArgs {
    /// Most bytes per second to or from the repository, such as 50MiB
    #[arg(long, value_name = "RATE", value_parser = job_limit::parse)]
    pub limit: Option<u64>,
    /// Return at once; `cluster list-jobs` shows the progress
    #[arg(long)]
    pub no_wait: bool,
}

#[derive(Debug, Args)]
pub(crate) struct BackupArgs {
    /// The volumes; their backup shows one moment
    #[arg(value_name = "VOLUME", required = true)]
    volumes: Vec<String>,
    /// The repository
    #[arg(long, value_name = "REPOSITORY")]
    to: String,
    /// Back up this snapshot, such as one from `create-snapshot --freeze` [default: a new one]
    #[arg(long, value_name = "NAME")]
    snapshot: Option<String>,
    /// Lock the backup as `lock-backup` does: for a duration such as 30d, or until a date or a time
    #[arg(long, value_name = "TIME", value_parser = time::future)]
    keep_until: Option<u64>,
    #[command(flatten)]
    job: JobArgs,
}

#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    /// The backup; ID may be `latest`
    #[arg(value_name = "REPOSITORY/VOLUME@ID")]
    backup: BackupName,
    #[command(flatten)]
    job: JobArgs,
}

#[derive(Debug, Args)]
pub(crate) struct LockArgs {
    /// The backup; the other volumes of its group are locked with it. md99 0.4.0 can then no longer
    /// open the repository
    #[arg(value_name = "REPOSITORY/VOLUME@ID")]
    backup: BackupName,
    /// The end of the lock: a duration such as 30d, a date, or a time such as 2031-01-31T12:00Z
    #[arg(long, value_name = "TIME", value_parser = time::future)]
    keep_until: u64,
}

#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    /// The backup; the other volumes of its group are deleted with it
    #[arg(value_name = "REPOSITORY/VOLUME@ID")]
    backup: BackupName,
    /// Free its data even if a restore or a standby still holds it; their reads then fail
    #[arg(long)]
    force: bool,
    /// Only list what would be removed
    #[arg(long)]
    dry_run: bool,
    /// Return at once; `cluster list-jobs` shows the progress
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    if_exists: IfExists,
}

#[derive(Debug, Args)]
pub(crate) struct PruneArgs {
    /// The repository
    repository: String,
    /// Prune the data of this cluster, which must no longer exist; `list-backups` shows its id
    #[arg(long, value_name = "ID", value_parser = cluster_id)]
    cluster: Option<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Only list what would be removed
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    job: JobArgs,
}

fn cluster_id(text: &str) -> Result<String, &'static str> {
    let digits = text
        .parse::<Uuid>()
        .map_or_else(|_| text.replace('-', ""), |id| id.simple().to_string());
    if !(8..=32).contains(&digits.len()) || !digits.chars().all(|digit| digit.is_ascii_hexdigit()) {
        return Err("a cluster's id has 8 to 32 hexadecimal digits");
    }
    Ok(digits)
}

/// Reports a job that has started, and waits for its end unless `no_wait` is set. `result` has the
/// command's own keys.
pub(super) async fn watch(
    admin: &Admin,
    id: Uuid,
    no_wait: bool,
    mut result: Value,
) -> Outcome<Option<BackupJob>> {
    let short = short_id(id);
    result["job"] = json!(short);
    result["state"] = json!("started");
    render::result(&result);
    if no_wait {
        render::line(format!(
            "job {short} has started; `cluster list-jobs` shows its progress"
        ));
        return Ok(None);
    }
    announce(id);
    let ended = admin.wait_job(id).await;
    // Without a quorum, the job's state is unknown.
    if ended
        .as_ref()
        .is_err_and(|error| error.kind != ErrorKind::Unavailable)
    {
        result["state"] = json!("failed");
        render::result(&result);
    }
    let job = ended?;
    result["state"] = json!("complete");
    result["warning"] = json!(job.warning);
    result["transferred_bytes"] = json!(job.progress.transferred_bytes);
    render::result(&result);
    if let Some(warning) = &job.warning {
        render::aside(format!("warning: {}", printable(warning)));
    }
    Ok(Some(job))
}

pub(super) fn announce(id: Uuid) {
    let id = short_id(id);
    render::aside(format!(
        "job {id} continues if this command is interrupted; `cluster cancel-job {id}` stops it"
    ));
}

/// The names of the backup that the job `id` makes of these volumes.
pub(super) fn backup_names(volumes: &[String], id: Uuid) -> Vec<String> {
    volumes
        .iter()
        .map(|volume| format!("{volume}@{}", short_id(id)))
        .collect()
}

pub(super) async fn backup(admin: &Admin, args: BackupArgs) -> Outcome {
    let BackupArgs {
        volumes,
        to,
        snapshot,
        keep_until,
        job,
    } = args;
    let request = BackupVolumes {
        volumes: volumes.clone(),
        repository: to.clone(),
        snapshot,
        limit: job.limit,
    };
    let id = admin.backup_and_lock(request, keep_until).await?;
    let names = backup_names(&volumes, id);
    let result = json!({"repository": to, "backup": names[0], "backups": names, "keep_until_unix_ms": keep_until});
    if let Some(ended) = watch(admin, id, job.no_wait, result).await? {
        let names: Vec<String> = names.iter().map(|name| format!("{to}/{name}")).collect();
        let uploaded = size::show(ended.progress.transferred_bytes);
        render::line(format!(
            "backup {} is complete; {uploaded} uploaded",
            names.join(", ")
        ));
    }
    Ok(())
}

/// The backup that a job has worked on, with `latest` resolved.
fn subject(job: &BackupJob) -> String {
    format!(
        "{}/{}",
        job.repository,
        job.work.backup().map_or("", |backup| &backup.name)
    )
}

pub(super) async fn verify(admin: &Admin, args: VerifyArgs) -> Outcome {
    let id = admin.verify_backup(&args.backup, args.job.limit).await?;
    let result = json!({"repository": args.backup.repository, "backup": args.backup.name});
    if let Some(job) = watch(admin, id, args.job.no_wait, result).await? {
        let read = size::show(job.progress.transferred_bytes);
        render::line(format!(
            "backup {} is intact; {read} downloaded",
            subject(&job)
        ));
    }
    Ok(())
}

pub(super) async fn lock(admin: &Admin, args: LockArgs) -> Outcome {
    let repository = &args.backup.repository;
    let until = args.keep_until;
    let name = admin.lock_backup(&args.backup, until).await?.name;
    render::result(&json!({"repository": repository, "backup": name, "keep_until_unix_ms": until}));
    render::line(format!(
        "backup {repository}/{name} is locked until {}",
        time::show(until)
    ));
    Ok(())
}

fn show_plan(repository: &str, plan: &PrunePlan) {
    render::result(&json!({"repository": repository, "dry_run": plan}));
    for name in &plan.deleted {
        render::line(format!("would delete backup {repository}/{name}"));
    }
    for id in &plan.pruned {
        render::line(format!("would free the data that only backup {id} needs"));
    }
    for id in &plan.held {
        render::line(format!(
            "would keep the data of backup {id}, which is in use"
        ));
    }
    let deleted = plan.deleted_packs;
    let compacted = plan.compacted_packs;
    let freed = size::show(plan.freed_bytes);
    render::line(format!(
        "would free about {freed} (packs: {deleted} deleted, {compacted} compacted); nothing was changed"
    ));
}

/// Applies `--if-exists`. A lookup also fails with `not-found` if the repository is unknown or not
/// mounted, so only a listing proves that the backup is absent.
async fn found<T>(
    admin: &Admin,
    args: &DeleteArgs,
    result: admin::Result<T>,
) -> Outcome<Option<T>> {
    if let Err(error) = &result
        && error.kind == ErrorKind::NotFound
        && args.if_exists.is_given()
        && may_exist(admin, &args.backup).await?
    {
        return Err(error.clone().into());
    }
    args.if_exists.found(result)
}

/// Whether a backup or a running job has this id, or for `latest`, may be of this volume.
async fn may_exist(admin: &Admin, name: &BackupName) -> Outcome<bool> {
    // The job comes first, because it ends after it has published its backup.
    let view = admin.status().await?.view;
    let list = admin.list_backups(&name.repository).await?;
    let (volume, id) = name.name.split_once('@').unwrap_or_default();
    if id == "latest" {
        let backups = BackupRow::all(&list, &[volume.to_owned()], &view, &name.repository);
        return Ok(!backups.is_empty() || !list.unreadable.is_empty());
    }
    let digits = id.replace('-', "").to_ascii_lowercase();
    let backups = list
        .backups
        .iter()
        .map(|it| &it.backup)
        .chain(&list.unreadable);
    let jobs = view.backups.active_jobs().map(|job| job.id);
    let mut ids = backups.map(|it| it.id).chain(jobs);
    Ok(ids.any(|id| id.simple().to_string().starts_with(&digits)))
}

pub(super) async fn delete(admin: &Admin, args: DeleteArgs) -> Outcome {
    if args.dry_run {
        let plan = admin.plan_backup_deletion(&args.backup, args.force).await;
        if let Some(plan) = found(admin, &args, plan).await? {
            show_plan(&args.backup.repository, &plan);
        }
        return Ok(());
    }
    let started = admin.delete_backup(&args.backup, args.force).await;
    let Some(id) = found(admin, &args, started).await? else {
        return Ok(());
    };
    let result = json!({"repository": args.backup.repository, "backup": args.backup.name});
    if let Some(job) = watch(admin, id, args.no_wait, result).await? {
        let freed = size::show(job.progress.transferred_bytes);
        render::line(format!(
            "backup {} is deleted; {freed} freed",
            subject(&job)
        ));
    }
    Ok(())
}

pub(super) async fn prune(admin: &Admin, args: PruneArgs) -> Outcome {
    let name = &args.repository;
    let cluster = match &args.cluster {
        Some(id) => Some(admin.find_backup_cluster(name, id).await?),
        None => None,
    };
    if args.dry_run {
        show_plan(name, &admin.plan_pruning(name, cluster).await?);
        return Ok(());
    }
    if let Some(other) = cluster
        && !args.yes
    {
        let question = format!(
            "If cluster {other} still runs, this can damage the backups that it is making. Prune?"
        );
        if !render::confirmed(&question) {
            let declined = ErrorKind::NeedsConfirmation
                .error(format!("the data of cluster {other} was not pruned"));
            return Err(declined
                .next("make sure that that cluster no longer exists, and confirm with --yes")
                .into());
        }
    }
    let id = admin
        .prune_repository(name, cluster, args.job.limit)
        .await?;
    if let Some(job) = watch(admin, id, args.job.no_wait, json!({"repository": name})).await? {
        render::line(format!(
            "repository {name} is pruned; {} freed",
            size::show(job.progress.transferred_bytes)
        ));
    }
    Ok(())
}
