//! `cluster delete-snapshot`, `lock-snapshot` and `set-schedule`.

use clap::{Args, ValueEnum};
use cli_base::time;
use client_admin::admin::{Admin, Expiring, SnapshotName};
use proto_cluster::cluster::{Schedule, WhenFull};
use serde_json::json;

use crate::commands::job_limit;
use crate::commands::repeat::IfExists;
use crate::failure::Outcome;
use crate::render;
use crate::volume::schedule_words;

#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// The snapshot
    #[arg(value_name = "VOLUME@NAME")]
    snapshot: SnapshotName,
    #[command(flatten)]
    if_exists: IfExists,
}

#[derive(Debug, Args)]
pub struct LockArgs {
    /// The snapshot
    #[arg(value_name = "VOLUME@NAME")]
    snapshot: SnapshotName,
    /// The end of the lock: a duration such as 30d, a date, or a time such as 2031-01-31T12:00Z
    #[arg(long, value_name = "TIME", value_parser = time::future)]
    keep_until: u64,
}

#[derive(Debug, Args)]
pub struct ScheduleArgs {
    /// The volumes; their snapshots show one moment. This replaces their previous schedules
    #[arg(value_name = "VOLUME", required = true)]
    volumes: Vec<String>,
    /// The interval, from 10s to 366d
    #[arg(long, value_name = "TIME", value_parser = time::interval, required_unless_present = "off")]
    every: Option<u64>,
    /// Keep the newest N snapshots
    #[arg(long, value_name = "N")]
    keep_last: Option<u32>,
    /// Keep the newest snapshot of each of the last N hours that have one
    #[arg(long, value_name = "N")]
    keep_hourly: Option<u32>,
    /// The same for days, in UTC
    #[arg(long, value_name = "N")]
    keep_daily: Option<u32>,
    /// The same for weeks, which begin on Monday
    #[arg(long, value_name = "N")]
    keep_weekly: Option<u32>,
    /// What to do when the snapshots run out of space
    #[arg(long, value_name = "ACTION", default_value = "refuse")]
    when_full: FullAction,
    /// Back up each snapshot to this repository; the same rules say which of those backups are kept
    #[arg(long, value_name = "REPOSITORY", conflicts_with = "off")]
    backup_to: Option<String>,
    /// Most bytes per second that those backups upload, such as 50MiB
    #[arg(long, value_name = "RATE", value_parser = job_limit::parse, requires = "backup_to")]
    limit: Option<u64>,
    /// Remove the schedule; its snapshots remain
    #[arg(long, conflicts_with_all = ["every", "keep_last", "keep_hourly", "keep_daily", "keep_weekly", "when_full"])]
    off: bool,
    /// Only list the snapshots and backups that these rules would delete
    #[arg(long, conflicts_with = "off")]
    dry_run: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum FullAction {
    /// Take no snapshot, and delete none early
    Refuse,
    /// Delete the schedule's oldest unlocked snapshots, but never its newest
    DeleteOldest,
}

pub(super) async fn delete(admin: &Admin, args: DeleteArgs) -> Outcome {
    let name = &args.snapshot;
    let Some(clones) = args.if_exists.found(admin.delete_snapshot(name).await)? else {
        return Ok(());
    };
    render::result(&json!({"deleted": name.to_string(), "clones": clones}));
    render::line(format!("snapshot {name} is deleted"));
    if let Some(clone) = clones.first() {
        render::aside(format!(
            "its blocks stay until its clones, such as {clone}, are flattened or deleted"
        ));
    }
    Ok(())
}

pub(super) async fn lock(admin: &Admin, args: LockArgs) -> Outcome {
    let LockArgs {
        snapshot,
        keep_until,
    } = args;
    admin.lock_snapshot(&snapshot, keep_until).await?;
    render::result(&json!({"snapshot": snapshot.to_string(), "keep_until_unix_ms": keep_until}));
    render::line(format!(
        "snapshot {snapshot} is locked until {}",
        time::show(keep_until)
    ));
    Ok(())
}

pub(super) async fn schedule(admin: &Admin, args: ScheduleArgs) -> Outcome {
    let schedule = args.every.map(|every_ms| Schedule {
        every_ms,
        keep_last: args.keep_last.unwrap_or(0),
        keep_hourly: args.keep_hourly.unwrap_or(0),
        keep_daily: args.keep_daily.unwrap_or(0),
        keep_weekly: args.keep_weekly.unwrap_or(0),
        when_full: match args.when_full {
            FullAction::Refuse => WhenFull::Refuse,
            FullAction::DeleteOldest => WhenFull::DeleteOldest,
        },
    });
    if let Some(plan) = schedule
        && args.dry_run
    {
        let Expiring { snapshots, backups } = admin
            .plan_retention(&args.volumes, plan, args.backup_to.as_deref())
            .await?;
        render::result(
            &json!({"volumes": args.volumes, "dry_run": {"snapshots": snapshots, "backups": backups}}),
        );
        for (kind, names) in [("snapshot", &snapshots), ("backup", &backups)] {
            for name in names {
                render::line(format!("would delete {kind} {name}"));
            }
        }
        render::line(format!(
            "snapshots to delete: {}; backups: {}; nothing was changed",
            snapshots.len(),
            backups.len()
        ));
        return Ok(());
    }
    let view = admin.status().await?.view;
    let volumes = args
        .volumes
        .iter()
        .filter_map(|name| view.volume_named(name));
    let previous = volumes
        .flat_map(|volume| view.backups.records_of(volume.id))
        .find(|it| it.schedule.is_some());
    admin
        .set_backup_schedule(
            &args.volumes,
            schedule,
            args.backup_to.as_deref(),
            args.limit,
        )
        .await?;
    render::result(
        &json!({"volumes": args.volumes, "schedule": schedule, "backup_to": args.backup_to}),
    );
    let words = schedule.as_ref().map_or("none".to_owned(), schedule_words);
    let backups = args
        .backup_to
        .as_ref()
        .map(|to| format!("; back up to {to}"))
        .unwrap_or_default();
    render::line(format!(
        "schedule of {}: {words}{backups}",
        args.volumes.join(", ")
    ));
    if let Some(record) = previous
        && args.backup_to.is_none()
    {
        render::aside(format!(
            "warning: the backups to {} have stopped; --backup-to resumes them",
            record.repository
        ));
        render::aside(
            "the backups that the last rules keep stay there until `cluster delete-backup` removes them",
        );
    }
    Ok(())
}
