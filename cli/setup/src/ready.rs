//! Waits until the cluster uses a host's daemons.

use std::time::Duration;

use client_control::control::{ControlClient, ControlConfig, ControlError, MemberMemory};
use node_control::control::voters;
use node_daemon::daemon::config::{NodeConfig, PoolConfig};
use proto_cluster::cluster::{ClusterStatus, Pool, Reason};
use proto_tls::tls::Tls;
use tokio::time::{Instant, sleep};

use super::host::{Host, failure};
use super::layout::Layout;
use super::service::Daemon;
use crate::config::ClusterConfig;
use crate::failure::{ErrorKind, Failure, Outcome};
use crate::{gateway, render, status};

/// How long one obstacle may last. It exceeds the timeout of an LVM command.
const TIMEOUT: Duration = Duration::from_secs(90);
/// How long the whole wait may last, even while the obstacle keeps changing.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(600);
/// An obstacle that lasts this long may be a broken link.
const CHECK_LINKS_AFTER: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A client with the identity of the host's own daemon, which may read the status.
fn client(host: &Host<'_>, cluster: &ClusterConfig) -> Outcome<ControlClient> {
    let tls = Tls::open(host.tls()).map_err(failure)?;
    Ok(client_as(tls, &host.layout, cluster))
}

/// A repeated set-up changes no file, so this client stores no list of members.
pub(super) fn client_as(tls: Tls, layout: &Layout, cluster: &ClusterConfig) -> ControlClient {
    let memory = MemberMemory::read_only(&layout.config("cluster"), cluster.id, &tls);
    let config = ControlConfig {
        tls,
        ..ControlConfig::new(cluster.members.clone())
    };
    ControlClient::remembering(config, memory)
}

/// Fails if the cluster refuses the host's identity. A cluster that does not answer may be waiting
/// for this host.
pub(super) async fn check_member(host: &Host<'_>, cluster: &ClusterConfig, name: &str) -> Outcome {
    match client(host, cluster)?.status(true).await {
        Err(error @ ControlError::Denied { .. }) => Err(Failure::new(format!(
            "cluster {} refuses {name}: {error}",
            cluster.name
        ))
        .of_kind(ErrorKind::Denied)
        .next(host.start_over(&host.daemons_of(name)))),
        _ => Ok(()),
    }
}

/// Waits until the daemons are up, the node's pools are reported, and the voters have been chosen.
pub(super) async fn wait(
    host: &Host<'_>,
    cluster: &ClusterConfig,
    name: &str,
    daemons: &[Daemon],
) -> Outcome {
    let control = client(host, cluster)?;
    let pools = if host.daemon == Daemon::Node {
        NodeConfig::load(&host.config()).map_err(failure)?.pools
    } else {
        vec![]
    };
    let mut progress = render::Progress::new("waiting:");
    let began = Instant::now();
    let mut since = Instant::now();
    let mut last = String::new();
    let mut has_checked_links = false;
    let mut link_fault = None;
    loop {
        let why = match control.status(false).await {
            Ok(status) => match obstacle(&status, name, daemons, &pools) {
                Some(why) => why,
                None => {
                    progress.done();
                    warn_about_pools(&status, name);
                    return Ok(());
                }
            },
            Err(ControlError::NoAnswer { tried, .. }) => format!("no leader answers at {tried}"),
            Err(error) => {
                return Err(Failure::control(
                    &format!("cluster {}", cluster.name),
                    &error,
                ));
            }
        };
        if why != last {
            since = Instant::now();
            last = why;
            // The host has advanced, so the fault may be gone.
            link_fault = None;
        }
        if !has_checked_links && since.elapsed() > CHECK_LINKS_AFTER {
            has_checked_links = true;
            progress.done();
            link_fault = super::links::warn(&host.layout, &host.daemon, daemons).await;
            progress = render::Progress::new("waiting:");
        }
        if since.elapsed() > TIMEOUT || began.elapsed() > TOTAL_TIMEOUT {
            return Err(timed_out(host, name, &last, link_fault));
        }
        progress.at(last.as_str());
        sleep(POLL_INTERVAL).await;
    }
}

fn timed_out(host: &Host<'_>, name: &str, obstacle: &str, link_fault: Option<Reason>) -> Failure {
    let mut cause = format!("{name} is configured and started, but {obstacle}");
    let mut next = format!(
        "see `journalctl -u 'md99-*'`, and check that no firewall blocks the ports in {}",
        host.config().display()
    );
    if let Some(fault) = link_fault {
        cause += &format!(": {}", fault.cause);
        next = fault.next.unwrap_or(next);
    }
    Failure::new(cause)
        .of_kind(ErrorKind::TimedOut)
        .next(format!("{next}; then repeat the command"))
}

fn pools_of<'a>(status: &'a ClusterStatus, name: &'a str) -> impl Iterator<Item = &'a Pool> {
    status.view.pools.iter().filter(move |pool| {
        status
            .view
            .member(pool.node)
            .is_some_and(|node| node.name == name)
    })
}

/// What the host is still waiting for.
fn obstacle(
    status: &ClusterStatus,
    name: &str,
    daemons: &[Daemon],
    pools: &[PoolConfig],
) -> Option<String> {
    let member = |name: &str| {
        status
            .view
            .members
            .iter()
            .find(|member| member.name == name)
    };
    for daemon in daemons {
        let name = if let Daemon::Witness(witness) = daemon {
            witness
        } else {
            name
        };
        let is_up = match daemon {
            Daemon::Gateway => gateway::is_up(status, name),
            _ => member(name).is_some_and(|member| {
                status
                    .members
                    .iter()
                    .any(|known| known.id == member.id && known.up)
            }),
        };
        if !is_up {
            return Some(format!("the leader has not heard from {name}"));
        }
    }
    let changes = &status.view.membership.pool_changes;
    let is_changed = |pool: &str| {
        changes.iter().any(|change| {
            Some(change.node) == member(name).map(|own| own.id) && change.name == pool
        })
    };
    let is_reported =
        |pool: &str| pools_of(status, name).any(|known| known.configured_name() == pool);
    if let Some(pool) = pools
        .iter()
        .find(|pool| !is_reported(&pool.name) && !is_changed(&pool.name))
    {
        return Some(format!("{name} has not reported pool {}", pool.name));
    }
    (!voters::is_settled(status)).then(|| "the cluster is still changing its voters".into())
}

fn warn_about_pools(status: &ClusterStatus, name: &str) {
    for problem in
        pools_of(status, name).flat_map(|pool| status::pools::problems(&status.view, pool))
    {
        render::aside(format!("warning: {problem}"));
    }
}
