//! Finds the gateway host that serves a share to this worker.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rustix::net::sockopt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::rpc;

/// The privileged ports that the kernel's own client uses.
pub const SOURCE_PORTS: Range<u16> = 665..1024;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The server logs each denial.
const DENIAL_PAUSE: Duration = Duration::from_secs(1);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// A connection ends once the server's host has acknowledged nothing for this long.
const SILENCE_TIMEOUT_MS: u32 = 5000;

/// Tries all servers at once and repeatedly, until one accepts a call. The error has each server's
/// last failure.
pub async fn dial(servers: &[SocketAddr], limit: Duration) -> Result<TcpStream, String> {
    let deadline = Instant::now() + limit;
    if servers.is_empty() {
        sleep(limit).await;
        return Err("the share has no address".to_owned());
    }
    let mut attempts = FuturesUnordered::new();
    for server in servers {
        attempts.push(keep_trying(*server, deadline));
    }
    let mut failures = Vec::new();
    while let Some(attempt) = attempts.next().await {
        match attempt {
            Ok(stream) => return Ok(stream),
            Err(why) => failures.push(why),
        }
    }
    Err(failures.join(", "))
}

async fn keep_trying(server: SocketAddr, deadline: Instant) -> Result<TcpStream, String> {
    let mut why = "no answer".to_owned();
    while Instant::now() < deadline {
        match timeout_at(deadline, try_once(server)).await {
            Ok(Ok(Some(stream))) => return Ok(stream),
            Ok(Ok(None)) => {
                why = "the share's list lacks this worker's address".to_owned();
                sleep(DENIAL_PAUSE).await;
            }
            Ok(Err(error)) => {
                why = error.to_string();
                sleep(RETRY_PAUSE).await;
            }
            Err(_) => break,
        }
    }
    Err(format!("{server}: {why}"))
}

/// `None` if the server denies this worker.
async fn try_once(server: SocketAddr) -> io::Result<Option<TcpStream>> {
    let mut stream = timeout(CONNECT_TIMEOUT, connect_privileged(server)).await??;
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(&stream, true)?;
    sockopt::set_tcp_keepidle(&stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(&stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_user_timeout(&stream, SILENCE_TIMEOUT_MS)?;
    // Connections in TIME_WAIT would use up the privileged ports.
    sockopt::set_socket_linger(&stream, Some(Duration::ZERO))?;
    Ok(rpc::is_admitted(&mut stream).await?.then_some(stream))
}

pub async fn connect_privileged(server: SocketAddr) -> io::Result<TcpStream> {
    static TURN: AtomicUsize = AtomicUsize::new(0);
    let first = TURN.fetch_add(1, Ordering::Relaxed) % SOURCE_PORTS.len();
    for port in SOURCE_PORTS.skip(first).chain(SOURCE_PORTS.take(first)) {
        match connect_from(port, server).await {
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::AddrInUse | ErrorKind::AddrNotAvailable
                ) => {}
            connected => return connected,
        }
    }
    Err(io::Error::other("this worker has no free privileged port"))
}

async fn connect_from(port: u16, server: SocketAddr) -> io::Result<TcpStream> {
    let socket = if server.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    socket.set_reuseaddr(true)?;
    socket.bind(SocketAddr::new(any_address(server), port))?;
    socket.connect(server).await
}

/// The address from which this worker reaches `server`. It sends no packet.
pub fn source_address(server: SocketAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind((any_address(server), 0))?;
    socket.connect(server)?;
    Ok(socket.local_addr()?.ip().to_canonical())
}

fn any_address(server: SocketAddr) -> IpAddr {
    if server.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    }
}
