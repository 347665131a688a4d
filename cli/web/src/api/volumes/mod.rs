//! Volumes and clones.

mod requests;
mod view;

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use cli_api::page;
use cli_api::values::Name;
use cli_api::volumes::{NewClone, NewVolume, Rename, Volume, VolumeChange, VolumePage};
use client_admin::admin::{Admin, Change, NewSize, SnapshotName, state};
use proto_cluster::cluster::{ClusterStatus, LabelFilter, VolumeInfo, is_default};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;

use self::requests::{Steps, clone_request, create_request, steps};
use self::view::{Replica, describe};
use super::caller::Caller;
use super::input::{Body, Path, Query};
use super::page::{Paging, label_filters, list_query};
use super::{Answer, Api, Routes};

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(list_volumes, create_volume))
        .routes(routes!(get_volume, change_volume, delete_volume))
        .routes(routes!(rename_volume))
        .routes(routes!(list_replicas))
        .routes(routes!(create_clone))
}

page!(ReplicaPage of Replica);

list_query!(VolumeQuery {
    /// Only volumes with this label, as `KEY=VALUE` or `KEY`. All given labels must match.
    label: Vec<String>,
});

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct DeleteQuery {
    /// Also delete its snapshots. Its clones keep the blocks that they need.
    with_snapshots: Option<bool>,
    /// Bypass the trash, and free its space now.
    purge: Option<bool>,
}

/// The volume as it is now.
pub(super) async fn show(admin: &Admin, name: &str) -> Answer<Json<Volume>> {
    let status = admin.volume_status(name).await?;
    Ok(Json(describe(&status, state::volume(&status, name)?)))
}

/// The status of a request that creates an object unless it exists.
pub(super) fn creation(is_new: bool) -> StatusCode {
    if is_new {
        StatusCode::CREATED
    } else {
        StatusCode::OK
    }
}

/// List volumes
#[utoipa::path(get, path = "/volumes", tag = "volumes", params(VolumeQuery),
    responses((status = 200, description = "The volumes by name", body = VolumePage)))]
async fn list_volumes(
    caller: Caller,
    Query(query): Query<VolumeQuery>,
) -> Answer<Json<VolumePage>> {
    let paging = query.paging();
    let filters = label_filters(query.label);
    let status = caller.admin.status().await?;
    page_of(&status, &paging, |volume| {
        LabelFilter::all_match(&filters, volume.labels())
    })
}

/// One page of the wanted volumes, without the deleted ones.
pub(super) fn page_of(
    status: &ClusterStatus,
    paging: &Paging,
    is_wanted: impl Fn(&VolumeInfo) -> bool,
) -> Answer<Json<VolumePage>> {
    let volumes = status
        .view
        .volumes
        .iter()
        .filter(|it| !it.is_deleted() && is_wanted(it));
    let (volumes, next) = paging.select(volumes, |volume| volume.name.clone())?;
    Ok(Json(VolumePage {
        items: volumes
            .into_iter()
            .map(|volume| describe(status, volume))
            .collect(),
        next,
    }))
}

/// Create a volume
///
/// Returns once the volume is served. A volume with this name and other parameters is a conflict.
#[utoipa::path(post, path = "/volumes", tag = "volumes", request_body = NewVolume, responses(
    (status = 201, description = "The new volume", body = Volume),
    (status = 200, description = "The volume already exists with these parameters", body = Volume),
))]
async fn create_volume(
    State(api): State<Arc<Api>>,
    Caller { admin, .. }: Caller,
    Body(mut body): Body<NewVolume>,
) -> Answer<(StatusCode, Json<Volume>)> {
    let admin = admin.requiring_all_replicas(body.require_all_replicas == Some(true));
    let secret = body.secret.take();
    let request = create_request(body)?;
    let name = request.spec.name.clone();
    let is_new = match secret {
        Some(secret) => api.ensure_encrypted(&admin, request, secret).await?,
        None => {
            admin
                .ensure_volume(request, Box::pin(std::future::pending()))
                .await?
                .created
        }
    };
    Ok((creation(is_new), show(&admin, &name).await?))
}

/// Create a clone
///
/// The clone is a volume that starts with the snapshot's contents.
#[utoipa::path(post, path = "/volumes/{volume}/snapshots/{snapshot}/clones", tag = "volumes",
    params(("volume" = String, Path), ("snapshot" = String, Path)), request_body = NewClone, responses(
    (status = 201, description = "The new clone", body = Volume),
    (status = 200, description = "The clone already exists with these parameters", body = Volume),
))]
async fn create_clone(
    State(api): State<Arc<Api>>,
    Caller { admin, .. }: Caller,
    Path((volume, name)): Path<(String, String)>,
    Body(mut body): Body<NewClone>,
) -> Answer<(StatusCode, Json<Volume>)> {
    let admin = admin.requiring_all_replicas(body.require_all_replicas == Some(true));
    let key = api
        .open_if_given(&admin, &volume, body.secret.take())
        .await?;
    let mut request = clone_request(body, SnapshotName { volume, name })?;
    let local = api.gateways(&request.spec.name).await;
    if let Some(gateways) = request.gateways.as_mut()
        && key.is_some()
    {
        gateways.preferred = local.names().into_iter().map(str::to_owned).collect();
    }
    let clone = admin
        .ensure_clone(request, Box::pin(std::future::pending()))
        .await?;
    if let Some(key) = key {
        api.unlock(&local, &clone.value, &key).await?;
    }
    Ok((
        creation(clone.created),
        show(&admin, &clone.value.name).await?,
    ))
}

