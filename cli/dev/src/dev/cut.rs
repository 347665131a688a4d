//! Cuts a development node off the network while its process keeps running, without root.
//!
//! The processes of a development cluster share the loopback interface, and a firewall needs
//! privileges. The node therefore asks the kernel to drop its own packets: it sets `IP_MINTTL`
//! (RFC 5082) to 255 on all its sockets, and loopback packets carry a lower TTL. No data,
//! acknowledgement or connection request reaches the node. What it sends is never acknowledged, so
//! its senders stop at their first retransmission timeout. Raft opens no new connection meanwhile.
//! Peers see silence, not a reset.
//!
//! Only a daemon that `cluster dev` started takes requests, on the Unix socket `cut.sock` in its
//! directory. A request is a time limit in seconds (8 bytes, little-endian), and one byte confirms
//! it. The cut ends at the limit or when the client closes the connection, so it cannot outlive the
//! client.
//!
//! If the limit's top bit is set, a line of addresses follows it. The cut then affects only the
//! connections that the daemon opens to them.

use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use node_daemon::raft::transport::suspend_connecting;
use proto_frame::runtime::redirect;

/// Environment variable through which `cluster dev` tells a daemon its directory.
pub(super) const HOME_VARIABLE: &str = "MD99_DEV_HOME";
const SOCKET: &str = "cut.sock";
/// How often sockets that were opened during a cut are added to it.
const SWEEP_INTERVAL: Duration = Duration::from_millis(10);
/// How long either side waits for the other's message.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
const HAS_ADDRESSES: u64 = 1 << 63;
/// The rest of a longer line of addresses ends the cut.
const MAX_LINE_BYTES: u64 = 64 << 10;
const DROP_ALL: libc::c_int = 255;
const DROP_NONE: libc::c_int = 0;

/// A cut in progress. Dropping it reconnects the node.
pub struct Cut {
    _request: UnixStream,
}

impl Cut {
    /// Cuts off the daemon whose directory is `home`, for at most `limit`.
    ///
    /// # Errors
    /// When the daemon does not take or confirm the request.
    pub fn begin(home: &Path, limit: Duration) -> io::Result<Self> {
        Self::request(home, &limit.as_secs().to_le_bytes())
    }

    /// Cuts only the connections that the daemon opens to `addrs`.
    pub(crate) fn begin_towards(
        home: &Path,
        addrs: &[SocketAddr],
        limit: Duration,
    ) -> io::Result<Self> {
        let mut message = (limit.as_secs() | HAS_ADDRESSES).to_le_bytes().to_vec();
        for addr in addrs {
            write!(message, "{addr} ")?;
        }
        writeln!(message)?;
        Self::request(home, &message)
    }

    fn request(home: &Path, message: &[u8]) -> io::Result<Self> {
        let mut request = at_socket(home, UnixStream::connect)?;
        request.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
        request.write_all(message)?;
        request.read_exact(&mut [0])?;
        Ok(Self { _request: request })
    }

    /// Checks that the daemon whose directory is `home` takes requests.
    ///
    /// # Errors
    /// When it does not listen.
    pub fn probe(home: &Path) -> io::Result<()> {
        at_socket(home, UnixStream::connect).map(drop)
    }
}

/// Takes requests on a background thread, if `cluster dev` started this process.
pub fn listen() {
    let Some(home) = std::env::var_os(HOME_VARIABLE).map(PathBuf::from) else {
        return;
    };
    let _ = std::fs::remove_file(home.join(SOCKET));
    let started = at_socket(&home, UnixListener::bind).and_then(|listener| {
        std::thread::Builder::new()
            .name("dev-cut".into())
            .spawn(move || {
                for request in listener.incoming().map_while(Result::ok) {
                    match serve(request) {
                        // A probe sends nothing.
                        Err(error) if error.kind() != ErrorKind::UnexpectedEof => {
                            tracing::warn!(%error, "a cut failed")
                        }
                        _ => {}
                    }
                }
            })
    });
    if let Err(error) = started {
        tracing::warn!(%error, "`cluster drill` will not be able to cut this process off");
    }
}

