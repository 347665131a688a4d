//! Notifiers. A command is listed here, but only its own host can add one.

use axum::Json;
use axum::http::StatusCode;
use proto::cluster::{
    DEFAULT_NOTIFIER_DELAY_MS, ListedNotifier, NotifierSpec, NotifierTarget, WebhookFormat, WebhookUrl,
};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::routes;

use super::caller::ClusterCaller;
use super::input::{Body, Path, Query};
use super::page::{Paging, page};
use super::values::{HeartbeatMs, Name, NotifierDelayMs};
use super::{Answer, Routes};

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(list_notifiers, add_notifier))
        .routes(routes!(remove_notifier))
        .routes(routes!(test_notifier))
}

/// A receiver of messages about the cluster's health.
#[derive(Serialize, ToSchema)]
struct Notifier {
    name: String,
    /// `webhook` or `command`.
    kind: String,
    /// The scheme, host and port of the URL, or the member that runs the command.
    target: String,
    /// `json`, `slack` or `ntfy`.
    format: String,
    delay_ms: u64,
    heartbeat_ms: Option<u64>,
    /// The keys of the faults that it has reported and that have not cleared.
    open: Vec<String>,
    /// Why its last message did not arrive, or null.
    failure: Option<String>,
}

impl From<ListedNotifier> for Notifier {
    fn from(listed: ListedNotifier) -> Self {
        let ListedNotifier { name, kind, target, format, delay_ms, heartbeat_ms, open, failure } = listed;
        Self { name, kind: kind.into(), target, format: format.to_string(), delay_ms, heartbeat_ms, open, failure }
    }
}

page!(NotifierPage of Notifier);

#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum NotifierFormat {
    Json,
    Slack,
    Ntfy,
}

/// A webhook to add.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewNotifier {
    name: Name,
    /// An HTTP or HTTPS URL of at most 2048 bytes. It cannot be read back.
    webhook: String,
    /// The default is `json`.
    format: Option<NotifierFormat>,
    /// The default is 20 seconds.
    delay_ms: Option<NotifierDelayMs>,
    /// Without it, no heartbeat is sent.
    heartbeat_ms: Option<HeartbeatMs>,
}

/// List notifiers
#[utoipa::path(get, path = "/notifiers", tag = "notifiers", params(Paging),
    responses((status = 200, description = "The notifiers by name", body = NotifierPage)))]
async fn list_notifiers(
    ClusterCaller(admin): ClusterCaller,
    Query(paging): Query<Paging>,
) -> Answer<Json<NotifierPage>> {
    let view = admin.status().await?.view;
    let notifiers = view.security.notifiers.iter().map(|notifier| Notifier::from(notifier.listed(&view)));
    let (items, next) = paging.select(notifiers, |notifier| notifier.name.clone())?;
    Ok(Json(NotifierPage { items, next }))
}

/// Add a webhook
#[utoipa::path(post, path = "/notifiers", tag = "notifiers", request_body = NewNotifier,
    responses((status = 201, description = "The notifier", body = Notifier)))]
async fn add_notifier(
    ClusterCaller(admin): ClusterCaller,
    Body(body): Body<NewNotifier>,
) -> Answer<(StatusCode, Json<Notifier>)> {
    let format = match body.format {
        None | Some(NotifierFormat::Json) => WebhookFormat::Json,
        Some(NotifierFormat::Slack) => WebhookFormat::Slack,
        Some(NotifierFormat::Ntfy) => WebhookFormat::Ntfy,
    };
    let spec = NotifierSpec {
        id: uuid::Uuid::new_v4(),
        name: body.name.0,
        target: NotifierTarget::Webhook { url: WebhookUrl::new(body.webhook), format },
        delay_ms: body.delay_ms.map_or(DEFAULT_NOTIFIER_DELAY_MS, |ms| ms.0),
        heartbeat_ms: body.heartbeat_ms.map(|ms| ms.0),
    };
    spec.check().map_err(client::admin::Error::from)?;
    Ok((StatusCode::CREATED, Json(admin.add_notifier(spec).await?.into())))
}

/// Remove a notifier
#[utoipa::path(delete, path = "/notifiers/{notifier}", tag = "notifiers", params(("notifier" = String, Path)),
    responses((status = 204, description = "The notifier is removed")))]
async fn remove_notifier(ClusterCaller(admin): ClusterCaller, Path(name): Path<String>) -> Answer<StatusCode> {
    admin.remove_notifier(&name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Send a test message
#[utoipa::path(post, path = "/notifiers/{notifier}/test", tag = "notifiers", params(("notifier" = String, Path)),
    responses((status = 204, description = "The receiver accepted the message")))]
async fn test_notifier(ClusterCaller(admin): ClusterCaller, Path(name): Path<String>) -> Answer<StatusCode> {
    admin.test_notifier(&name).await?;
    Ok(StatusCode::NO_CONTENT)
}
