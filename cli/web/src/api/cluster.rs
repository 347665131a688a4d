//! The cluster's health, capacity and live figures.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::header;
use axum::response::IntoResponse;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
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

/// `degraded`: something is missing, but I/O continues. `waiting`: some I/O is blocked.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Health {
    Healthy,
    Degraded,
    Waiting,
    NoQuorum,
}

impl From<status::Health> for Health {
    fn from(health: status::Health) -> Self {
        match health {
            status::Health::Healthy => Self::Healthy,
            status::Health::Degraded => Self::Degraded,
            status::Health::Waiting => Self::Waiting,
            status::Health::NoQuorum => Self::NoQuorum,
        }
    }
}

/// A problem, or a warning if its health is `healthy`.
#[derive(Serialize, ToSchema)]
pub(super) struct Finding {
    health: Health,
    cause: String,
    next: Option<String>,
}

impl From<live::snapshot::Finding> for Finding {
    fn from(finding: live::snapshot::Finding) -> Self {
        Self { health: finding.health.into(), cause: finding.cause, next: finding.next }
    }
}

/// The cluster's health.
#[derive(Serialize, ToSchema)]
struct Status {
    id: String,
    name: String,
    health: Health,
    /// At most 12, the worst first.
    findings: Vec<Finding>,
    leader: Option<String>,
    /// The leader's clock.
    now_unix_ms: u64,
}

/// The space of all pools. Every replica of a volume takes the volume's size.
#[derive(Serialize, ToSchema)]
struct Capacity {
    total_bytes: u64,
    /// What new replicas can still be given, within the token's pool quota.
    available_bytes: u64,
    /// What is left of the token's quota, or null if it has none.
    quota_left_bytes: Option<u64>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct HistoryQuery {
    /// The default is the whole cluster.
    volume: Option<String>,
}

/// Show the cluster's health
#[utoipa::path(get, path = "/status", tag = "cluster", responses((status = 200, description = "The health", body = Status)))]
async fn get_status(caller: Caller) -> Answer<Json<Status>> {
    let status = caller.admin.status().await?;
    let overview = Overview::of_cluster(&status, &status::Areas::default(), false);
    Ok(Json(Status {
        id: status.view.id.to_string(),
        name: status.view.name.clone(),
        health: overview.health.into(),
        findings: overview.findings.into_iter().map(Finding::from).collect(),
        leader: status.leader.map(|leader| status::name(&status.view, leader)),
        now_unix_ms: status.now_unix_ms,
    }))
}

/// Show the space for new volumes
#[utoipa::path(get, path = "/capacity", tag = "cluster", responses((status = 200, description = "The space", body = Capacity)))]
async fn get_capacity(State(api): State<Arc<Api>>, Caller { token, .. }: Caller) -> Answer<Json<Capacity>> {
    // A provisioner's view lacks the volumes that take the rest of the space.
    let view = api.admin.status().await?.view;
    let rooms = node::metadata::placement::rooms(&view).into_values().flat_map(|pools| pools.into_values());
    let pool_quota_left = token.pool_quota_bytes.map_or(u64::MAX, |quota| quota.saturating_sub(token.pool_used_bytes));
    Ok(Json(Capacity {
        total_bytes: view.pools.iter().map(|pool| pool.capacity).fold(0, u64::saturating_add),
        available_bytes: rooms.map(|room| room.bytes).fold(0, u64::saturating_add).min(pool_quota_left),
        quota_left_bytes: token.quota_bytes.map(|quota| quota.saturating_sub(token.used_bytes)),
    }))
}

/// Show the dashboard's live figures
///
/// Their format may change between releases.
#[utoipa::path(get, path = "/live", tag = "cluster", responses((status = 200, description = "The figures", body = Object)))]
async fn get_live(State(api): State<Arc<Api>>, _: ClusterCaller) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "application/json")], api.feed.snapshot().await)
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
    ([(header::CONTENT_TYPE, "application/json")], api.feed.history(&query.volume.unwrap_or_default()))
}
