//! The REST API under `/api/v1`. It keeps no state: each handler calls `client::admin` with the
//! caller's token, and the members enforce that token's role, ownership and quota.
//!
//! | Part | Job |
//! |---|---|
//! | `caller`, `logins` | authenticates each request, and limits its size, its duration and failed logins |
//! | `input` | reads paths, queries and bodies, and refuses what the OpenAPI document does not allow |
//! | `problem`, `page`, `document` | errors, paged lists and the OpenAPI document |
//! | the other modules | one resource each: its handlers, and the conversions of its bodies |
//!
//! The bodies are in `cli_api`, except those that contain a view of `cli_base`. A doc comment on a
//! handler or a body becomes its description in the document.

mod access;
mod advice;
mod backups;
mod caller;
mod checks;
mod cluster;
mod disks;
mod document;
mod events;
mod exports;
mod findings;
mod input;
mod jobs;
mod keys;
mod logins;
mod membership;
mod network;
mod nodes;
mod notifiers;
mod page;
mod problem;
mod repositories;
mod schedules;
mod settings;
mod shares;
mod slots;
mod snapshots;
mod space;
mod standbys;
mod support;
mod tokens;
mod trash;
mod volumes;

use std::sync::Arc;

use axum::http::header;
use axum::routing::get;
use axum::{Router, middleware};
use cli_api::problem::Code;
use client_admin::admin::Admin;
use tokio::sync::Semaphore;
use utoipa_axum::router::OpenApiRouter;

use self::logins::Logins;
use self::problem::Problem;
use self::slots::Slots;
use crate::config::Cluster;
use crate::dashboard::Feed;

const PREFIX: &str = "/api/v1";

type Routes = OpenApiRouter<Arc<Api>>;
type Answer<T> = Result<T, Problem>;

/// What all requests share.
struct Api {
    /// The server's own identity, without a token.
    admin: Admin,
    /// Finds the gateways on this host.
    cluster: Cluster,
    feed: Arc<Feed>,
    logins: Logins,
    changes: Arc<Slots>,
    streams: Arc<Slots>,
    derivations: Semaphore,
}

fn resources() -> Routes {
    let resources = [
        cluster::routes,
        tokens::routes,
        volumes::routes,
        trash::routes,
        space::routes,
        keys::routes,
        checks::routes,
        exports::routes,
        access::routes,
        shares::routes,
        snapshots::routes,
        schedules::routes,
        backups::routes,
        repositories::routes,
        standbys::routes,
        nodes::routes,
        membership::routes,
        disks::routes,
        settings::routes,
        support::routes,
        network::routes,
        jobs::routes,
        events::routes,
        notifiers::routes,
        findings::routes,
    ];
    resources
        .into_iter()
        .fold(Routes::new(), |all, routes| all.merge(routes()))
}

/// The OpenAPI document.
pub fn openapi() -> serde_json::Value {
    document::complete(resources().into_openapi())
}

/// Every route of the API, with its full path.
pub(crate) fn router(cluster: Cluster, feed: Arc<Feed>) -> Router {
    let api = Arc::new(Api {
        admin: cluster.quiet_admin().with_own_gateway(None),
        cluster,
        derivations: Semaphore::new(keys::MAX_DERIVATIONS),
        feed,
        logins: Logins::default(),
        changes: Slots::new(caller::MAX_CHANGES),
        streams: Slots::new(events::MAX_STREAMS),
    });
    let (routes, paths) = resources().split_for_parts();
    let document = bytes::Bytes::from(document::complete(paths).to_string());
    let see_document = "GET /api/v1/openapi.json lists the routes";
    let routes = routes
        .route_layer(middleware::from_fn_with_state(api.clone(), caller::admit))
        .route(
            "/openapi.json",
            get(move || async move { ([(header::CONTENT_TYPE, "application/json")], document) }),
        )
        .method_not_allowed_fallback(move || async move {
            Problem::new(
                Code::MethodNotAllowed,
                "this route does not have that method",
            )
            .next(see_document)
        })
        .fallback(move || async move {
            Problem::new(Code::NotFound, "there is no such route").next(see_document)
        });
    Router::new().nest(PREFIX, routes.with_state(api))
}
