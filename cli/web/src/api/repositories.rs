//! Repositories, their pruning and their verification. Only a command on a gateway's host can add
//! one, because it needs a key.

use axum::Json;
use axum::http::StatusCode;
use cli_api::backups::JobSettings;
use cli_api::jobs::Job;
use cli_api::page;
use cli_api::repositories::{NewVerification, PruningPlan, RepositoryVerification};
use client_backup::PrunePlan;
use proto_cluster::cluster::VerificationPlan;
use utoipa_axum::routes;

use super::caller::ClusterCaller;
use super::input::{Body, Path, Query};
use super::jobs::{Started, started_on_repository};
use super::page::Paging;
use super::{Answer, Code, Problem, Routes};
use crate::status::backups::view::Repository;

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(list_repositories))
        .routes(routes!(remove_repository))
        .routes(routes!(prune_repository))
        .routes(routes!(plan_pruning))
        .routes(routes!(verify_repository))
        .routes(routes!(set_verification))
}

page!(RepositoryPage of Repository);

pub(super) fn pruning_plan(plan: PrunePlan) -> PruningPlan {
    let PrunePlan {
        deleted,
        pruned,
        held,
        deleted_packs,
        compacted_packs,
        freed_bytes,
    } = plan;
    PruningPlan {
        deleted,
        pruned,
        held,
        deleted_packs,
        compacted_packs,
        freed_bytes,
    }
}

/// List repositories
#[utoipa::path(get, path = "/repositories", tag = "backups", params(Paging),
    responses((status = 200, description = "The repositories by name", body = RepositoryPage)))]
async fn list_repositories(
    ClusterCaller(admin): ClusterCaller,
    Query(paging): Query<Paging>,
) -> Answer<Json<RepositoryPage>> {
    let (items, next) = paging.select(Repository::all(&admin.status().await?), |it| {
        it.name.clone()
    })?;
    Ok(Json(RepositoryPage { items, next }))
}

/// Forget a repository
///
/// Its backups stay in the store, and the gateways delete its key.
#[utoipa::path(delete, path = "/repositories/{repository}", tag = "backups", params(("repository" = String, Path)),
    responses((status = 204, description = "The repository is removed")))]
async fn remove_repository(
    ClusterCaller(admin): ClusterCaller,
    Path(name): Path<String>,
) -> Answer<StatusCode> {
    admin.remove_repository(&name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Delete expired backups, and free the space of deleted backups and abandoned jobs
#[utoipa::path(post, path = "/repositories/{repository}/prune", tag = "backups", params(("repository" = String, Path)),
    request_body = JobSettings, responses((status = 202, description = "The job", body = Job)))]
async fn prune_repository(
    ClusterCaller(admin): ClusterCaller,
    Path(name): Path<String>,
    Body(body): Body<JobSettings>,
) -> Started {
    started_on_repository(
        &admin,
        admin
            .prune_repository(&name, None, body.limit.map(|it| it.0))
            .await?,
    )
    .await
}

/// Show what pruning would remove
///
/// It changes nothing, but reads every backup's index.
#[utoipa::path(post, path = "/repositories/{repository}/prune/dry-run", tag = "backups",
    params(("repository" = String, Path)), responses((status = 200, description = "What would go", body = PruningPlan)))]
async fn plan_pruning(
    ClusterCaller(admin): ClusterCaller,
    Path(name): Path<String>,
) -> Answer<Json<PruningPlan>> {
    Ok(Json(pruning_plan(admin.plan_pruning(&name, None).await?)))
}

/// Check all of this cluster's backups in a repository
///
/// The job fails if it finds damage.
#[utoipa::path(post, path = "/repositories/{repository}/verify", tag = "backups", params(("repository" = String, Path)),
    request_body = RepositoryVerification, responses((status = 202, description = "The job", body = Job)))]
async fn verify_repository(
    ClusterCaller(admin): ClusterCaller,
    Path(name): Path<String>,
    Body(body): Body<RepositoryVerification>,
) -> Started {
    let reads_data = body.structure_only != Some(true);
    let limit = body.limit.map(|it| it.0);
    started_on_repository(
        &admin,
        admin.verify_repository(&name, reads_data, limit).await?,
    )
    .await
}

/// Replace a repository's verification schedule
#[utoipa::path(put, path = "/repositories/{repository}/verification", tag = "backups",
    params(("repository" = String, Path)), request_body = NewVerification,
    responses((status = 200, description = "The repository", body = Repository)))]
async fn set_verification(
    ClusterCaller(admin): ClusterCaller,
    Path(name): Path<String>,
    Body(body): Body<NewVerification>,
) -> Answer<Json<Repository>> {
    let plan = VerificationPlan {
        every_ms: body.every_ms.map(|it| it.0),
        read_all_every_ms: body.read_all_every_ms.map(|it| it.0),
        drill_every_ms: body.drill_every_ms.map(|it| it.0),
        limit: body
            .limit
            .map_or(VerificationPlan::default().limit, |it| it.0),
    };
    admin.set_verification(&name, plan).await?;
    let found = Repository::all(&admin.status().await?)
        .into_iter()
        .find(|repository| repository.name == name);
    found.map(Json).ok_or_else(|| {
        Problem::new(
            Code::NotFound,
            format!("repository {name} was removed meanwhile"),
        )
    })
}
