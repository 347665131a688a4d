//! `cluster node`, `list-nodes` and `show-node`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use cli_daemon::config_file::read_config;
use cli_daemon::shutdown::{Daemon, HostShutdown};
use client_control::control::MemberMemory;
use node_daemon::control::service::Services;
use node_daemon::daemon::DaemonError;
use node_daemon::daemon::config::{ConfigError, NodeConfig};
use proto_cluster::cluster::Role;
use serde_json::{Value, json};

use crate::config::Cluster;
use crate::daemon::{DaemonArgs, StopSignals, end_on_panic, open_many_files};
use crate::failure::{Failure, Outcome};
use crate::metrics::{self, MemberState, Source};
pub use crate::render::warn_stale;
use crate::{render, size, status};

/// How often a member without a cluster checks whether it has one.
const FORMED_POLL: Duration = Duration::from_millis(200);

/// `cluster list-nodes`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// `cluster show-node`.
#[derive(Debug, Args)]
pub struct ShowArgs {
    /// The node or witness
    name: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// `cluster node`: runs until a stop signal.
///
/// # Errors
/// If the configuration is invalid, an address is in use, a directory belongs to another member or
/// cluster, or the daemon fails later.
pub async fn daemon(config: Option<&Path>, args: DaemonArgs) -> Outcome {
    args.apply();
    let path = config.ok_or_else(|| {
        Failure::usage("a node needs its configuration").next("give --config node.toml")
    })?;
    let mut config: NodeConfig = read_config(path, "node")?;
    config.insecure |= args.insecure;
    for problem in config.problems().iter().filter(|problem| !problem.fatal) {
        tracing::warn!(name = %problem.key, "{}", problem.message);
    }
    let name = config.name.clone();
    cli_daemon::report::offer(&name, serde_json::to_value(&config).unwrap_or_default());
    let stop = StopSignals::catch()?;
    end_on_panic();
    open_many_files();
    let host = (config.role == Role::Node).then(node_daemon::data::host::start_host);
    let listen = config.metrics_listen;
    let shutdown = |services: Services| {
        tokio::spawn(cli_notify::run(services.clone(), path.to_owned()));
        tokio::spawn(remember_members(services.clone()));
        let host = HostShutdown::follow(Daemon::Member(services.clone()));
        let source = Source::Member(Arc::new(move || Box::pin(sample_member(services.clone()))));
        async move {
            metrics::serve_until(listen, source, stop.ready_until_stopped()).await;
            host.wait().await;
        }
    };
    node_daemon::daemon::run_observed(config, host, shutdown)
        .await
        .map_err(|error| {
            let failure = Failure::new(format!("{name}: {error}"));
            match error {
                DaemonError::Config(ConfigError::NotLoopback { .. }) => {
                    failure.next("pass --insecure if the network is trusted")
                }
                DaemonError::Reseeded | DaemonError::Forked => {
                    failure.next(format!("it could not restart itself: {}", restart()))
                }
                DaemonError::Listen { .. } => {
                    failure.next("find the listening process with `ss -ltnp`")
                }
                _ => failure,
            }
        })
}

/// Keeps the list with which this host's commands find the other members while this one is down.
async fn remember_members(services: Services) {
    let memory = MemberMemory::of_member(&services.config().dir);
    let mut shown = loop {
        match services.follow() {
            Some(shown) => break shown,
            None => tokio::time::sleep(FORMED_POLL).await,
        }
    };
    loop {
        let view = shown.borrow_and_update().view.clone();
        memory.learn(&view);
        if shown.changed().await.is_err() {
            return;
        }
    }
}

async fn sample_member(services: Services) -> MemberState {
    let (sample, status) = tokio::join!(services.sample(), services.status_if_leading());
    let shown = services.shown();
    MemberState {
        name: services.config().name.clone(),
        role: services.config().role,
        started_unix_ms: services.started_unix_ms(),
        tls: services.tls().clone(),
        has_leader: shown.as_ref().is_some_and(|shown| shown.leader.is_some()),
        view: shown.map(|shown| shown.view),
        status,
        sample: sample.ok(),
        disks: services.disk_health(),
    }
}

/// Replaces this process by a new run of the same command, under the same pid. Returns only if that
/// fails.
fn restart() -> std::io::Error {
    use std::os::unix::process::CommandExt;
    let mut args = std::env::args_os();
    match std::env::current_exe() {
        Ok(program) => std::process::Command::new(program)
            .arg0(args.next().unwrap_or_default())
            .args(args)
            .exec(),
        Err(error) => error,
    }
}

/// `cluster list-nodes`.
///
/// # Errors
/// If no member answers.
pub async fn list(config: Option<&Path>, args: ListArgs) -> Outcome {
    let status = Cluster::find(config)?.status(true).await?;
    if args.json {
        let all = status::as_json(&status);
        render::json(
            &json!({"stale": all["stale"], "members": all["members"], "pools": all["pools"]}),
        );
    } else {
        warn_stale(status.stale);
        render::line(status::member_table(&status, |_| true));
    }
    Ok(())
}

/// `cluster show-node`.
///
/// # Errors
/// If the member does not exist, or no member answers.
pub async fn show(config: Option<&Path>, args: ShowArgs) -> Outcome {
    let status = Cluster::find(config)?.status(true).await?;
    let view = &status.view;
    let Some(found) = view.members.iter().find(|member| member.name == args.name) else {
        return Err(Failure::new(format!("there is no node {}", args.name))
            .next("`cluster list-nodes` shows them"));
    };
    let pools: Vec<_> = view
        .pools
        .iter()
        .filter(|pool| pool.node == found.id)
        .collect();
    let replicas = view.volumes.iter().flat_map(|volume| {
        volume
            .mirrors
            .iter()
            .enumerate()
            .flat_map(move |(index, mirror)| {
                mirror
                    .replicas
                    .iter()
                    .filter(|replica| replica.node == found.id)
                    .map(move |replica| {
                        let in_sync = mirror.in_sync.members.contains(&replica.id);
                        (volume, index, mirror, replica, in_sync)
                    })
            })
    });
    let zones = view.membership.zones_of(&view.members, &view.healing.zones);
    let zone = zones.get(&found.id);
    if args.json {
        let mut value = status::as_json(&status)["members"]
            .as_array()
            .and_then(|members| {
                members
                    .iter()
                    .find(|member| member["name"] == args.name.as_str())
                    .cloned()
            })
            .unwrap_or(Value::Null);
        value["stale"] = json!(status.stale);
        value["zone"] = json!(zone);
        value["pools"] = json!(pools);
        let replicas = replicas.map(|(volume, index, mirror, replica, in_sync)| {
            json!({"volume": volume.name, "mirror": index, "mirror_id": mirror.id, "size": mirror.size,
                   "replica": replica, "in_sync": in_sync})
        });
        value["replicas"] = json!(replicas.collect::<Vec<_>>());
        render::json(&value);
        return Ok(());
    }
    warn_stale(status.stale);
    render::line(status::member_table(&status, |member| {
        member.id == found.id
    }));
    if let Some(zone) = zone {
        render::line(format!("\nzone: {zone}"));
    }
    let rows = pools.iter().map(|pool| {
        [
            pool.name.clone(),
            pool.kind.clone(),
            size::show(pool.capacity),
            size::show(status::allotted(view, |node, name| {
                node == found.id && name == pool.name
            })),
            size::show(pool.free),
            pool.path.clone(),
        ]
    });
    if found.role == Role::Node {
        render::line(format!(
            "\n{}",
            render::table(
                ["POOL", "KIND", "CAPACITY", "ALLOTTED", "FREE", "PATH"],
                rows
            )
        ));
        for pool in &pools {
            let findings = [
                status::pools::problems(view, pool),
                status::pools::notes(view, pool),
            ]
            .concat();
            for finding in findings.iter() {
                render::line(format!("  - {finding}"));
            }
        }
        let rows = replicas.map(|(volume, index, mirror, replica, in_sync)| {
            [
                volume.name.clone(),
                index.to_string(),
                replica.pool.clone(),
                size::show(mirror.size),
                if in_sync { "yes" } else { "no" }.into(),
                replica.id.to_string(),
            ]
        });
        render::line(format!(
            "\n{}",
            render::table(
                ["VOLUME", "MIRROR", "POOL", "SIZE", "IN SYNC", "REPLICA"],
                rows
            )
        ));
    }
    Ok(())
}