/// Show a volume
#[utoipa::path(get, path = "/volumes/{volume}", tag = "volumes", params(("volume" = String, Path)),
    responses((status = 200, description = "The volume", body = Volume)))]
async fn get_volume(caller: Caller, Path(name): Path<String>) -> Answer<Json<Volume>> {
    show(&caller.admin, &name).await
}

/// Resize a volume, or change its settings and labels
///
/// The protection changes first, then the size, then the replicas, then everything else. An error leaves the earlier steps in place.
#[utoipa::path(patch, path = "/volumes/{volume}", tag = "volumes", params(("volume" = String, Path)),
    request_body = VolumeChange, responses((status = 200, description = "The changed volume", body = Volume)))]
async fn change_volume(
    Caller { admin, .. }: Caller,
    Path(name): Path<String>,
    Body(change): Body<VolumeChange>,
) -> Answer<Json<Volume>> {
    if let Some(on) = change.protect {
        admin.protect_volume(&name, on).await?;
    }
    let Steps {
        size,
        replicas,
        min_in_sync,
        resync_limit,
        options,
    } = steps(change);
    if let Some(size) = size {
        admin.resize_volume(&name, NewSize::Total(size)).await?;
    }
    if replicas.is_some() || min_in_sync.is_some() {
        admin.set_redundancy(&name, replicas, min_in_sync).await?;
    }
    if let Some(limit) = resync_limit {
        admin
            .set_resync_limit(&name, (limit > 0).then_some(limit))
            .await?;
    }
    if !is_default(&options) {
        admin.change_options(&name, options).await?;
    }
    show(&admin, &name).await
}

/// Delete a volume
///
/// It is refused while an initiator is logged in, or the volume is protected. The trash keeps the volume if it is on.
#[utoipa::path(delete, path = "/volumes/{volume}", tag = "volumes", params(("volume" = String, Path), DeleteQuery),
    responses((status = 204, description = "The volume is deleted")))]
async fn delete_volume(
    State(api): State<Arc<Api>>,
    Caller { admin, .. }: Caller,
    Path(name): Path<String>,
    Query(query): Query<DeleteQuery>,
) -> Answer<StatusCode> {
    let volume = admin.volume(&name).await?;
    admin
        .discard_volume(
            &volume,
            query.with_snapshots == Some(true),
            query.purge == Some(true),
        )
        .await?;
    if volume.options.encryption.is_encrypted() {
        // A gateway that keeps its record reports it when the name is used again.
        _ = api.gateways(&name).await.forget(&volume).await;
    }
    // The nodes free the space even if this wait fails.
    _ = admin.wait_applied(Change::Deleted(volume.id)).await;
    Ok(StatusCode::NO_CONTENT)
}

/// Rename a volume
///
/// The target's name changes too, so it is refused while an initiator is logged in.
#[utoipa::path(post, path = "/volumes/{volume}/rename", tag = "volumes", params(("volume" = String, Path)),
    request_body = Rename, responses((status = 200, description = "The renamed volume", body = Volume)))]
async fn rename_volume(
    State(api): State<Arc<Api>>,
    Caller { admin, .. }: Caller,
    Path(old): Path<String>,
    Body(Rename {
        name: Name(new),
        secret,
    }): Body<Rename>,
) -> Answer<Json<Volume>> {
    let key = api.open_if_given(&admin, &old, secret).await?;
    let volume = admin.rename_volume(&old, &new).await?;
    if let Some(key) = key {
        api.unlock(&api.gateways(&new).await, &volume, &key).await?;
        if !old.eq_ignore_ascii_case(&new) {
            _ = api.gateways(&old).await.forget(&volume).await;
        }
    }
    show(&admin, &new).await
}

/// List a volume's replicas
#[utoipa::path(get, path = "/volumes/{volume}/replicas", tag = "volumes", params(("volume" = String, Path), Paging),
    responses((status = 200, description = "The replicas by mirror", body = ReplicaPage)))]
async fn list_replicas(
    caller: Caller,
    Path(name): Path<String>,
    Query(paging): Query<Paging>,
) -> Answer<Json<ReplicaPage>> {
    let status = caller.admin.status().await?;
    let (items, next) = paging.select(
        Replica::all(&status, state::volume(&status, &name)?),
        Replica::key,
    )?;
    Ok(Json(ReplicaPage { items, next }))
}
