//! Queries gateways, and chooses one to serve a volume.

// These paths are part of the released API.
#[doc(hidden)]
pub use crate::commands::gateway::{ListArgs, RemoveArgs, daemon, list, remove};

use std::time::{Duration, Instant};

use proto::cluster::{ClusterStatus, ClusterView, GatewayStatus};
use proto::id::VolumeId;
use proto::pb::gateway_client::GatewayClient;
use proto::pb::{StatsRequest, VolumeStats};
use proto::tls::{Dial, Expect, Tls, describe};
use tonic::transport::Channel;

use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::status;

/// Timeout for connecting to a gateway, and for its keep-alives.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a gateway may take to show that it runs, before its next lease renewal is awaited instead.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Connects to a gateway's control service in plaintext.
///
/// # Errors
/// If the gateway is unreachable.
pub async fn connect(control_addr: &str) -> Result<GatewayClient<Channel>, tonic::transport::Error> {
    dial(&Tls::default(), None, control_addr).await
}

/// Like [`connect`], with this identity. With TLS, only gateway `name` is accepted.
///
/// # Errors
/// If the gateway is unreachable.
pub async fn connect_with(tls: &Tls, name: &str, control_addr: &str) -> Connected {
    dial(tls, Some(name.to_owned()), control_addr).await
}

type Connected = Result<GatewayClient<Channel>, tonic::transport::Error>;

async fn dial(tls: &Tls, name: Option<String>, control_addr: &str) -> Connected {
    Ok(GatewayClient::new(channel(tls, name, control_addr).await?))
}

/// A connection for any of a gateway's services.
pub(crate) async fn channel(tls: &Tls, name: Option<String>, addr: &str) -> Result<Channel, tonic::transport::Error> {
    tls.connect_channel(addr, Expect::Gateway(name), &Dial::new(CONNECT_TIMEOUT, CONNECT_TIMEOUT)).await
}

/// Fetches a volume's statistics from gateway `name`. Returns `None` if the gateway has not opened the volume.
///
/// # Errors
/// If the gateway is unreachable from this host, or another gateway answers at its address.
pub async fn volume_stats(name: &str, control_addr: &str, volume: VolumeId) -> Result<Option<VolumeStats>, String> {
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
    let mut gateway = connect_with(tls, name, control_addr).await.map_err(|error| describe(&error))?;
    let stats = gateway.stats(StatsRequest {}).await.map_err(|status| status.message().to_owned())?.into_inner();
    if stats.name != name {
        return Err(format!("{} answers at {control_addr}", stats.name));
    }
    let id: Vec<u8> = volume.into();
    Ok(stats.volumes.into_iter().find(|stats| stats.volume == id))
}

/// Whether the leader has heard from the gateway recently.
pub fn is_up(status: &ClusterStatus, name: &str) -> bool {
    let heard = status.gateways.iter().find(|gateway| gateway.name == name).and_then(|gateway| gateway.heard_unix_ms);
    heard.is_some_and(|heard| status.now_unix_ms.saturating_sub(heard) < status::SILENT_AFTER_MS)
}

/// Whether the leader was elected too recently to have heard from every gateway.
pub fn is_new(status: &ClusterStatus) -> bool {
    let led_ms = status.leader_since_unix_ms.map_or(0, |since| status.now_unix_ms.saturating_sub(since));
    led_ms < status::SILENT_AFTER_MS
}

/// Fetches a status in which [`is_up`] holds for exactly the gateways that were running when this call began. A new leader
/// has not heard from them yet, and a gateway that has just died counts as up for a few seconds more.
///
/// # Errors
/// If no quorum answers.
pub async fn status_with_gateways(cluster: &Cluster) -> Outcome<ClusterStatus> {
    let began = Instant::now();
    let mut answering = None;
    loop {
        let waited = began.elapsed();
        let status = cluster.status(false).await?;
        if answering.is_none() {
            answering = Some(answering_gateways(cluster.control.tls(), &status).await);
        }
        let is_certain = |gateway: &GatewayStatus| match is_up(&status, &gateway.name) {
            true => {
                answering.iter().flatten().any(|name| *name == gateway.name)
                    || gateway.heard_unix_ms.is_some_and(|heard| is_within(&status, heard, waited))
            }
            false => !is_new(&status),
        };
        if status.gateways.iter().all(is_certain) || waited >= Duration::from_millis(2 * status::SILENT_AFTER_MS) {
            return Ok(status);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Whether a time in `status` lies less than `span` before it.
pub(crate) fn is_within(status: &ClusterStatus, unix_ms: u64, span: Duration) -> bool {
    u128::from(status.now_unix_ms.saturating_sub(unix_ms)) < span.as_millis()
}

/// The gateways that count as up and also answer this host. Asking them is quicker than awaiting their next renewal.
async fn answering_gateways(tls: &Tls, status: &ClusterStatus) -> Vec<String> {
    let asked = status.view.gateways.iter().filter(|gateway| is_up(status, &gateway.name)).map(async |gateway| {
        let answer = volume_stats_with(tls, &gateway.name, &gateway.control_addr, VolumeId::default());
        matches!(tokio::time::timeout(PROBE_TIMEOUT, answer).await, Ok(Ok(_))).then(|| gateway.name.clone())
    });
    futures::future::join_all(asked).await.into_iter().flatten().collect()
}

/// Chooses the gateway for a volume: `asked` if given, otherwise the running gateway with the fewest exports. A
/// remote gateway is chosen only by name.
///
/// # Errors
/// If no suitable gateway is up.
pub fn choose(status: &ClusterStatus, asked: Option<&str>) -> Outcome<String> {
    let view = &status.view;
    if let Some(asked) = asked {
        return match view.gateway(asked) {
            Some(_) if is_up(status, asked) || is_new(status) => Ok(asked.to_owned()),
            Some(_) => Err(Failure::new(format!("gateway {asked} is not up")).next("start it, or name another one")),
            None => {
                Err(Failure::new(format!("there is no gateway {asked}")).next("`cluster list-gateways` shows them"))
            }
        };
    }
    let up = view.gateways.iter().filter(|gateway| is_up(status, &gateway.name) && !gateway.is_remote());
    match up.min_by_key(|gateway| (exports(view, &gateway.name), gateway.name.clone())) {
        Some(gateway) => Ok(gateway.name.clone()),
        None if view.gateways.is_empty() => {
            Err(Failure::new("the cluster has no gateway")
                .next("start one with `cluster gateway`, or pass --no-export"))
        }
        None if view.gateways.iter().all(|gateway| gateway.is_remote()) => Err(Failure::new("all gateways are remote")
            .next("run the command on a remote gateway's host, name one with --gateway, or pass --no-export")),
        None => Err(Failure::new("no gateway is up")
            .next("start one (`cluster list-gateways` shows them), name one with --gateway, or pass --no-export")),
    }
}

fn exports(view: &ClusterView, gateway: &str) -> usize {
    view.volumes.iter().filter(|volume| volume.export.as_deref() == Some(gateway)).count()
}
