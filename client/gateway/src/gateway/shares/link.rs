//! Exchanges orders and reports with the share agent, and has raft record the shares' steps.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use client_admin::admin::ready_share_partner;
use client_control::control::ControlError;
use proto_base::id::{Epoch, VolumeId};
use proto_cluster::cluster::{ClusterView, NFS_PORT, ShareStep, VolumeInfo};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::messages::{Connection, Order, SOCKET_FILE};
use crate::gateway::{RETRY, Shared, local};

/// Interval between looks at the leases, while the gateway has a share.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// A host yields a share after it has been unready for this long. By then the partner has reported
/// any fault of its own.
const YIELD_AFTER: Duration = Duration::from_secs(8);

/// Runs until the result is dropped. A gateway without NVMe/TCP, such as a remote one, has no
/// shares.
pub(in crate::gateway) fn start(shared: &Arc<Shared>) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    let Ok(portal) = shared.config.nvme_addr() else {
        return tasks;
    };
    let (publisher, orders) = watch::channel(Vec::new());
    tasks.spawn(publish_orders(shared.clone(), portal, publisher));
    tasks.spawn(record_steps(shared.clone()));
    // Without the socket, `status` reports that the agent does not answer.
    if let Some(dir) = &shared.config.state
        && let Ok(listener) = local::bind(dir, SOCKET_FILE)
    {
        tasks.spawn(accept(shared.clone(), listener, portal, orders));
    }
    tasks
}

/// The address at which this host reaches a listener on `portal`.
fn reached_locally(mut portal: SocketAddr) -> SocketAddr {
    if portal.ip().is_unspecified() {
        portal.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    portal
}

/// The address from which this host connects to `portal`. Nothing is sent.
fn source_for(portal: SocketAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind(if portal.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    })?;
    socket.connect(portal)?;
    Ok(socket.local_addr()?.ip())
}

async fn publish_orders(
    shared: Arc<Shared>,
    portal: SocketAddr,
    publisher: watch::Sender<Vec<Order>>,
) {
    let mut applied = shared.applied.subscribe();
    let mut state = shared.shares.state.subscribe();
    loop {
        let view = shared.views.get().map(|views| views.borrow());
        let orders = view.map_or_else(Vec::new, |view| orders_in(&shared, &view, portal));
        let has_shares = !orders.is_empty();
        shared
            .shares
            .assign(orders.iter().map(|it| it.volume).collect());
        publisher.send_if_modified(|known| std::mem::replace(known, orders) != *known);
        tokio::select! {
            _ = applied.changed() => {}
            _ = state.changed() => {}
            () = sleep(REFRESH_INTERVAL), if has_shares => {}
        }
    }
}

fn orders_in(shared: &Shared, view: &ClusterView, portal: SocketAddr) -> Vec<Order> {
    let mut logins = None;
    let order = |volume: &VolumeInfo| {
        let options = volume
            .share()
            .filter(|_| volume.is_served_by(&shared.config.name))?;
        let floating_ip = volume.options.failover.floating_ip;
        let logins = logins.get_or_insert_with(|| shared.table.sessions());
        let has_floating_command =
            floating_ip.is_some() && shared.config.floating_ip_command.is_some();
        // The grace period must not run out before the clients can reach this host (F6).
        let is_reachable = !has_floating_command || shared.shares.is_moved(volume.id);
        Some(Order {
            volume: volume.id,
            name: volume.name.clone(),
            options: options.clone(),
            floating_ip,
            has_floating_command,
            listen: match floating_ip {
                Some(ip) => SocketAddr::new(ip.addr(), NFS_PORT),
                None => SocketAddr::new(portal.ip(), options.port),
            },
            is_portal_private: portal.ip().is_loopback(),
            portal: reached_locally(portal),
            subsystem: view.nqn(&volume.name),
            grant: shared
                .shares
                .grant(volume.id, view.revision, logins)
                .filter(|_| is_reachable),
        })
    };
    view.volumes.iter().filter_map(order).collect()
}

/// Serves one agent at a time. A second one gets no orders, and so touches nothing.
async fn accept(
    shared: Arc<Shared>,
    listener: UnixListener,
    portal: SocketAddr,
    orders: watch::Receiver<Vec<Order>>,
) {
    loop {
        if let Ok((stream, _)) = listener.accept().await {
            if let Err(error) = converse(&shared, stream, portal, orders.clone()).await {
                tracing::info!(%error, "the share agent has disconnected");
            }
            shared.shares.lose_agent();
            shared.renew.notify_one();
        }
        sleep(RETRY).await;
    }
}

async fn converse(
    shared: &Shared,
    stream: UnixStream,
    portal: SocketAddr,
    mut orders: watch::Receiver<Vec<Order>>,
) -> io::Result<()> {
    let user = stream.peer_cred()?.uid();
    if user != 0 && user != rustix::process::geteuid().as_raw() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let source = source_for(reached_locally(portal))?;
    let (mut connection, mut sender) = Connection::of(stream);
    let send = async {
        loop {
            let current = orders.borrow_and_update().clone();
            sender.send(&current).await?;
            orders.changed().await.map_err(io::Error::other)?;
        }
    };
    let receive = async {
        loop {
            if shared.shares.hear(connection.receive().await?, source) {
                shared.renew.notify_one();
            }
        }
    };
    tokio::select! {
        ended = send => ended,
        ended = receive => ended,
    }
}

async fn record_steps(shared: Arc<Shared>) {
    let mut state = shared.shares.state.subscribe();
    let mut yield_at = BTreeMap::new();
    loop {
        let steps = shared.shares.wanted_steps();
        yield_at.retain(|&(volume, epoch), _| steps.contains(&(volume, epoch, ShareStep::Yield)));
        for (volume, epoch, step) in steps {
            if step == ShareStep::Yield {
                let later = Instant::now() + YIELD_AFTER;
                let due = yield_at.entry((volume, epoch)).or_insert(later);
                if Instant::now() < *due {
                    continue;
                }
                *due = later;
            }
            if let Err(error) = record(&shared, volume, epoch, step).await {
                tracing::warn!(%volume, ?step, %error, "a share's step was not recorded");
            }
        }
        let _ = timeout(4 * REFRESH_INTERVAL, state.changed()).await;
    }
}

async fn record(
    shared: &Shared,
    volume: VolumeId,
    epoch: Epoch,
    step: ShareStep,
) -> Result<(), ControlError> {
    if step == ShareStep::Yield {
        let status = shared.control.status(false).await?;
        let partner = status
            .view
            .volume(volume)
            .and_then(|it| ready_share_partner(&status, it).ok());
        if partner.is_none() {
            return Ok(());
        }
        tracing::warn!(%volume, partner, "this host cannot serve the share, so its partner gets it");
    }
    shared
        .control
        .step_share(volume, epoch, step)
        .await
        .map(drop)
}
