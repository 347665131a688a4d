//! The cluster's settings and its feature level.

use axum::Json;
use cli_api::cluster::{Settings, SettingsChange};
use client_admin::admin::Admin;
use proto_cluster::cluster::{HealingSettings, SettingsUpdate};
use utoipa_axum::routes;

use super::caller::ClusterCaller;
use super::input::Body;
use super::{Answer, Routes};

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(get_settings, change_settings))
        .routes(routes!(finish_upgrade))
}

async fn show(admin: &Admin) -> Answer<Json<Settings>> {
    let view = admin.status().await?.view;
    let HealingSettings {
        rebuild_after_ms,
        rebuild_limit,
        scrub_every_ms,
        background_share,
        shutdown_wait_ms,
    } = view.healing.settings;
    Ok(Json(Settings {
        rebuild_after_ms: rebuild_after_ms.unwrap_or(0),
        rebuild_limit: rebuild_limit.unwrap_or(0),
        scrub_every_ms: scrub_every_ms.unwrap_or(0),
        background_share: background_share.unwrap_or(HealingSettings::BACKGROUND_SHARE),
        shutdown_wait_ms: shutdown_wait_ms.unwrap_or(HealingSettings::SHUTDOWN_WAIT_MS),
        trash_ms: view.trash_ms,
        feature_level: view.feature_level.0,
    }))
}

/// Show the cluster's settings
#[utoipa::path(get, path = "/settings", tag = "cluster",
    responses((status = 200, description = "The settings", body = Settings)))]
async fn get_settings(ClusterCaller(admin): ClusterCaller) -> Answer<Json<Settings>> {
    show(&admin).await
}

/// Change the cluster's settings
#[utoipa::path(patch, path = "/settings", tag = "cluster", request_body = SettingsChange,
    responses((status = 200, description = "The settings", body = Settings)))]
async fn change_settings(
    ClusterCaller(admin): ClusterCaller,
    Body(body): Body<SettingsChange>,
) -> Answer<Json<Settings>> {
    let update = SettingsUpdate {
        rebuild_after_ms: body.rebuild_after_ms.map(|it| it.0),
        rebuild_limit: body.rebuild_limit.map(|it| it.0),
        scrub_every_ms: body.scrub_every_ms.map(|it| it.0),
        background_share: body.background_share.map(|it| it.0),
        shutdown_wait_ms: body.shutdown_wait_ms.map(|it| it.0),
    };
    if let Some(keep_ms) = body.trash_ms {
        admin.set_trash_time(keep_ms.0).await?;
    }
    admin.set_cluster(update).await?;
    show(&admin).await
}

/// Enable the features of a new version
///
/// Every member must run it. This cannot be undone.
#[utoipa::path(post, path = "/finish-upgrade", tag = "cluster",
    responses((status = 200, description = "The settings, with the new feature level", body = Settings)))]
async fn finish_upgrade(ClusterCaller(admin): ClusterCaller) -> Answer<Json<Settings>> {
    admin.finish_upgrade().await?;
    show(&admin).await
}
