//! Passes the kernel's connection to the share's current server. It needs no API.
//!
//! The kernel's connection ends with the server's, because the kernel repeats its calls only on a
//! new connection. The relay holds that new connection until a server admits this worker, so the
//! kernel neither backs off nor sees a denial.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{BufReader, copy_buf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::dial::{SOURCE_PORTS, dial};
use super::rpc;

/// The kernel uses one connection at a time. A further connection closes the oldest.
const MAX_CONNECTIONS: usize = 4;
const BUFFER_BYTES: usize = 256 << 10;
/// After this time without a server, the relay reports an outage and reads its route again.
const DIAL_ROUND: Duration = Duration::from_secs(3);
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub struct Outage {
    pub since: Instant,
    pub cause: String,
}

#[derive(Clone, Default)]
pub struct State {
    /// The owner is first.
    pub servers: Vec<SocketAddr>,
    /// This worker has lost the share for good, so calls that no server accepts fail.
    pub is_lost: bool,
    pub outage: Option<Outage>,
}

/// Dropping it closes the listener and the connections.
pub struct Relay {
    state: watch::Sender<State>,
    stop: oneshot::Sender<()>,
}

impl Relay {
    pub fn start(listener: std::net::TcpListener, servers: Vec<SocketAddr>) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        let state = watch::Sender::new(State {
            servers,
            ..State::default()
        });
        let (stop, stopped) = oneshot::channel();
        let shared = state.clone();
        std::thread::Builder::new()
            .name("relay".into())
            .spawn(move || {
                if let Err(error) = run(listener, shared, stopped) {
                    tracing::error!(%error, "cannot run a share's relay");
                }
            })?;
        Ok(Self { state, stop })
    }

    pub fn has_failed(&self) -> bool {
        self.stop.is_closed()
    }

    pub fn state(&self) -> State {
        self.state.borrow().clone()
    }

    pub fn set_servers(&self, servers: Vec<SocketAddr>) {
        self.state.send_modify(|state| state.servers = servers);
    }

    pub fn set_lost(&self, is_lost: bool) {
        self.state.send_modify(|state| state.is_lost = is_lost);
    }
}

fn run(
    listener: std::net::TcpListener,
    state: watch::Sender<State>,
    stopped: oneshot::Receiver<()>,
) -> io::Result<()> {
    // Writeback depends on this thread, so its allocations must not wait for writeback.
    if let Err(error) = rustix::process::configure_io_flusher_behavior(true) {
        tracing::warn!(%error, "cannot set PR_SET_IO_FLUSHER; a share could deadlock when memory is short");
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let listener = TcpListener::from_std(listener)?;
        tokio::select! {
            () = accept(listener, state) => Ok(()),
            _ = stopped => Ok(()),
        }
    })
}

async fn accept(listener: TcpListener, state: watch::Sender<State>) {
    let mut connections: VecDeque<JoinHandle<io::Result<()>>> = VecDeque::new();
    loop {
        let Ok((client, peer)) = listener.accept().await else {
            sleep(ACCEPT_RETRY).await;
            continue;
        };
        // The server trusts the relay's port, so the relay must not lend it to other users.
        if peer.port() >= SOURCE_PORTS.end {
            continue;
        }
        connections.retain(|connection| !connection.is_finished());
        if connections.len() == MAX_CONNECTIONS
            && let Some(oldest) = connections.pop_front()
        {
            oldest.abort();
        }
        connections.push_back(tokio::spawn(serve(client, state.clone())));
    }
}

async fn serve(mut client: TcpStream, state: watch::Sender<State>) -> io::Result<()> {
    client.set_nodelay(true)?;
    let since = Instant::now();
    // A hard mount waits for as long as its share exists.
    loop {
        let servers = state.borrow().servers.clone();
        match dial(&servers, DIAL_ROUND).await {
            Ok(server) => {
                state.send_modify(|state| state.outage = None);
                return pass(client, server, servers.first().copied(), state.subscribe()).await;
            }
            Err(cause) => state.send_modify(|state| {
                if state.outage.is_none() {
                    tracing::warn!("a share's I/O waits for its server: {cause}");
                }
                state.outage = Some(Outage { since, cause });
            }),
        }
        if state.borrow().is_lost {
            break;
        }
    }
    loop {
        let [id, ..] = rpc::receive(&mut client).await?;
        if !state.borrow().is_lost {
            return Ok(());
        }
        rpc::deny(&mut client, id).await?;
    }
}

