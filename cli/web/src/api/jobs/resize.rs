//! A resize as a job, and its dry run.

use axum::Json;
use cli_api::jobs::{Job, Resize, ResizeMove, ResizePlan};
use client_admin::admin::{JobId, NewSize};
use proto_placement::growth::IfFull;
use utoipa_axum::routes;

use super::{Started, started};
use crate::api::caller::Caller;
use crate::api::input::{Body, Path};
use crate::api::{Answer, Routes};

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(resize_volume))
        .routes(routes!(plan_resize))
}

fn if_full(body: &Resize) -> IfFull {
    if body.no_move == Some(true) {
        IfFull::Refuse
    } else {
        IfFull::Move
    }
}

/// Grow a volume
///
/// Replicas whose pools lack room move first. If none must move, the job is done when the answer arrives.
#[utoipa::path(post, path = "/volumes/{volume}/resize", tag = "volumes", params(("volume" = String, Path)),
    request_body = Resize, responses((status = 202, description = "The job", body = Job)))]
async fn resize_volume(
    Caller { admin, .. }: Caller,
    Path(name): Path<String>,
    Body(body): Body<Resize>,
) -> Started {
    let size = NewSize::Total(body.size_bytes.0);
    let resize = admin.start_resize(&name, size, if_full(&body)).await?;
    if !resize.is_job {
        admin.finish_resize(&resize).await?;
    }
    started(&admin, JobId::Resize(name)).await
}

/// List the moves that a resize would make
///
/// It changes nothing, and does not check quotas.
#[utoipa::path(post, path = "/volumes/{volume}/resize/dry-run", tag = "volumes", params(("volume" = String, Path)),
    request_body = Resize, responses((status = 200, description = "The plan", body = ResizePlan)))]
async fn plan_resize(
    Caller { admin, .. }: Caller,
    Path(name): Path<String>,
    Body(body): Body<Resize>,
) -> Answer<Json<ResizePlan>> {
    let size = NewSize::Total(body.size_bytes.0);
    let plan = admin.plan_resize(&name, size, if_full(&body)).await?;
    let moves = plan.moves.into_iter().map(|copy| ResizeMove {
        mirror: copy.mirror,
        from: copy.from,
        to: copy.to,
        size_bytes: copy.size_bytes,
    });
    Ok(Json(ResizePlan {
        previous_bytes: plan.previous_bytes,
        size_bytes: plan.size_bytes,
        moves: moves.collect(),
        may_purge: plan.may_purge,
    }))
}
