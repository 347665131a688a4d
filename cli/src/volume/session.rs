//! Waits for gateways to open or close a volume, and finds the initiators that use it.

use std::collections::BTreeSet;
use std::net::ToSocketAddrs;
use std::time::Duration;

use client::control::ControlError;
use client::gateway::decide::old_lease_until;
use client::initiator::{Error, Options, Session};
use client::iscsi::login;
use proto::cluster::*;
use tokio::time::Instant;

use super::{POLL_INTERVAL, find};
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::status::Owner;
use crate::{gateway, render, status};

/// Timeout for a gateway to open or close a volume, which may include waiting for a lease to expire.
const SESSION_TIMEOUT: Duration = Duration::from_secs(40);
/// How long an exported volume's mirrors may take to accept I/O: a little more than an older owner's lease.
const OPENING_TIMEOUT: Duration = Duration::from_millis(proto::limits::LEASE_MS + 2_000);
/// Timeout for the trial login.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);
/// From another host, a loopback portal may reach a different target. After this long, the owner's report is trusted.
const LOOPBACK_TIMEOUT: Duration = Duration::from_secs(3);
/// An owner that stays silent for this long counts as gone.
const GONE_AFTER: Duration = Duration::from_secs(8);

/// Waits until this gateway serves the volume to initiators, or reports that it is locked. If replicas then still block
/// its I/O, that is a warning.
pub(crate) async fn wait_served(cluster: &Cluster, name: &str, gateway: &str) -> Outcome {
    let started = Instant::now();
    let (mut heard, mut offered) = (started, None);
    let mut progress = render::Progress::new(format!("volume {name}:"));
    loop {
        let waited = started.elapsed();
        let status = cluster.status(false).await?;
        let volume = find(&status, name)?;
        let owner = volume.session.owner();
        if owner == Some(gateway) && crate::keys::why_locked(&status, volume).is_some() {
            return Ok(());
        }
        if owner == Some(gateway) && is_offered(&status, volume, gateway, waited).await {
            if status::is_serving(&status, volume) {
                progress.done();
                wait_for_partner(&status, volume).await;
                return Ok(());
            }
            if offered.get_or_insert_with(Instant::now).elapsed() > OPENING_TIMEOUT {
                progress.done();
                render::aside(format!(
                    "warning: volume {name} is exported, but its I/O waits; `cluster status` says why"
                ));
                return Ok(());
            }
        }
        if gateway::is_up(&status, gateway) {
            heard = Instant::now();
        }
        let is_gone = heard.elapsed() > GONE_AFTER;
        if is_gone || waited > SESSION_TIMEOUT {
            let why = match owner {
                _ if is_gone => "it is stopped or cut off".to_owned(),
                Some(other) if other != gateway => format!("{other} has it open"),
                _ => status::owner_words(&status, volume),
            };
            return Err(Failure::new(format!("volume {name} exists, but {gateway} does not serve it: {why}"))
                .next(format!("check `cluster status` and {gateway}'s log")));
        }
        progress.at(format!("waiting for {gateway} to open it"));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the volume's partner accepts logins. The volume is served without it, so a failure is only a warning.
async fn wait_for_partner(status: &ClusterStatus, volume: &VolumeInfo) {
    let Some(partner) = volume.partner() else { return };
    let started = Instant::now();
    while gateway::is_up(status, partner) && started.elapsed() < GONE_AFTER {
        if is_offered(status, volume, partner, GONE_AFTER).await {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let name = &volume.name;
    render::aside(format!("warning: the partner {partner} does not serve volume {name}; `cluster status` says why"));
}

/// Whether a login to the volume at this gateway succeeds. If the portal is unreachable from this host, trusts a report that the
/// owner sent within the time `waited`. An older one may be the last of a gateway that has died since.
async fn is_offered(status: &ClusterStatus, volume: &VolumeInfo, gateway: &str, waited: Duration) -> bool {
    let Some(gateway) = status.view.gateway(gateway).filter(|_| volume.is_served_by(gateway)) else { return false };
    let portal = gateway.portal.to_socket_addrs().ok().and_then(|mut addrs| addrs.next());
    let is_heard = status.session(volume).is_some_and(|session| {
        gateway::is_within(status, session.heard_unix_ms, waited.min(Duration::from_millis(status::SILENT_AFTER_MS)))
    });
    let Some(portal) = portal else { return is_heard };
    let initiator = client::iscsi::server::PROBE_NAME.to_owned();
    let options = Options { initiator, login_timeout: LOGIN_TIMEOUT, ..Options::new(status.view.iqn(&volume.name)) };
    match Session::connect(portal, &options).await {
        Ok(session) => {
            let _ = session.logout().await;
            true
        }
        Err(Error::Login { status: login::status::UNAVAILABLE }) => false,
        // The target consults its access list only once it serves the volume.
        Err(Error::Login { status: login::status::AUTHORIZATION | login::status::AUTHENTICATION }) => true,
        Err(Error::Login { .. }) => is_heard && portal.ip().is_loopback() && waited > LOOPBACK_TIMEOUT,
        Err(_) => is_heard,
    }
}

pub(crate) async fn close(cluster: &Cluster, volume: &VolumeInfo) -> Outcome {
    let attempt = format!("unexporting volume {}", volume.name);
    cluster.control.export_volume(volume.id, None).await.map_err(|error| Failure::control(&attempt, &error))?;
    wait_closed(cluster, volume).await
}

/// Waits until no gateway has the volume open.
pub(crate) async fn wait_closed(cluster: &Cluster, closing: &VolumeInfo) -> Outcome {
    let (started, name) = (Instant::now(), &closing.name);
    let mut heard = started;
    let mut progress = render::Progress::new(format!("volume {name}:"));
    loop {
        let status = cluster.status(false).await?;
        let Some(volume) = status.view.volume(closing.id) else { return Ok(()) };
        let Some(owner) = volume.session.owner().filter(|_| !volume.is_in_maintenance()) else { return Ok(()) };
        if !matches!(status::owner(&status, volume), Owner::Silent(_)) {
            heard = Instant::now();
        } else if heard.elapsed() >= GONE_AFTER {
            // The next iteration retries a failure.
            let _ = end_session(cluster, volume, owner).await;
        }
        if started.elapsed() > SESSION_TIMEOUT {
            return Err(Failure::new(format!(
                "volume {name} is no longer exported, but is still {}",
                status::owner_words(&status, volume)
            ))
            .next(format!("if {owner} is down, start it, or export the volume on another gateway first")));
        }
        progress.at(format!("waiting for {owner} to close it"));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Ends the session of an owner that is gone: opens a new session in its name, waits for the old lease to expire, and
/// closes the new session.
async fn end_session(cluster: &Cluster, volume: &VolumeInfo, owner: &str) -> Result<(), ControlError> {
    let control = &cluster.control;
    let opened = control.open_session(control.new_request().await?, volume.id, owner, false).await?;
    tokio::time::sleep(Duration::from_millis(old_lease_until(0, opened.old_lease_ms))).await;
    control.close_session(control.new_request().await?, volume.id, opened.epoch, false).await?;
    Ok(())
}

/// The initiators that are logged in to a volume. An owner that is down has none. An owner that is up but unreachable
/// from this host may have some, so that is an error.
pub(crate) async fn initiators(cluster: &Cluster, volume: &VolumeInfo) -> Outcome<Vec<String>> {
    let started = Instant::now();
    loop {
        let status = cluster.status(false).await?;
        let owner = status.view.volume(volume.id).and_then(|volume| volume.session.owner());
        let Some(owner) = owner.and_then(|owner| status.view.gateway(owner)) else { return Ok(Vec::new()) };
        let why = match gateway::volume_stats_with(cluster.control.tls(), &owner.name, &owner.control_addr, volume.id)
            .await
        {
            Ok(found) => {
                let names: BTreeSet<String> = found.into_iter().flat_map(|stats| stats.initiators).collect();
                return Ok(names.into_iter().collect());
            }
            Err(why) => why,
        };
        if !gateway::is_up(&status, &owner.name) && !gateway::is_new(&status) {
            return Ok(Vec::new());
        }
        if started.elapsed() > GONE_AFTER {
            let unknown =
                format!("volume {} may be in use: {} is unreachable from this host: {why}", volume.name, owner.name);
            return Err(Failure::new(unknown).next(format!(
                "repeat this on {}'s host, or disconnect all initiators first: `cluster unexport-volume {}`",
                owner.name, volume.name
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