async fn pass(
    mut client: TcpStream,
    mut server: TcpStream,
    owner_at_dial: Option<SocketAddr>,
    state: watch::Receiver<State>,
) -> io::Result<()> {
    let address = server.peer_addr()?;
    tracing::info!(server = %address, "share connected");
    let (from_client, mut to_client) = client.split();
    let (from_server, mut to_server) = server.split();
    let mut calls = BufReader::with_capacity(BUFFER_BYTES, from_client);
    let mut replies = BufReader::with_capacity(BUFFER_BYTES, from_server);
    tokio::select! {
        ended = copy_buf(&mut calls, &mut to_server) => ended.map(drop),
        ended = copy_buf(&mut replies, &mut to_client) => ended.map(drop),
        () = deposed(address, owner_at_dial, state) => Ok(()),
    }
}

/// Completes when the owner changes to another server. The host of a frozen server still answers
/// keepalives.
async fn deposed(
    server: SocketAddr,
    mut known: Option<SocketAddr>,
    mut state: watch::Receiver<State>,
) {
    loop {
        let owner = state.borrow_and_update().servers.first().copied();
        if (owner != known && owner != Some(server)) || state.changed().await.is_err() {
            return;
        }
        known = owner;
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::timeout;

    use super::super::dial::connect_privileged;
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    fn start(servers: &[&TcpListener]) -> (Relay, SocketAddr) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let servers = servers.iter().map(|it| it.local_addr().unwrap()).collect();
        (Relay::start(listener, servers).unwrap(), address)
    }

    async fn listen() -> TcpListener {
        TcpListener::bind("127.0.0.1:0").await.unwrap()
    }

    /// Answers the relay's first call, and skips the connections that the relay has abandoned.
    async fn answer(listener: &TcpListener, status: u32) -> TcpStream {
        loop {
            let (mut stream, peer) = listener.accept().await.unwrap();
            assert!(peer.port() < 1024);
            if let Ok([id, ..]) = rpc::receive(&mut stream).await
                && rpc::send(&mut stream, &[id, rpc::REPLY, status, 0, 0, 0])
                    .await
                    .is_ok()
            {
                return stream;
            }
        }
    }

    async fn as_root(test: impl Future<Output = ()>) {
        if rustix::process::geteuid().is_root() {
            timeout(TIMEOUT, test).await.unwrap();
        } else {
            oracle::skip::skip("root, for privileged ports");
        }
    }

    #[tokio::test]
    async fn unprivileged_client_is_disconnected() {
        let (_relay, address) = start(&[]);
        let mut client = TcpStream::connect(address).await.unwrap();
        assert!(timeout(TIMEOUT, client.read_u8()).await.unwrap().is_err());
    }

    #[tokio::test]
    async fn client_waits_through_a_denial_and_follows_the_owner() {
        as_root(async {
            let silent = listen().await;
            let partner = listen().await;
            let (relay, address) = start(&[&silent, &partner]);
            let mut client = connect_privileged(address).await.unwrap();
            client.write_u8(7).await.unwrap();
            assert!(answer(&partner, rpc::DENIED).await.read_u8().await.is_err());
            let mut server = answer(&partner, rpc::ACCEPTED).await;
            assert_eq!(server.read_u8().await.unwrap(), 7);
            server.write_u8(8).await.unwrap();
            assert_eq!(client.read_u8().await.unwrap(), 8);

            let successor = listen().await;
            relay.set_servers(vec![successor.local_addr().unwrap()]);
            assert!(client.read_u8().await.is_err());
            let mut client = connect_privileged(address).await.unwrap();
            drop(answer(&successor, rpc::ACCEPTED).await);
            assert!(client.read_u8().await.is_err());
        })
        .await;
    }

    #[tokio::test]
    async fn owner_that_changed_during_the_dial_ends_the_connection() {
        let [old, new] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let state = watch::Sender::new(State {
            servers: vec![new, old],
            ..State::default()
        });
        let ended = |server| {
            timeout(
                Duration::ZERO,
                deposed(server, Some(old), state.subscribe()),
            )
        };
        assert!(ended(old).await.is_ok());
        assert!(ended(new).await.is_err());
    }

    #[tokio::test]
    async fn calls_fail_only_once_the_share_is_lost() {
        as_root(async {
            let (relay, address) = start(&[]);
            let mut client = connect_privileged(address).await.unwrap();
            let mut admitted = Box::pin(rpc::is_admitted(&mut client));
            assert!(timeout(DIAL_ROUND * 3 / 2, &mut admitted).await.is_err());
            relay.set_lost(true);
            assert!(!admitted.await.unwrap());
        })
        .await;
    }
}
