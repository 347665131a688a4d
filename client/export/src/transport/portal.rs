//! Accepts a portal's connections, and limits those that are not logged in to a target, so that one
//! host cannot lock out the others.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};

/// Maximum connections in login or discovery per source address. Further ones wait, and are not
/// read from.
pub const MAX_LOGINS: usize = 64;
/// Maximum connections that wait or are in login or discovery, per portal. A further one closes the
/// oldest connection of the address that has the most.
pub const MAX_PENDING: usize = 256;
/// Delay after `accept` fails, typically for lack of file descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Listens. Needs a tokio runtime with I/O.
///
/// # Errors
/// The address cannot be bound, for example because the port is in use.
pub fn listen(addr: SocketAddr) -> io::Result<TcpListener> {
    let domain = socket2::Domain::for_address(addr);
    let socket = socket2::Socket::new(domain, socket2::Type::STREAM, Some(socket2::Protocol::TCP))?;
    // A restarted gateway binds again while connections of the old one linger.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    // Accepted sockets inherit it.
    proto_frame::runtime::socket::select_congestion_control(&socket);
    socket.bind(&addr.into())?;
    socket.listen(128)?;
    TcpListener::from_std(socket.into())
}

/// Runs `serve` for each connection and its peer until `shutdown` completes, and then drops those
/// that still run.
pub async fn accept<F: Future<Output = ()> + Send + 'static>(
    listener: TcpListener,
    serve: impl Fn(TcpStream, SocketAddr) -> F,
    shutdown: impl Future<Output = ()>,
) {
    let mut pending = Pending::default();
    tokio::pin!(shutdown);
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = &mut shutdown => return,
        };
        match accepted {
            Ok((stream, peer)) => {
                let peer = canonical(peer);
                pending.spawn(peer.ip(), serve(stream, peer));
                // A connection that was closed to make room releases its socket before the next one
                // is accepted.
                tokio::task::yield_now().await;
            }
            Err(error) => {
                tracing::warn!(%error, "accept failed");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// A dual-stack portal sees IPv4-mapped addresses. Hosts and operators expect the plain IPv4 form.
pub fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

struct Host {
    turns: Arc<Semaphore>,
    /// Oldest first.
    connections: VecDeque<AbortHandle>,
}

/// The tasks of the connections. Dropping it closes them all.
#[derive(Default)]
struct Pending {
    tasks: JoinSet<()>,
    hosts: BTreeMap<IpAddr, Host>,
}

impl Pending {
    /// Runs `connection` as soon as its address has a turn.
    fn spawn(&mut self, address: IpAddr, connection: impl Future<Output = ()> + Send + 'static) {
        while self.tasks.try_join_next().is_some() {}
        self.hosts.retain(|_, host| {
            host.connections.retain(|task| !task.is_finished());
            !host.connections.is_empty()
        });
        if self
            .hosts
            .values()
            .map(|host| host.connections.len())
            .sum::<usize>()
            >= MAX_PENDING
            && let Some((address, host)) = self
                .hosts
                .iter_mut()
                .max_by_key(|(_, host)| host.connections.len())
            && let Some(oldest) = host.connections.pop_front()
        {
            tracing::warn!(%address, "too many connections without a login; closing the oldest from this address");
            oldest.abort();
        }
        let new = || Host {
            turns: Arc::new(Semaphore::new(MAX_LOGINS)),
            connections: VecDeque::new(),
        };
        let host = self.hosts.entry(address).or_insert_with(new);
        let turns = host.turns.clone();
        host.connections.push_back(self.tasks.spawn(async move {
            let _turn = turns.acquire().await;
            connection.await;
        }));
    }
}
