//! Accepts connections, with TLS if there is a certificate, and limits their number and their idle
//! time.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::serve::{IncomingStream, Listener};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, Sleep};

use super::Certificate;

/// Further connections wait in the kernel's backlog.
const MAX_CONNECTIONS: usize = 512;
/// A connection is closed once the server has sent nothing on it for this long. That also bounds a
/// slow request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// The client of one connection.
#[derive(Clone)]
pub(crate) struct Peer {
    pub address: SocketAddr,
    is_awaiting: Arc<AtomicBool>,
}

impl Peer {
    /// Suspends the idle timeout until the server next sends. The caller has read the whole
    /// request, and limits its own time.
    pub fn await_response(&self) {
        self.is_awaiting.store(true, Ordering::Relaxed);
    }
}

impl Connected<IncomingStream<'_, Connections>> for Peer {
    fn connect_info(stream: IncomingStream<'_, Connections>) -> Self {
        Self {
            address: *stream.remote_addr(),
            is_awaiting: stream.io().is_awaiting.clone(),
        }
    }
}

/// Connections that are ready for HTTP.
pub(crate) struct Connections {
    ready: mpsc::Receiver<(Connection, SocketAddr)>,
    address: SocketAddr,
}

impl Connections {
    /// Starts accepting. Each handshake has its own task, so that a slow client delays no other.
    pub fn accept(
        mut listener: TcpListener,
        address: SocketAddr,
        certificate: Option<Certificate>,
    ) -> Self {
        let (sender, ready) = mpsc::channel(1);
        let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let acceptor = certificate.map(Certificate::acceptor);
        tokio::spawn(async move {
            while let Ok(slot) = slots.clone().acquire_owned().await {
                let (socket, peer) = Listener::accept(&mut listener).await;
                _ = socket.set_nodelay(true);
                let sender = sender.clone();
                let acceptor = acceptor.clone();
                tokio::spawn(async move {
                    let stream: Pin<Box<dyn Stream>> = match acceptor {
                        None => Box::pin(socket),
                        Some(acceptor) => {
                            match tokio::time::timeout(IDLE_TIMEOUT, acceptor.accept(socket)).await
                            {
                                Ok(Ok(stream)) => Box::pin(stream),
                                _ => return tracing::debug!(%peer, "the TLS handshake failed"),
                            }
                        }
                    };
                    let idle = Box::pin(tokio::time::sleep(IDLE_TIMEOUT));
                    _ = sender
                        .send((
                            Connection {
                                stream,
                                idle,
                                is_awaiting: Arc::default(),
                                _slot: slot,
                            },
                            peer,
                        ))
                        .await;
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
        self.ready
            .recv()
            .await
            .expect("the accepting task never ends")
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
    /// See [`Peer::await_response`].
    is_awaiting: Arc<AtomicBool>,
    _slot: OwnedSemaphorePermit,
}

impl Connection {
    /// The stream, unless it has been idle for too long.
    fn stream(&mut self, context: &mut Context<'_>) -> io::Result<Pin<&mut dyn Stream>> {
        if !self.is_awaiting.load(Ordering::Relaxed) && self.idle.as_mut().poll(context).is_ready()
        {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(self.stream.as_mut())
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
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(self.stream(context)?.poll_write(context, bytes));
        self.idle.as_mut().reset(Instant::now() + IDLE_TIMEOUT);
        self.is_awaiting.store(false, Ordering::Relaxed);
        Poll::Ready(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream(context)?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream(context)?.poll_shutdown(context)
    }
}
