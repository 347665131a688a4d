//! The space that volumes occupy. It has a route of its own, because the server must ask every
//! node.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use cli_api::volumes::{SpacePage, VolumeSpace};
use utoipa_axum::routes;

use super::caller::Caller;
use super::input::Query;
use super::page::Paging;
use super::{Answer, Api, Routes};
use crate::status::Areas;

pub(super) fn routes() -> Routes {
    Routes::new().routes(routes!(list_space))
}

/// List the space that volumes use
#[utoipa::path(get, path = "/space", tag = "volumes", params(Paging),
    responses((status = 200, description = "The volumes by name", body = SpacePage)))]
async fn list_space(
    State(api): State<Arc<Api>>,
    caller: Caller,
    Query(paging): Query<Paging>,
) -> Answer<Json<SpacePage>> {
    let status = caller.admin.status().await?;
    let live = status
        .view
        .volumes
        .iter()
        .filter(|volume| !volume.is_deleted());
    let (volumes, next) = paging.select(live, |volume| volume.name.clone())?;
    // A token may not sample the nodes. The caller's status has only the volumes that it may see.
    let areas: Areas = api.admin.sample_replicas(&status).await.iter().collect();
    let items = volumes.into_iter().map(|volume| VolumeSpace {
        name: volume.name.clone(),
        size_bytes: volume.size,
        used_bytes: areas.data_bytes(volume),
        snapshot_bytes: areas.used_bytes(volume),
    });
    Ok(Json(SpacePage {
        items: items.collect(),
        next,
    }))
}
