//! Snapshot schedules.

use axum::Json;
use axum::http::StatusCode;
use cli_api::schedules::{NewSchedule, RetentionPlan, Schedule, WhenFull};
use cli_api::values::{KeepCount, narrow};
use client_admin::admin::{Admin, Expiring, state};
use proto_cluster::cluster;
use utoipa_axum::routes;

use super::caller::Caller;
use super::input::{Body, Path};
use super::{Answer, Code, Problem, Routes};

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(get_schedule, set_schedule, delete_schedule))
        .routes(routes!(plan_schedule))
}

fn plan(body: &NewSchedule) -> cluster::Schedule {
    let count = |count: &Option<KeepCount>| count.as_ref().map_or(0, |it| narrow(it.0));
    cluster::Schedule {
        every_ms: body.every_ms.0,
        keep_last: count(&body.keep_last),
        keep_hourly: count(&body.keep_hourly),
        keep_daily: count(&body.keep_daily),
        keep_weekly: count(&body.keep_weekly),
        when_full: match body.when_full {
            None | Some(WhenFull::Refuse) => cluster::WhenFull::Refuse,
            Some(WhenFull::DeleteOldest) => cluster::WhenFull::DeleteOldest,
        },
    }
}

/// The group, beginning with the volume of the path.
fn group(body: &NewSchedule, first: &str) -> Vec<String> {
    let others = body
        .together_with
        .iter()
        .flatten()
        .map(|name| name.0.clone());
    [first.to_owned()].into_iter().chain(others).collect()
}

async fn show(admin: &Admin, name: &str) -> Answer<Json<Schedule>> {
    let status = admin.status().await?;
    let volume = state::volume(&status, name)?;
    let Some(schedule) = &volume.snapshots.schedule else {
        return Err(
            Problem::new(Code::NotFound, format!("volume {name} has no schedule"))
                .next("PUT sets one"),
        );
    };
    let others = status
        .view
        .volumes
        .iter()
        .filter(|other| other.id != volume.id && !other.is_deleted());
    let group = others.filter(|other| {
        other
            .snapshots
            .schedule
            .as_ref()
            .is_some_and(|it| it.id == schedule.id)
    });
    let plan = &schedule.plan;
    let backups = status
        .view
        .backups
        .records_of(volume.id)
        .find(|record| record.schedule.is_some());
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
    let volumes = group(&body, &volume);
    let to = body.backup_to.as_ref().map(|name| name.0.as_str());
    let limit = body.backup_limit.as_ref().map(|limit| limit.0);
    admin
        .set_backup_schedule(&volumes, Some(plan(&body)), to, limit)
        .await?;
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
    let volumes = group(&body, &volume);
    let to = body.backup_to.as_ref().map(|name| name.0.as_str());
    let Expiring { snapshots, backups } = admin.plan_retention(&volumes, plan(&body), to).await?;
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
