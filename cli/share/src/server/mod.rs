//! One mount of a share's volume and its NFS server, from the login to the logout.
//!
//! - here: the order of the steps, the floating address and the probe, in the host's namespaces;
//! - `volume`: the login, and the decision to format;
//! - `inside`: the thread that has the server's own namespaces;
//! - `directory`: opens the server's own files without following links;
//! - `groups`: looks up the users' groups for nfsd;
//! - `files`, `nfsd` and `upkeep`: the file system, the kernel's server, and growth and trimming.

mod directory;
mod files;
mod groups;
mod inside;
mod nfsd;
mod upkeep;
mod volume;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use cli_host::disk::Disk;
use cli_host::root::Root;
use cli_host::{Failure, Outcome};
use client_block::clock::now_ms;
use client_gateway::gateway::shares::{FloatingAddress, Mount, Order};
use proto_cluster::cluster::{ServedShare, ShareStep};
use tokio::net::TcpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::agent::Reporter;
use crate::decide::{Blame, serves_from_ms, serves_until_ms};
use crate::nfs::probe::Probe;
use crate::process::RelayReport;
use crate::{Attempt, host};

/// How long a stopping server may take to unmount before its I/O is failed.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(5);
/// A starting nfsd holds a lock that the host's other servers need, even while its volume stalls.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const PROBE_RETRY: Duration = Duration::from_millis(200);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// A server that answers no probe for this long is restarted.
const UNANSWERED_LIMIT: Duration = Duration::from_secs(30);

pub struct Server {
    pub root: Root,
    /// The order under which it has started.
    pub order: Order,
    pub orders: watch::Receiver<Order>,
    pub stop: watch::Sender<bool>,
    pub reporter: Reporter,
    /// The source of the probe's next connection.
    pub probe_source: watch::Sender<Option<SocketAddr>>,
    /// The relay's latest report.
    pub relay: watch::Sender<RelayReport>,
    /// Until when the relay passes I/O errors on.
    pub io_error_ms: Arc<AtomicU64>,
}

pub struct Fault {
    pub blame: Blame,
    pub failure: Failure,
}

impl Fault {
    fn of_share(failure: Failure) -> Self {
        Self {
            blame: Blame::Share,
            failure,
        }
    }
}

impl From<Failure> for Fault {
    fn from(failure: Failure) -> Self {
        Self {
            blame: Blame::Host,
            failure,
        }
    }
}

/// Serves the share until the server fails or is stopped.
pub async fn run(server: Arc<Server>) -> Result<(), Fault> {
    tracing::info!(share = server.order.name, "starting the share's server");
    let mut is_prepared = false;
    let ended = async {
        let address = host::floating_address(&server.order).await?;
        let disk = tokio::select! {
            biased;
            () = server.stopped() => return Ok(()),
            disk = server.prepare(address.as_ref()) => disk?,
        };
        is_prepared = true;
        Ok(server.serve(disk, address.as_ref()).await?)
    };
    let ended: Result<(), Fault> = ended.await;
    let disconnected = if is_prepared {
        volume::disconnect(&server.order).await
    } else {
        // A read, `mkfs.ext4` or `e2fsck` may have commands in flight. If the connection ended during
        // an orderly disconnection, the kernel would wait for their timeout.
        volume::fail_io(&server.order).await
    };
    server.reporter.edit(|report| report.mount = None);
    ended.and(disconnected.map_err(Fault::from))
}

impl Server {
    async fn stopped(&self) {
        let _ = self.stop.subscribe().wait_for(|stop| *stop).await;
    }

    /// Waits for an order, or until the server is stopped.
    async fn await_order(&self, is_wanted: impl FnMut(&Order) -> bool) {
        if self.orders.clone().wait_for(is_wanted).await.is_err() {
            std::future::pending().await
        }
    }

    fn report(&self, edit: impl FnOnce(&mut Mount)) {
        self.reporter.edit(|report| {
            if let Some(mount) = &mut report.mount {
                edit(mount);
            }
        });
    }