/// Names the socket through the directory's descriptor, because a socket address holds only 108
/// bytes.
fn at_socket<T>(home: &Path, open: impl FnOnce(PathBuf) -> io::Result<T>) -> io::Result<T> {
    let dir = File::open(home)?;
    open(format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd()).into())
}

fn serve(mut request: UnixStream) -> io::Result<()> {
    let mut seconds = [0; 8];
    request.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
    request.read_exact(&mut seconds)?;
    let seconds = u64::from_le_bytes(seconds);
    let limit = Duration::from_secs(seconds & !HAS_ADDRESSES);
    let mut line = String::new();
    if seconds & HAS_ADDRESSES != 0 {
        BufReader::new((&request).take(MAX_LINE_BYTES)).read_line(&mut line)?;
    }
    let addrs = line.split_whitespace();
    let ports: Vec<u16> = addrs
        .clone()
        .filter_map(proto_base::address::split)
        .map(|(_, port)| port)
        .collect();
    tracing::warn!(
        limit_s = limit.as_secs(),
        ?ports,
        "cut off the network by a drill"
    );
    suspend_connecting(ports.is_empty());
    redirect::block(addrs.map(str::to_owned).collect());
    let held = hold(&mut request, limit, &ports);
    redirect::block(Vec::new());
    suspend_connecting(false);
    // Twice: a connection accepted during the first sweep may have inherited the option from its
    // listener.
    let restored = sweep(DROP_NONE, &[]).and_then(|()| sweep(DROP_NONE, &[]));
    tracing::warn!("reconnected to the network");
    held.and(restored)
}

fn hold(request: &mut UnixStream, limit: Duration, ports: &[u16]) -> io::Result<()> {
    let began = Instant::now();
    sweep(DROP_ALL, ports)?;
    request.write_all(&[1])?;
    request.set_read_timeout(Some(SWEEP_INTERVAL))?;
    while began.elapsed() < limit {
        match request.read(&mut [0]) {
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
            {
                sweep(DROP_ALL, ports)?
            }
            _ => break,
        }
    }
    Ok(())
}

/// Sets the minimum TTL on the connections to `ports`, or without any on every IP socket.
fn sweep(min_ttl: libc::c_int, ports: &[u16]) -> io::Result<()> {
    for entry in std::fs::read_dir("/proc/self/fd")?.flatten() {
        if let Some(fd) = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok())
            && (ports.is_empty() || peer_port(fd).is_some_and(|port| ports.contains(&port)))
        {
            set_min_ttl(fd, min_ttl);
        }
    }
    Ok(())
}

/// `None` unless the descriptor is a connected IPv4 socket.
#[expect(
    unsafe_code,
    reason = "the safe calls need a descriptor that stays open"
)]
fn peer_port(fd: RawFd) -> Option<u16> {
    // A `sockaddr_in` begins with the family and the port.
    let mut addr = [0_u16; 8];
    let mut length = size_of_val(&addr) as libc::socklen_t;
    // SAFETY: the pointer and length describe `addr`, which outlives the call. The kernel validates
    // `fd`.
    let result = unsafe { libc::getpeername(fd, addr.as_mut_ptr().cast(), &raw mut length) };
    (result == 0 && libc::c_int::from(addr[0]) == libc::AF_INET).then(|| u16::from_be(addr[1]))
}

/// Has no effect on a descriptor that is closed or is not an IP socket.
#[expect(unsafe_code, reason = "neither rustix nor socket2 wraps IP_MINTTL")]
fn set_min_ttl(fd: RawFd, min_ttl: libc::c_int) {
    let length = size_of_val(&min_ttl) as libc::socklen_t;
    // SAFETY: the pointer and length describe `min_ttl`, which outlives the call. The kernel
    // validates `fd`.
    unsafe {
        libc::setsockopt(
            fd,
            libc::IPPROTO_IP,
            libc::IP_MINTTL,
            (&raw const min_ttl).cast(),
            length,
        )
    };
}
