//! Notifiers. A command is listed here, but only its own host can add one.

use axum::Json;
use axum::http::StatusCode;
use cli_api::notifiers::{NewNotifier, Notifier, NotifierFormat, NotifierPage};
use proto_cluster::cluster::{
    DEFAULT_NOTIFIER_DELAY_MS, NotifierSpec, NotifierTarget, WebhookFormat, WebhookUrl,
};
use utoipa_axum::routes;

use super::caller::ClusterCaller;
use super::input::{Body, Path, Query};
use super::page::Paging;
use super::{Answer, Routes};

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(list_notifiers, add_notifier))
        .routes(routes!(remove_notifier))
        .routes(routes!(test_notifier))
}

/// List notifiers
#[utoipa::path(get, path = "/notifiers", tag = "notifiers", params(Paging),
    responses((status = 200, description = "The notifiers by name", body = NotifierPage)))]
async fn list_notifiers(
    ClusterCaller(admin): ClusterCaller,
    Query(paging): Query<Paging>,
) -> Answer<Json<NotifierPage>> {
    let status = admin.status().await?;
    let notifiers = status
        .view
        .security
        .notifiers
        .iter()
        .map(|notifier| Notifier::from(notifier.listed(&status)));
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
        target: NotifierTarget::Webhook {
            url: WebhookUrl::new(body.webhook),
            format,
        },
        delay_ms: body.delay_ms.map_or(DEFAULT_NOTIFIER_DELAY_MS, |ms| ms.0),
        heartbeat_ms: body.heartbeat_ms.map(|ms| ms.0),
        ca: body.ca,
        get: body.get.unwrap_or(false),
    };
    spec.check().map_err(client_admin::admin::Error::from)?;
    Ok((
        StatusCode::CREATED,
        Json(admin.add_notifier(spec).await?.into()),
    ))
}

/// Remove a notifier
#[utoipa::path(delete, path = "/notifiers/{notifier}", tag = "notifiers", params(("notifier" = String, Path)),
    responses((status = 204, description = "The notifier is removed")))]
async fn remove_notifier(
    ClusterCaller(admin): ClusterCaller,
    Path(name): Path<String>,
) -> Answer<StatusCode> {
    admin.remove_notifier(&name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Send a test message
#[utoipa::path(post, path = "/notifiers/{notifier}/test", tag = "notifiers", params(("notifier" = String, Path)),
    responses((status = 204, description = "The receiver accepted the message")))]
async fn test_notifier(
    ClusterCaller(admin): ClusterCaller,
    Path(name): Path<String>,
) -> Answer<StatusCode> {
    admin.test_notifier(&name).await?;
    Ok(StatusCode::NO_CONTENT)
}
