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

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use node_daemon::raft::transport::suspend_connecting;

/// Environment variable through which `cluster dev` tells a daemon its directory.
pub(super) const HOME_VARIABLE: &str = "MD99_DEV_HOME";
const SOCKET: &str = "cut.sock";
/// How often sockets that were opened during a cut are added to it.
const SWEEP_INTERVAL: Duration = Duration::from_millis(10);
/// How long either side waits for the other's message.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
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
        let mut request = at_socket(home, UnixStream::connect)?;
        request.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
        request.write_all(&limit.as_secs().to_le_bytes())?;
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
    let limit = Duration::from_secs(u64::from_le_bytes(seconds));
    tracing::warn!(limit_s = limit.as_secs(), "cut off the network by a drill");
    suspend_connecting(true);
    let held = hold(&mut request, limit);
    suspend_connecting(false);
    // Twice: a connection accepted during the first sweep may have inherited the option from its
    // listener.
    let restored = sweep(DROP_NONE).and_then(|()| sweep(DROP_NONE));
    tracing::warn!("reconnected to the network");
    held.and(restored)
}

fn hold(request: &mut UnixStream, limit: Duration) -> io::Result<()> {
    let began = Instant::now();
    sweep(DROP_ALL)?;
    request.write_all(&[1])?;
    request.set_read_timeout(Some(SWEEP_INTERVAL))?;
    while began.elapsed() < limit {
        match request.read(&mut [0]) {
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
            {
                sweep(DROP_ALL)?
            }
            _ => break,
        }
    }
    Ok(())
}

/// Sets the minimum TTL on every IP socket of this process.
fn sweep(min_ttl: libc::c_int) -> io::Result<()> {
    for entry in std::fs::read_dir("/proc/self/fd")?.flatten() {
        if let Some(fd) = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok())
        {
            set_min_ttl(fd, min_ttl);
        }
    }
    Ok(())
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
