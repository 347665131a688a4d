//! The relay between a share's clients and nfsd, which listens only in its own network namespace.
//! It runs in a process of its own, on one thread.
//!
//! - here: admits clients, and decides whether nfsd's errors may reach them;
//! - `access`: what a client may do;
//! - `connection`: passes one client's calls and replies on;
//! - `ledger` and `names`: recognise the changes that a failover repeats;
//! - `own_calls`: renews a waiting client's lease, and learns the outcome of an interrupted change.

pub mod access;
mod connection;
pub mod ledger;
mod names;
mod own_calls;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use cli_host::Failure;
use client_block::clock::now_ms;
use client_gateway::gateway::shares::Order;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Semaphore, watch};

use self::access::Access;
use self::connection::refuse;
use self::ledger::Ledger;
use self::names::{Creations, NameLocks};
use crate::decide::serves_until_ms;
use crate::nfs::status;
use crate::{blocking, sys};

/// The calls that all connections may have in nfsd, beyond one of their own. Further ones wait.
pub const SHARED_TURNS: usize = 48;
/// A further connection is closed.
pub const MAX_CONNECTIONS: usize = 256;
/// The last connections are kept for addresses that have fewer than [`OWN_CONNECTIONS`] (F10).
const RESERVED_CONNECTIONS: usize = 64;
/// The most that Linux opens for a mount.
const OWN_CONNECTIONS: usize = 16;
/// The unfinished calls that all connections may have, beyond a few of their own. Further ones
/// wait, which bounds the relay's memory.
const SHARED_BUFFERS: usize = 256;
/// nfsd's own limit, which is out of reach. It also counts the relay's own and closing connections.
pub const NFSD_CONNECTIONS: usize = 16 * MAX_CONNECTIONS;
/// Most refused connections that get denials at a time. Further ones are closed.
const MAX_REFUSED: usize = 8;
/// After an I/O error has restarted the server, further ones reach the clients for this long.
const IO_ERROR_MEMORY_MS: u64 = 600_000;
/// `status` reports a call that nfsd has not answered for this long.
pub const HUNG_MS: u64 = 10_000;
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Whether the loss of the volume can cause this status.
fn is_suspect(status: u32) -> bool {
    use status::*;
    matches!(status, IO | NOSPC | ROFS | STALE | SERVERFAULT)
}

/// Whether a client gets a further connection beside those of `peers`.
fn has_room(peers: &[SocketAddr], client: IpAddr) -> bool {
    let own = peers.iter().filter(|peer| peer.ip() == client).count();
    if own < OWN_CONNECTIONS {
        peers.len() < MAX_CONNECTIONS
    } else {
        peers.len() < MAX_CONNECTIONS - RESERVED_CONNECTIONS
    }
}

/// The source of the probe's connection, which needs no entry in the list.
pub type ProbeSource = Arc<Mutex<Option<SocketAddr>>>;

pub struct Relay {
    nfsd: SocketAddr,
    /// The order under which the volume was mounted.
    mounted: Order,
    orders: watch::Receiver<Order>,
    ledger: Arc<Ledger>,
    /// Until when I/O errors are passed on. It outlives the server.
    io_error_ms: Arc<AtomicU64>,
    turns: Arc<Semaphore>,
    buffers: Arc<Semaphore>,
    /// One renewal at a time uses a spare thread of nfsd.
    renewal: tokio::sync::Mutex<()>,
    locks: NameLocks,
    creations: RefCell<Creations>,
    /// The clients' connections.
    peers: RefCell<Vec<SocketAddr>>,
    /// Until when a connection counts as having a call that hangs.
    hung_until_ms: Cell<u64>,
    /// Why the server must restart. No message passes once it is set.
    failure: watch::Sender<Option<String>>,
}

impl Relay {
    pub fn new(
        nfsd: SocketAddr,
        mounted: Order,
        orders: watch::Receiver<Order>,
        ledger: Ledger,
        io_error_ms: Arc<AtomicU64>,
    ) -> Rc<Self> {
        Rc::new(Self {
            nfsd,
            mounted,
            orders,
            ledger: Arc::new(ledger),
            io_error_ms,
            turns: Arc::new(Semaphore::new(SHARED_TURNS)),
            buffers: Arc::new(Semaphore::new(SHARED_BUFFERS)),
            renewal: tokio::sync::Mutex::default(),
            locks: NameLocks::default(),
            creations: RefCell::default(),
            peers: RefCell::default(),
            hung_until_ms: Cell::new(0),
            failure: watch::Sender::new(None),
        })
    }

