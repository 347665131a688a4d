//! Queries gateways, and chooses one to serve a volume. [`client_admin::admin`] does the work.

pub use client_admin::admin::state::{is_new, is_up};
#[doc(hidden)]
pub use proto_placement::hosts::gateway_host as host_of;

use client_admin::admin::{CallerHost, choose_gateway, gateways};
use proto_base::id::VolumeId;
use proto_cluster::cluster::ClusterStatus;
use proto_grpc::pb::VolumeStats;
use proto_grpc::pb::gateway_client::GatewayClient;
use proto_tls::tls::Tls;
use tonic::transport::Channel;

use crate::config::Cluster;
use crate::failure::Outcome;

/// Connects to a gateway's control service in plaintext.
///
/// # Errors
/// If the gateway is unreachable.
pub async fn connect(
    control_addr: &str,
) -> Result<GatewayClient<Channel>, tonic::transport::Error> {
    gateways::channel(&Tls::default(), None, control_addr)
        .await
        .map(GatewayClient::new)
}

/// Like [`connect`], with this identity. With TLS, only gateway `name` is accepted.
///
/// # Errors
/// If the gateway is unreachable.
pub async fn connect_with(
    tls: &Tls,
    name: &str,
    control_addr: &str,
) -> Result<GatewayClient<Channel>, tonic::transport::Error> {
    gateways::channel(tls, Some(name.to_owned()), control_addr)
        .await
        .map(GatewayClient::new)
}

/// Fetches a volume's statistics from gateway `name`. Returns `None` if the gateway has not opened
/// the volume.
///
/// # Errors
/// If the gateway is unreachable from this host, or another gateway answers at its address.
pub async fn volume_stats(
    name: &str,
    control_addr: &str,
    volume: VolumeId,
) -> Result<Option<VolumeStats>, String> {
    volume_stats_with(&Tls::default(), name, control_addr, volume).await
}

/// Like [`volume_stats`], with this identity.
///
/// # Errors
/// As [`volume_stats`].
pub async fn volume_stats_with(
    tls: &Tls,
    name: &str,
    control_addr: &str,
    volume: VolumeId,
) -> Result<Option<VolumeStats>, String> {
    gateways::volume_stats(tls, name, control_addr, volume)
        .await
        .map_err(|unanswered| unanswered.why)
}

/// Fetches a status in which [`is_up`] holds for exactly the gateways that were running when this
/// call began.
///
/// # Errors
/// If no quorum answers.
pub async fn status_with_gateways(cluster: &Cluster) -> Outcome<ClusterStatus> {
    Ok(cluster.admin().status_with_gateways().await?)
}

/// Chooses the gateway for a volume: `asked` if given, and otherwise a running gateway that this
/// host can reach, with the fewest exports. A remote gateway is chosen only by name.
///
/// # Errors
/// If no suitable gateway is up.
pub fn choose(status: &ClusterStatus, asked: Option<&str>) -> Outcome<String> {
    Ok(choose_gateway(
        status,
        &CallerHost::find(&status.view.gateways, None),
        asked,
    )?
    .name
    .clone())
}
