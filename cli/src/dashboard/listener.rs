//! Accepts connections, with TLS if there is a certificate, and limits their number and their idle time.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::serve::Listener;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, Sleep};
use tokio_rustls::TlsAcceptor;
use zeroize::Zeroizing;

use crate::failure::{Failure, Outcome};

/// Further connections wait in the kernel's backlog.
const MAX_CONNECTIONS: usize = 512;
/// A connection is closed once the server has sent nothing on it for this long. That also bounds a slow request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// The server's certificate and key.
pub(crate) struct Certificate {
    pub(super) leaf: CertificateDer<'static>,
    acceptor: TlsAcceptor,
}

impl Certificate {
    pub fn load(chain_path: &Path, key_path: &Path) -> Outcome<Self> {
        let unreadable =
            |error: &dyn std::fmt::Display| Failure::path(chain_path, "cannot read a PEM certificate", error);
        let pem = proto::file::read(chain_path).map_err(|error| unreadable(&error))?;
        let chain: Vec<_> =
            CertificateDer::pem_slice_iter(&pem).collect::<Result<_, _>>().map_err(|it| unreadable(&it))?;
        let leaf = chain.first().cloned().ok_or_else(|| unreadable(&"the file contains none"))?;
        let no_key = |error: &dyn std::fmt::Display| {
            Failure::path(key_path, "cannot read an unencrypted PEM private key", error)
        };
        let pem = Zeroizing::new(proto::file::read(key_path).map_err(|error| no_key(&error))?);
        let key = PrivateKeyDer::from_pem_slice(&pem).map_err(|error| no_key(&error))?;
        let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
            .map_err(|error| {
                Failure::path(chain_path, &format!("cannot be used with the key in {}", key_path.display()), error)
                    .next("put the server's own certificate first, and name its key with --tls-key")
            })?;
        Ok(Self { leaf, acceptor: Arc::new(config).into() })
    }
}

/// Connections that are ready for HTTP.
pub(crate) struct Connections {
    ready: mpsc::Receiver<(Connection, SocketAddr)>,
    address: SocketAddr,
}

impl Connections {
    /// Starts accepting. Each handshake has its own task, so that a slow client delays no other.
    pub fn accept(mut listener: TcpListener, address: SocketAddr, certificate: Option<Certificate>) -> Self {
        let (sender, ready) = mpsc::channel(1);
        let (slots, acceptor) = (Arc::new(Semaphore::new(MAX_CONNECTIONS)), certificate.map(|it| it.acceptor));
        tokio::spawn(async move {
            while let Ok(slot) = slots.clone().acquire_owned().await {
                let (socket, peer) = Listener::accept(&mut listener).await;
                _ = socket.set_nodelay(true);
                let (sender, acceptor) = (sender.clone(), acceptor.clone());
                tokio::spawn(async move {
                    let stream: Pin<Box<dyn Stream>> = match acceptor {
                        None => Box::pin(socket),
                        Some(acceptor) => match tokio::time::timeout(IDLE_TIMEOUT, acceptor.accept(socket)).await {
                            Ok(Ok(stream)) => Box::pin(stream),
                            _ => return tracing::debug!(%peer, "the TLS handshake failed"),
                        },
                    };
                    let idle = Box::pin(tokio::time::sleep(IDLE_TIMEOUT));
                    _ = sender.send((Connection { stream, idle, _slot: slot }, peer)).await;
                });
            }
        });
        Self { ready, address }
    }
}

impl Listener for Connections {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        self.ready.recv().await.expect("the accepting task never ends")
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

trait Stream: AsyncRead + AsyncWrite + Send {}
impl<T: AsyncRead + AsyncWrite + Send> Stream for T {}

pub(crate) struct Connection {
    stream: Pin<Box<dyn Stream>>,
    idle: Pin<Box<Sleep>>,
    _slot: OwnedSemaphorePermit,
}

impl Connection {
    /// The stream, unless it has been idle for too long.
    fn stream(&mut self, context: &mut Context<'_>) -> io::Result<Pin<&mut dyn Stream>> {
        match self.idle.as_mut().poll(context) {
            Poll::Ready(()) => Err(io::ErrorKind::TimedOut.into()),
            Poll::Pending => Ok(self.stream.as_mut()),
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream(context)?.poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(self.stream(context)?.poll_write(context, bytes));
        self.idle.as_mut().reset(Instant::now() + IDLE_TIMEOUT);
        Poll::Ready(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream(context)?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream(context)?.poll_shutdown(context)
    }
}