    /// Serves clients until the server must restart. Their connections end with the `LocalSet`.
    pub async fn run(self: &Rc<Self>, listener: TcpListener, probe: &ProbeSource) -> Failure {
        let mut failure = self.failure.subscribe();
        let mut refused = tokio::task::JoinSet::new();
        loop {
            if let Some(cause) = &*failure.borrow() {
                return Failure::new(cause);
            }
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                _ = failure.changed() => continue,
            };
            let Ok((stream, mut peer)) = accepted else {
                tokio::time::sleep(ACCEPT_RETRY).await;
                continue;
            };
            peer.set_ip(peer.ip().to_canonical());
            let mut probe = probe.lock().unwrap_or_else(PoisonError::into_inner);
            if probe.take_if(|source| *source == peer).is_some() {
                tokio::task::spawn_local(connection::serve(
                    self.clone(),
                    stream,
                    peer.ip(),
                    Access::Write,
                    std::future::pending(),
                ));
                continue;
            }
            let share = &self.mounted.name;
            match Access::of(&self.orders.borrow().options, peer) {
                Ok(access) if has_room(&self.peers.borrow(), peer.ip()) => {
                    self.peers.borrow_mut().push(peer);
                    tokio::task::spawn_local(self.clone().serve_client(stream, peer, access));
                }
                Ok(_) => {
                    tracing::warn!(share, client = %peer.ip(), connections = self.connections(), "NFS client refused: the share has too many connections");
                }
                Err(refusal) => {
                    while refused.try_join_next().is_some() {}
                    if refused.len() < MAX_REFUSED {
                        refused.spawn_local(refuse(stream, share.clone(), peer.ip(), refusal));
                    }
                }
            }
        }
    }

    /// A client whose access changes loses its connection, and keeps its session on the next one.
    async fn serve_client(self: Rc<Self>, stream: TcpStream, peer: SocketAddr, access: Access) {
        let mut orders = self.orders.clone();
        let revoked = async move {
            let _ = orders
                .wait_for(|order| Access::of(&order.options, peer) != Ok(access))
                .await;
        };
        connection::serve(self.clone(), stream, peer.ip(), access, revoked).await;
        let mut peers = self.peers.borrow_mut();
        if let Some(index) = peers.iter().position(|known| *known == peer) {
            peers.swap_remove(index);
        }
    }

    pub fn connections(&self) -> usize {
        self.peers.borrow().len()
    }

    pub fn has_hung_call(&self) -> bool {
        now_ms() < self.hung_until_ms.get()
    }

    pub fn clients(&self) -> Vec<IpAddr> {
        let clients: BTreeSet<_> = self.peers.borrow().iter().map(SocketAddr::ip).collect();
        clients.into_iter().collect()
    }

    async fn connect(&self, access: Access) -> io::Result<TcpStream> {
        let socket = TcpSocket::new_v4()?;
        sys::bind_without_port(&socket, access.source())?;
        match socket.connect(self.nfsd).await {
            Ok(nfsd) => nfsd.set_nodelay(true).map(|()| nfsd),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                Err(self.fail("nfsd has stopped"))
            }
            Err(error) => Err(error),
        }
    }

    /// Stops the relay. The first cause is reported.
    fn fail(&self, cause: impl Into<String>) -> io::Error {
        self.failure.send_modify(|first| {
            first.get_or_insert(cause.into());
        });
        io::ErrorKind::ConnectionAborted.into()
    }

    /// Call it before each message is passed on, because the process may have been frozen (F3).
    fn check_lease(&self) -> io::Result<()> {
        let epoch = |order: &Order| order.grant.as_ref().map(|grant| grant.epoch);
        let order = self.orders.borrow();
        let has_lease = epoch(&order) == epoch(&self.mounted) && now_ms() < serves_until_ms(&order);
        if self.failure.borrow().is_some() || !has_lease {
            return Err(self.fail("its gateway's lease has ended"));
        }
        Ok(())
    }

    /// Fails if an error comes from the loss of the volume, which the next server will not see (F4).
    /// Otherwise it commits every earlier change.
    async fn check_error(&self, error: u32) -> io::Result<()> {
        // A flush fails once after the replicas have lost their caches (R9). A new mount replays
        // the journal, and makes the clients repeat their writes. A bad block fails again.
        if error == status::IO && now_ms() >= self.io_error_ms.load(Ordering::Relaxed) {
            self.io_error_ms
                .store(now_ms() + IO_ERROR_MEMORY_MS, Ordering::Relaxed);
            return Err(self.fail("its volume has reported an I/O error"));
        }
        self.commit().await
    }

    /// Commits every earlier change, and stops the relay if that fails.
    async fn commit(&self) -> io::Result<()> {
        let ledger = self.ledger.clone();
        if let Err(error) = blocking(move || ledger.store.prove_writable()).await {
            return Err(self.fail(format!("its file system has stopped: {error}")));
        }
        Ok(())
    }
}