    /// Connects the volume, and makes sure that it has its file system and that raft knows (F1).
    async fn prepare(&self, address: Option<&FloatingAddress>) -> Result<Disk, Fault> {
        let step = self.order.missing_step();
        if let Some(ShareStep::Prepared {
            checked_ip: Some(ip),
        }) = step
            && let Some(address) = address
            && !self.order.has_floating_command
        {
            let unused = address.check_unused().await;
            unused
                .cannot(&format!("take the floating address {ip}"))
                .map_err(Fault::of_share)?;
        }
        let disk = volume::connect(self).await?;
        volume::provide_file_system(&self.order, &disk)
            .await
            .map_err(Fault::of_share)?;
        self.report(|mount| mount.step = step);
        self.await_order(|order| order.missing_step().is_none())
            .await;
        self.report(|mount| mount.step = None);
        let wait_ms = serves_from_ms(&self.order).saturating_sub(now_ms());
        sleep(Duration::from_millis(wait_ms)).await;
        Ok(disk)
    }

    async fn serve(self: &Arc<Self>, disk: Disk, address: Option<&FloatingAddress>) -> Outcome {
        let socket = host::bind(self.order.listen)?;
        let (publisher, mut usage) = watch::channel(None);
        let mut thread = inside::spawn(self.clone(), disk, socket, publisher)?;
        let outside = async {
            // Clients that met a closed port would wait for seconds before their next attempt.
            let listens = timeout(START_TIMEOUT, usage.wait_for(Option::is_some));
            if listens.await.cannot("start the NFS server")?.is_err() {
                return Ok(());
            }
            let is_leased = || now_ms() < serves_until_ms(&self.orders.borrow());
            let hold = async {
                match address {
                    Some(address) => address
                        .hold(is_leased)
                        .await
                        .cannot("hold the floating address"),
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                ended = hold => ended,
                ended = self.keep_probing(&usage) => ended,
            }
        };
        let ended = tokio::select! {
            biased;
            () = self.stopped() => Ok(()),
            ended = outside => ended,
        };
        self.stop.send_replace(true);
        self.report(|mount| mount.served = None);
        if let Some(address) = address {
            address.release().await;
        }
        let inside = match timeout(UNMOUNT_TIMEOUT, &mut thread).await {
            Ok(ended) => ended,
            // The clients are cut off, so they do not see these errors (F4).
            Err(_) => {
                volume::fail_io(&self.order).await?;
                thread.await
            }
        };
        ended.and(inside.cannot("await the server's thread")?)
    }

    /// Reports the share as served for as long as it answers at its clients' address (F8).
    async fn keep_probing(&self, usage: &watch::Receiver<Option<ServedShare>>) -> Outcome {
        let mut session = None;
        let mut answered = Instant::now();
        loop {
            let is_new = session.is_none();
            let asked = timeout(PROBE_TIMEOUT, self.probe(session.take())).await;
            match asked.unwrap_or_else(|late| Err(late.into())) {
                Ok(probe) => {
                    if is_new {
                        tracing::info!(share = self.order.name, address = %self.order.listen, "share served");
                    }
                    session = Some(probe);
                    answered = Instant::now();
                    self.report(|mount| mount.served = *usage.borrow());
                    self.reporter.edit(|report| report.fault = None);
                    sleep(PROBE_INTERVAL).await;
                }
                Err(error) if answered.elapsed() > UNANSWERED_LIMIT => {
                    return Err(error)
                        .cannot(&format!("get an NFS reply from {}", self.order.listen));
                }
                Err(_) => {
                    self.report(|mount| mount.served = None);
                    sleep(PROBE_RETRY).await;
                }
            }
        }
    }

    async fn probe(&self, session: Option<Probe>) -> io::Result<Probe> {
        let mut probe = match session {
            Some(probe) => probe,
            None => {
                let mut target = self.order.listen;
                if target.ip().is_unspecified() {
                    target.set_ip(self.order.portal.ip());
                }
                let socket = if target.is_ipv4() {
                    TcpSocket::new_v4()
                } else {
                    TcpSocket::new_v6()
                }?;
                // This fails unless this host has the address, so no other host is asked.
                socket.bind(SocketAddr::new(target.ip(), 0))?;
                let source = Some(socket.local_addr()?);
                self.probe_source.send_replace(source);
                let _ = self
                    .relay
                    .subscribe()
                    .wait_for(|it| it.probe == source)
                    .await;
                Probe::open(socket.connect(target).await?).await?
            }
        };
        probe.ask().await.map(|()| probe)
    }
}
