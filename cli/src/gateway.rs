//! Gateways: the daemon, and looking at them.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use client::control::ControlError;
use client::gateway::{GatewayConfig, GatewayError};
use proto::cluster::{ClusterStatus, ClusterView, Refusal};
use proto::id::VolumeId;
use proto::pb::gateway_client::GatewayClient;
use proto::pb::{StatsRequest, VolumeStats};
use serde_json::json;
use tonic::transport::{Channel, Endpoint};

use crate::config::Cluster;
use crate::daemon::{DaemonArgs, StopSignals, end_on_panic, open_many_files};
use crate::failure::{Failure, Outcome};
use crate::{node, render, status};

/// How long a connection to a gateway may take to be made.
const CONNECT_PATIENCE: Duration = Duration::from_secs(3);

/// `cluster list-gateways`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// `cluster remove-gateway`.
#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// The gateway's name
    name: String,
}

/// `cluster gateway`: runs until told to stop, then closes its sessions.
///
/// # Errors
/// A configuration that makes no sense, or an address in use.
pub async fn daemon(config: Option<&Path>, args: DaemonArgs) -> Outcome {
    args.apply();
    let path =
        config.ok_or_else(|| Failure::usage("a gateway needs its configuration").next("give --config gateway.toml"))?;
    let text = std::fs::read_to_string(path).map_err(|error| Failure::path(path, "cannot read", error))?;
    let mut config: GatewayConfig =
        toml::from_str(&text).map_err(|error| Failure::path(path, "is not a gateway's configuration", error))?;
    config.insecure |= args.insecure;
    let name = config.name.clone();
    let stop = StopSignals::catch()?;
    end_on_panic();
    open_many_files();
    client::gateway::run(config, stop.ready_until_stopped()).await.map_err(|error| {
        let failure = Failure::new(format!("{name}: {error}"));
        match error {
            GatewayError::Insecure { .. } => failure.next("pass --insecure if the network is trusted"),
            GatewayError::Listen { .. } => failure.next("see what listens there, for example with `ss -ltnp`"),
            _ => failure,
        }
    })
}

/// `cluster list-gateways`.
///
/// # Errors
/// When nobody answers.
pub async fn list(config: Option<&Path>, args: ListArgs) -> Outcome {
    let status = Cluster::find(config)?.status(true).await?;
    if args.json {
        let all = status::as_json(&status);
        render::json(&json!({"stale": all["stale"], "gateways": all["gateways"]}));
    } else {
        node::warn_stale(status.stale);
        render::line(status::gateway_table(&status));
    }
    Ok(())
}

/// `cluster remove-gateway`.
///
/// # Errors
/// When it is up, is to serve a volume, or is not known.
pub async fn remove(config: Option<&Path>, args: RemoveArgs) -> Outcome {
    let cluster = Cluster::find(config)?;
    let name = &args.name;
    if is_up(&cluster.status(false).await?, name) {
        return Err(Failure::new(format!("{name} is up")).next("stop it first: it would make itself known again"));
    }
    let removed = cluster.control.remove_gateway(name).await;
    removed.map_err(|error| {
        let failure = Failure::control(&format!("removing {name}"), &error);
        match error {
            ControlError::Refused(Refusal::Invalid { .. }) => {
                failure.next("serve its volumes elsewhere (`cluster export-volume`), or unexport them")
            }
            _ => failure,
        }
    })?;
    render::line(format!("{name} is forgotten"));
    Ok(())
}

/// A connection to a gateway.
///
/// # Errors
/// When it does not answer.
pub async fn connect(control_addr: &str) -> Result<GatewayClient<Channel>, tonic::transport::Error> {
    let endpoint = Endpoint::from_shared(format!("http://{control_addr}"))?
        .connect_timeout(CONNECT_PATIENCE)
        .http2_keep_alive_interval(CONNECT_PATIENCE)
        .keep_alive_timeout(CONNECT_PATIENCE);
    Ok(GatewayClient::new(endpoint.connect().await?))
}

/// What the gateway of that name says of a volume; `None`: it has not opened it.
///
/// # Errors
/// Why it can't be asked; another one may answer at its address, as seen from here.
pub async fn volume_stats(name: &str, control_addr: &str, volume: VolumeId) -> Result<Option<VolumeStats>, String> {
    let mut gateway = connect(control_addr).await.map_err(|error| error.to_string())?;
    let stats = gateway.stats(StatsRequest {}).await.map_err(|status| status.message().to_owned())?.into_inner();
    if stats.name != name {
        return Err(format!("{} answers at {control_addr}", stats.name));
    }
    let id: Vec<u8> = volume.into();
    Ok(stats.volumes.into_iter().find(|stats| stats.volume == id))
}

/// Whether this leader has heard the gateway lately.
pub fn is_up(status: &ClusterStatus, name: &str) -> bool {
    let heard = status.gateways.iter().find(|gateway| gateway.name == name).and_then(|gateway| gateway.heard_unix_ms);
    heard.is_some_and(|heard| status.now_unix_ms.saturating_sub(heard) < status::SILENT_AFTER_MS)
}

/// Whether the leader has had no time to hear of every gateway.
pub fn is_new(status: &ClusterStatus) -> bool {
    let led_ms = status.leader_since_unix_ms.map_or(0, |since| status.now_unix_ms.saturating_sub(since));
    led_ms < status::SILENT_AFTER_MS
}

/// The gateway that is to serve one more volume: the one asked for, else of those that are up the one that serves
/// the fewest.
///
/// # Errors
/// When there is none such.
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
    let up = view.gateways.iter().filter(|gateway| is_up(status, &gateway.name));
    match up.min_by_key(|gateway| (exports(view, &gateway.name), gateway.name.clone())) {
        Some(gateway) => Ok(gateway.name.clone()),
        None if view.gateways.is_empty() => Err(Failure::new("the cluster has no gateway that could serve it")
            .next("start one with `cluster gateway`, or pass --no-export")),
        None => Err(Failure::new("no gateway of the cluster is up")
            .next("start one (`cluster list-gateways` shows them), name one with --gateway, or pass --no-export")),
    }
}

fn exports(view: &ClusterView, gateway: &str) -> usize {
    view.volumes.iter().filter(|volume| volume.export.as_deref() == Some(gateway)).count()
}
