//! The check of the network.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use cli_base::network::{self, Depth, NetworkCheck};
use tokio::sync::Semaphore;
use utoipa_axum::routes;

use super::caller::ClusterCaller;
use super::{Answer, Api, Problem, Routes};

/// A second request is refused during a check.
static TURN: Semaphore = Semaphore::const_new(1);

pub(super) fn routes() -> Routes {
    Routes::new().routes(routes!(check_network))
}

/// Test the network between all hosts
///
/// Each daemon probes the control and data ports of the others. It needs no quorum. Only an admin may run it.
#[utoipa::path(post, path = "/network-check", tag = "cluster",
    responses((status = 200, description = "The state of every link", body = NetworkCheck)))]
async fn check_network(
    State(api): State<Arc<Api>>,
    ClusterCaller(admin): ClusterCaller,
) -> Answer<Json<NetworkCheck>> {
    let _turn = TURN
        .try_acquire()
        .map_err(|_| Problem::busy("the network is being checked", 5))?;
    let status = admin.status_or_stale().await?;
    // Gateways know no tokens, so the daemons are asked with this server's own identity.
    let tls = api.cluster.control.tls();
    Ok(Json(network::check(&status, tls, Depth::Quick).await))
}
