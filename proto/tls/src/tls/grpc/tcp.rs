//! Opens the TCP connection of a gRPC channel.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpSocket, TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::tls::{Dial, Expect};

/// The largest segment to or from a member. Its packet is below the minimum MTU of IPv6, so raft,
/// leases and metadata keep working on a path that silently drops larger packets.
const MEMBER_SEGMENT_BYTES: u32 = 1_024;
/// A name's next address is tried after this long, while the earlier attempts continue.
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(300);

/// Connects to the first address of `host:port` that answers.
pub(super) async fn connect(addr: &str, expected: &Expect, dial: Dial) -> io::Result<TcpStream> {
    // Connections to gateways carry forwarded block data, so they use full-size packets.
    let segment_bytes = match expected {
        Expect::Gateway(_) => None,
        Expect::Member(_) | Expect::Node(_) | Expect::AnyNode => Some(MEMBER_SEGMENT_BYTES),
    };
    let mut peers = lookup_host(addr.to_owned()).await?;
    let mut attempts = JoinSet::new();
    let mut last_error = io::Error::new(ErrorKind::NotFound, "the host name has no address");
    loop {
        if let Some(peer) = peers.next() {
            attempts.spawn(connect_to(peer, segment_bytes, dial));
        }
        let Ok(finished) = timeout(NEXT_ADDRESS_AFTER, attempts.join_next()).await else {
            continue;
        };
        match finished.transpose()? {
            Some(Ok(tcp)) => return Ok(tcp),
            Some(Err(error)) => last_error = error,
            None => return Err(last_error),
        }
    }
}

async fn connect_to(
    peer: SocketAddr,
    segment_bytes: Option<u32>,
    dial: Dial,
) -> io::Result<TcpStream> {
    let socket = if peer.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    // The connection works without these options, which some sandboxes lack.
    let options = SockRef::from(&socket);
    let _ = options.set_tcp_nodelay(true);
    if let Some(unheard) = dial.unheard {
        let keepalive = TcpKeepalive::new().with_time(unheard);
        let _ = options.set_tcp_keepalive(&keepalive.with_interval(unheard));
        let _ = options.set_tcp_user_timeout(Some(unheard));
    }
    // The handshake announces the limit, so it holds in both directions.
    if let Some(bytes) = segment_bytes
        && !peer.ip().is_loopback()
    {
        let _ = options.set_tcp_mss(bytes);
    }
    timeout(dial.connect, socket.connect(peer)).await?
}
