//! Accepts connections. NBD has no initiator names, so a socket's file mode or TLS decides which
//! clients are admitted.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, UnixListener, UnixSocket, UnixStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use crate::connection::{Stream, serve_among};
use crate::repeats::Repeats;
use crate::unix::Unix;
use crate::{ConnectionError, Disk, MAX_CONNECTIONS};

/// The kernel probes a TCP client after this much silence, so that a client that has vanished frees
/// its connection.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(30))
    .with_interval(Duration::from_secs(10));
/// The pause after a failed accept, which usually means that the process has no file descriptor
/// left.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// A Unix socket's buffer for replies, which the kernel caps at `net.core.wmem_max`. The default
/// size splits a large reply into many writes, each with its own wake-up.
const UNIX_SEND_BYTES: usize = 1 << 20;

/// A listening socket.
pub struct Listener(Socket);

enum Socket {
    Unix {
        listener: UnixListener,
        _file: SocketFile,
    },
    Tcp {
        listener: TcpListener,
        tls: TlsAcceptor,
    },
}

/// Removes the file when dropped, unless another file has taken its name.
struct SocketFile {
    path: PathBuf,
    inode: u64,
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if fs::symlink_metadata(&self.path).is_ok_and(|file| file.ino() == self.inode) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

impl Listener {
    /// Creates a socket that only this user may connect to. It replaces a socket that a killed
    /// server has left behind.
    ///
    /// # Errors
    /// The path is another kind of file, a server listens there, or the socket cannot be created.
    pub async fn unix(path: &Path) -> io::Result<Self> {
        if let Ok(file) = fs::symlink_metadata(path) {
            if !file.file_type().is_socket() {
                return Err(io::Error::other("the file exists and is not a socket"));
            }
            match UnixStream::connect(path).await {
                Ok(_) => return Err(io::Error::other("another server listens there")),
                Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                    fs::remove_file(path)?
                }
                Err(error) => return Err(error),
            }
        }
        let socket = UnixSocket::new_stream()?;
        socket.bind(path)?;
        let file = SocketFile {
            path: path.into(),
            inode: fs::symlink_metadata(path)?.ino(),
        };
        // No client can connect before `listen`.
        fs::set_permissions(path, Permissions::from_mode(0o600))?;
        Ok(Self(Socket::Unix {
            listener: socket.listen(MAX_CONNECTIONS as u32)?,
            _file: file,
        }))
    }

    /// Listens on TCP, where `tls` must authenticate the clients. Also returns the bound address.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub async fn tcp(address: SocketAddr, tls: TlsAcceptor) -> io::Result<(Self, SocketAddr)> {
        let listener = TcpListener::bind(address).await?;
        let address = listener.local_addr()?;
        Ok((Self(Socket::Tcp { listener, tls }), address))
    }

    /// Serves `disk` until this future is dropped, which closes every connection.
    pub async fn serve(self, disk: Arc<dyn Disk>) -> std::convert::Infallible {
        let mut connections = JoinSet::new();
        // No network delays the writes on a Unix socket.
        let repeats = matches!(self.0, Socket::Tcp { .. }).then(Arc::default);
        loop {
            let accepted = self.accept().await;
            while connections.try_join_next().is_some() {}
            match accepted {
                Ok(Accepted { client, .. }) if connections.len() >= MAX_CONNECTIONS => {
                    tracing::warn!(%client, limit = MAX_CONNECTIONS, "too many NBD connections; closing the new one");
                }
                Ok(Accepted {
                    stream,
                    client,
                    tls,
                }) => spawn_client(
                    &mut connections,
                    stream,
                    client,
                    tls,
                    disk.clone(),
                    repeats.clone(),
                ),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept an NBD connection");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                }
            }
        }
    }

    async fn accept(&self) -> io::Result<Accepted> {
        match &self.0 {
            Socket::Unix { listener, .. } => {
                let (stream, _) = listener.accept().await?;
                let client = format!("pid {}", stream.peer_cred()?.pid().unwrap_or_default());
                SockRef::from(&stream).set_send_buffer_size(UNIX_SEND_BYTES)?;
                Ok(Accepted {
                    stream: Box::new(Unix::new(stream)?),
                    client,
                    tls: None,
                })
            }
            Socket::Tcp { listener, tls } => {
                let (stream, address) = listener.accept().await?;
                stream.set_nodelay(true)?;
                SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE)?;
                Ok(Accepted {
                    stream: Box::new(stream),
                    client: address.to_string(),
                    tls: Some(tls.clone()),
                })
            }
        }
    }
}

/// A connection that the listener has accepted.
struct Accepted {
    stream: Box<dyn Stream>,
    /// The client's description for the log.
    client: String,
    /// The TLS that the client must start.
    tls: Option<TlsAcceptor>,
}

/// This keeps the connection's task in this crate, which is optimised for speed. The caller is not.
#[inline(never)]
fn spawn_client(
    connections: &mut JoinSet<()>,
    stream: Box<dyn Stream>,
    client: String,
    tls: Option<TlsAcceptor>,
    disk: Arc<dyn Disk>,
    repeats: Option<Arc<Mutex<Repeats>>>,
) {
    connections.spawn(serve_client(stream, client, tls, disk, repeats));
}

async fn serve_client(
    stream: Box<dyn Stream>,
    client: String,
    tls: Option<TlsAcceptor>,
    disk: Arc<dyn Disk>,
    repeats: Option<Arc<Mutex<Repeats>>>,
) {
    tracing::info!(%client, "NBD client connected");
    match serve_among(stream, &*disk, tls.as_ref(), repeats.as_deref()).await {
        // Many clients just close their socket.
        Ok(()) | Err(ConnectionError::Io(_)) => tracing::info!(%client, "NBD client disconnected"),
        Err(error) => tracing::warn!(%client, %error, "closing an NBD connection"),
    }
}
