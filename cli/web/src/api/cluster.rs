//! The cluster's health, capacity and live figures.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::header;
use axum::response::IntoResponse;
use cli_api::cluster::{Capacity, Finding, Health, Status};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;

use super::caller::{Caller, ClusterCaller};
use super::input::Query;
use super::{Answer, Api, Routes};
use crate::status::overview::Overview;
use crate::{live, status};

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(get_status))
        .routes(routes!(get_capacity))
        .routes(routes!(get_live))
        .routes(routes!(get_live_history))
}

pub(super) fn health(health: status::Health) -> Health {
    match health {
        status::Health::Healthy => Health::Healthy,
        status::Health::Degraded => Health::Degraded,
        status::Health::Waiting => Health::Waiting,
        status::Health::NoQuorum => Health::NoQuorum,
    }
}

pub(super) fn finding(finding: live::snapshot::Finding) -> Finding {
    Finding {
        health: health(finding.health).into(),
        cause: finding.cause,
        next: finding.next,
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct HistoryQuery {
    /// The default is the whole cluster.
    volume: Option<String>,
}

/// Show the cluster's health
#[utoipa::path(get, path = "/status", tag = "cluster", responses((status = 200, description = "The health", body = Status)))]
async fn get_status(State(api): State<Arc<Api>>, caller: Caller) -> Answer<Json<Status>> {
    let status = caller.admin.status().await?;
    let overview = Overview::of_cluster(&status, &api.areas(&status).await, false);
    Ok(Json(Status {
        id: status.view.id.to_string(),
        name: status.view.name.clone(),
        health: health(overview.health),
        findings: overview.findings.into_iter().map(finding).collect(),
        leader: status
            .leader
            .map(|leader| status::name(&status.view, leader)),
        now_unix_ms: status.now_unix_ms,
    }))
}

/// Show the space for new volumes
#[utoipa::path(get, path = "/capacity", tag = "cluster", responses((status = 200, description = "The space", body = Capacity)))]
async fn get_capacity(
    State(api): State<Arc<Api>>,
    Caller { token, .. }: Caller,
) -> Answer<Json<Capacity>> {
    // A provisioner's view lacks the volumes that take the rest of the space.
    let view = api.admin.status().await?.view;
    let rooms = proto_placement::rooms::rooms(&view)
        .into_values()
        .flat_map(|pools| pools.into_values());
    let pool_quota_left = token.pool_quota_bytes.map_or(u64::MAX, |quota| {
        quota.saturating_sub(token.pool_used_bytes)
    });
    Ok(Json(Capacity {
        total_bytes: view
            .pools
            .iter()
            .map(|pool| pool.capacity)
            .fold(0, u64::saturating_add),
        available_bytes: rooms
            .map(|room| room.bytes)
            .fold(0, u64::saturating_add)
            .min(pool_quota_left),
        quota_left_bytes: token
            .quota_bytes
            .map(|quota| quota.saturating_sub(token.used_bytes)),
    }))
}

/// Show the dashboard's live figures
///
/// Their format may change between releases.
#[utoipa::path(get, path = "/live", tag = "cluster", responses((status = 200, description = "The figures", body = Object)))]
async fn get_live(State(api): State<Arc<Api>>, _: ClusterCaller) -> impl IntoResponse {
    (
        [(header::CONTENT_TYPE, "application/json")],
        api.feed.snapshot().await,
    )
}

/// Show the load of the last five minutes
///
/// The format may change between releases.
#[utoipa::path(get, path = "/live/history", tag = "cluster", params(HistoryQuery),
    responses((status = 200, description = "One point for each second", body = Vec<Vec<Option<f64>>>)))]
async fn get_live_history(
    State(api): State<Arc<Api>>,
    _: ClusterCaller,
    Query(query): Query<HistoryQuery>,
) -> impl IntoResponse {
    (
        [(header::CONTENT_TYPE, "application/json")],
        api.feed.history(&query.volume.unwrap_or_default()),
    )
}
