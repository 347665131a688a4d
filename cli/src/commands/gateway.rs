//! `cluster gateway`, `list-gateways`, `show-gateway` and `remove-gateway`.

use std::path::{Path, PathBuf};

use clap::Args;
use cli_daemon::config_file::read_config;
use cli_daemon::shutdown::{Daemon, HostShutdown};
use client_gateway::gateway::{GatewayConfig, GatewayError, Observer};
use proto_cluster::cluster::{ObjectKind, Refused};
use proto_tls::tls::Tls;
use serde_json::json;

use crate::commands::repeat::IfExists;
use crate::config::Cluster;
use crate::daemon::{DaemonArgs, StopSignals, become_io_flusher, end_on_panic, open_many_files};
use crate::failure::{Failure, Outcome};
use crate::metrics::{self, Source};
use crate::{render, status};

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
    #[command(flatten)]
    if_exists: IfExists,
}

#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    /// The gateway's name
    name: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Makes glibc return large blocks to the kernel.
///
/// By default it raises both thresholds when a backup frees its first pack. Each thread's arena
/// then keeps about 40 MiB.
#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "no dependency wraps mallopt")]
fn limit_idle_memory() {
    // The buffers of block I/O stay below this size, and so are reused without page faults.
    const MAPPED_BYTES: libc::c_int = 2 << 20;
    // SAFETY: mallopt takes no pointer, and locks the allocator.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, MAPPED_BYTES);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 2 * MAPPED_BYTES);
    }
}

/// `cluster gateway`: runs until a stop signal, then closes its sessions.
///
/// # Errors
/// If the configuration is invalid or an address is in use.
pub async fn daemon(config: Option<&Path>, args: DaemonArgs) -> Outcome {
    args.apply();
    let path = config.ok_or_else(|| {
        Failure::usage("a gateway needs its configuration").next("give --config gateway.toml")
    })?;
    let mut config: GatewayConfig = read_config(path, "gateway")?;
    config.insecure |= args.insecure;
    let tls = credentials(path, &config)?;
    config.state = Some(state_directory(path, &config));
    let name = config.name.clone();
    cli_daemon::report::offer(&name, serde_json::to_value(&config).unwrap_or_default());
    if config.remote {
        tokio::spawn(crate::remote::follow_recorded_servers(path.to_owned()));
    }
    let stop = StopSignals::catch()?;
    end_on_panic();
    open_many_files();
    #[cfg(target_env = "gnu")]
    limit_idle_memory();
    become_io_flusher();
    let run = async {
        let listen = config.metrics_addr()?;
        let shutdown = |observer: Observer| async move {
            let host = HostShutdown::follow(Daemon::Gateway(observer.clone()));
            metrics::serve_until(
                listen,
                Source::Gateway(observer),
                stop.ready_until_stopped(),
            )
            .await;
            host.wait().await;
        };
        client_gateway::gateway::run_observed(tls, config, shutdown).await
    };
    run.await.map_err(|error| {
        let failure = Failure::new(format!("{name}: {error}"));
        match error {
            GatewayError::Insecure { .. } => {
                failure.next("pass --insecure if the network is trusted")
            }
            GatewayError::Listen { .. } => {
                failure.next("find the listening process with `ss -ltnp`")
            }
            _ => failure,
        }
    })
}

/// By default it is the gateway's own directory, where the unit and `cluster join` keep its
/// credentials.
pub(super) fn state_directory(file: &Path, config: &GatewayConfig) -> PathBuf {
    let joined = config
        .tls
        .as_deref()
        .filter(|tls| tls.ends_with("gateway/tls"))
        .and_then(Path::parent);
    let known = config
        .state
        .clone()
        .or_else(packaged_state)
        .or(joined.map(Path::to_owned));
    known.unwrap_or_else(|| file.with_extension("state"))
}

/// The state directory that the packaged unit provides.
fn packaged_state() -> Option<PathBuf> {
    std::env::var_os("STATE_DIRECTORY")
        .map(PathBuf::from)
        .filter(|dir| dir.ends_with("md99/gateway"))
}

/// Under the packaged unit, the default directory is in the state directory, because `/etc` is
/// read-only.
fn credentials(file: &Path, config: &GatewayConfig) -> Outcome<Tls> {
    let default =
        packaged_state().map_or_else(|| file.with_extension("tls"), |state| state.join("tls"));
    Ok(Tls::configured(config.tls.as_deref(), &default)?)
}

/// `cluster list-gateways`.
///
/// # Errors
/// If no member answers.
pub async fn list(config: Option<&Path>, args: ListArgs) -> Outcome {
    let status = Cluster::find(config)?.status(true).await?;
    if args.json {
        let all = status::as_json(&status);
        render::json(&json!({"stale": all["stale"], "gateways": all["gateways"]}));
    } else {
        render::warn_stale(status.stale);
        render::line(status::gateway_table(&status));
    }
    Ok(())
}

pub(crate) async fn show(config: Option<&Path>, args: ShowArgs) -> Outcome {
    let name = &args.name;
    let mut status = Cluster::find(config)?.status(true).await?;
    let Some(at) = status.view.gateways.iter().position(|it| it.name == *name) else {
        return Err(Refused::not_found(ObjectKind::Gateway, name).into());
    };
    let mut volumes = Vec::new();
    for volume in status
        .view
        .volumes
        .iter()
        .filter(|it| it.is_served_by(name))
    {
        let role = if volume.partner() == Some(name) {
            "partner"
        } else {
            "owner"
        };
        let protocol = volume.protocol().to_string();
        let session = status::owner_words(&status, volume);
        volumes.push([volume.name.clone(), role.to_owned(), protocol, session]);
    }
    if args.json {
        let mut value = status::as_json(&status)["gateways"][at].take();
        value["stale"] = json!(status.stale);
        value["volumes"] = volumes
            .iter()
            .map(|[volume, role, ..]| json!({"name": volume, "role": role}))
            .collect();
        render::json(&value);
        return Ok(());
    }
    render::warn_stale(status.stale);
    status.view.gateways.retain(|it| it.name == *name);
    render::line(status::gateway_table(&status));
    let header = ["VOLUME", "ROLE", "PROTOCOL", "SESSION"];
    render::line(format!("\n{}", render::table(header, volumes)));
    Ok(())
}

/// `cluster remove-gateway`.
///
/// # Errors
/// If the gateway is up, still exports a volume, or is unknown.
pub async fn remove(config: Option<&Path>, args: RemoveArgs) -> Outcome {
    let name = &args.name;
    let admin = Cluster::find(config)?.admin();
    let Some(()) = args.if_exists.found(admin.remove_gateway(name).await)? else {
        return Ok(());
    };
    render::line(format!("{name} was removed"));
    render::result(&json!({"removed": name}));
    Ok(())
}
