//! Snapshot schedules.

use axum::Json;
use axum::http::StatusCode;
use client::admin::{Admin, state};
use proto::cluster;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::routes;

use super::caller::Caller;
use super::input::{Body, Path};
use super::values::{IntervalMs, JobLimit, KeepCount, Name, narrow};
use super::{Answer, Code, Problem, Routes};

pub(super) fn routes() -> Routes {
    Routes::new().routes(routes!(get_schedule, set_schedule, delete_schedule)).routes(routes!(plan_schedule))
}

/// What a schedule does when its snapshots have no room.
#[derive(Deserialize, Serialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
enum WhenFull {
    Refuse,
    DeleteOldest,
}

/// When snapshots are taken. A snapshot stays if any rule keeps it, and the rules must keep 1 to 1000 together.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewSchedule {
    every_ms: IntervalMs,
    keep_last: Option<KeepCount>,
    keep_hourly: Option<KeepCount>,
    keep_daily: Option<KeepCount>,
    keep_weekly: Option<KeepCount>,
    /// The default is `refuse`.
    when_full: Option<WhenFull>,
    /// Further volumes that get this schedule, and are snapshotted at the same moment.
    together_with: Option<Vec<Name>>,
    /// The repository to which each snapshot is backed up. The same rules keep those backups. Without it, backups stop.
    backup_to: Option<Name>,
    backup_limit: Option<JobLimit>,
}

impl NewSchedule {
    fn plan(&self) -> cluster::Schedule {
        let count = |count: &Option<KeepCount>| count.as_ref().map_or(0, |it| narrow(it.0));
        cluster::Schedule {
            every_ms: self.every_ms.0,
            keep_last: count(&self.keep_last),
            keep_hourly: count(&self.keep_hourly),
            keep_daily: count(&self.keep_daily),
            keep_weekly: count(&self.keep_weekly),
            when_full: match self.when_full {
                None | Some(WhenFull::Refuse) => cluster::WhenFull::Refuse,
                Some(WhenFull::DeleteOldest) => cluster::WhenFull::DeleteOldest,
            },
        }
    }

    /// The group, beginning with the volume of the path.
    fn volumes(&self, first: &str) -> Vec<String> {
        let others = self.together_with.iter().flatten().map(|name| name.0.clone());
        [first.to_owned()].into_iter().chain(others).collect()
    }
}

/// What a schedule's rules do not keep beside its next snapshot.
#[derive(Serialize, ToSchema)]
struct RetentionPlan {
    /// Each as `VOLUME@NAME`.
    snapshots: Vec<String>,
    /// Each as `VOLUME@ID`. A backup outside `backup_to` begins with its repository and a slash.
    backups: Vec<String>,
}

/// A volume's schedule and its progress.
#[derive(Serialize, ToSchema)]
struct Schedule {
    every_ms: u64,
    keep_last: u32,
    keep_hourly: u32,
    keep_daily: u32,
    keep_weekly: u32,
    when_full: WhenFull,
    /// The other volumes that are snapshotted at the same moment.
    together_with: Vec<String>,
    /// The repository to which each snapshot is backed up.
    backup_to: Option<String>,
    /// The bytes per second that those backups may upload.
    backup_limit: Option<u64>,
    /// When it took its last snapshot.
    last_unix_ms: Option<u64>,
    /// Why the snapshot that is due is missing.
    missed: Option<String>,
}

async fn show(admin: &Admin, name: &str) -> Answer<Json<Schedule>> {
    let status = admin.status().await?;
    let volume = state::volume(&status, name)?;
    let Some(schedule) = &volume.snapshots.schedule else {
        return Err(Problem::new(Code::NotFound, format!("volume {name} has no schedule")).next("PUT sets one"));
    };
    let others = status.view.volumes.iter().filter(|other| other.id != volume.id && !other.is_deleted());
    let group = others.filter(|other| other.snapshots.schedule.as_ref().is_some_and(|it| it.id == schedule.id));
    let plan = &schedule.plan;
    let backups = status.view.backups.records_of(volume.id).find(|record| record.schedule.is_some());
    Ok(Json(Schedule {
        every_ms: plan.every_ms,
        keep_last: plan.keep_last,
        keep_hourly: plan.keep_hourly,
        keep_daily: plan.keep_daily,
        keep_weekly: plan.keep_weekly,
        when_full: match plan.when_full {
            cluster::WhenFull::Refuse => WhenFull::Refuse,
            cluster::WhenFull::DeleteOldest => WhenFull::DeleteOldest,
        },
        together_with: group.map(|other| other.name.clone()).collect(),
        backup_to: backups.map(|record| record.repository.clone()),
        backup_limit: backups.and_then(|record| record.schedule?.limit),
        last_unix_ms: schedule.last_unix_ms,
        missed: crate::status::snapshots::missed(&status, volume),
    }))
}

/// Show a volume's schedule
#[utoipa::path(get, path = "/volumes/{volume}/schedule", tag = "schedules", params(("volume" = String, Path)),
    responses((status = 200, description = "The schedule", body = Schedule)))]
async fn get_schedule(caller: Caller, Path(volume): Path<String>) -> Answer<Json<Schedule>> {
    show(&caller.admin, &volume).await
}

/// Set or replace a volume's schedule
#[utoipa::path(put, path = "/volumes/{volume}/schedule", tag = "schedules", params(("volume" = String, Path)),
    request_body = NewSchedule, responses((status = 200, description = "The schedule", body = Schedule)))]
async fn set_schedule(
    Caller { admin, .. }: Caller,
    Path(volume): Path<String>,
    Body(body): Body<NewSchedule>,
) -> Answer<Json<Schedule>> {
    let (volumes, to) = (body.volumes(&volume), body.backup_to.as_ref().map(|name| name.0.as_str()));
    let limit = body.backup_limit.as_ref().map(|limit| limit.0);
    admin.set_backup_schedule(&volumes, Some(body.plan()), to, limit).await?;
    show(&admin, &volume).await
}

/// Show what a schedule's rules would delete
///
/// It changes nothing.
#[utoipa::path(post, path = "/volumes/{volume}/schedule/dry-run", tag = "schedules", params(("volume" = String, Path)),
    request_body = NewSchedule, responses((status = 200, description = "What would go", body = RetentionPlan)))]
async fn plan_schedule(
    Caller { admin, .. }: Caller,
    Path(volume): Path<String>,
    Body(body): Body<NewSchedule>,
) -> Answer<Json<RetentionPlan>> {
    let (volumes, to) = (body.volumes(&volume), body.backup_to.as_ref().map(|name| name.0.as_str()));
    let (snapshots, backups) = admin.plan_retention(&volumes, body.plan(), to).await?;
    Ok(Json(RetentionPlan { snapshots, backups }))
}

/// Remove a volume's schedule
///
/// Its snapshots remain.
#[utoipa::path(delete, path = "/volumes/{volume}/schedule", tag = "schedules", params(("volume" = String, Path)),
    responses((status = 204, description = "The volume has no schedule")))]
async fn delete_schedule(caller: Caller, Path(volume): Path<String>) -> Answer<StatusCode> {
    caller.admin.set_schedule(&[volume], None).await?;
    Ok(StatusCode::NO_CONTENT)
}
