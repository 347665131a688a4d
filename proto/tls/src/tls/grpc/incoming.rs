//! Accepts connections for a gRPC server, and closes each one when its peer is no longer admitted.
//!
//! A peer that is refused from the start keeps its connection briefly, so that it can join, renew
//! or read the reason.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{AbortHandle, JoinSet};
use tonic::codegen::tokio_stream;
use tonic::transport::server::Connected;

use crate::sink::absorb_probe;
use crate::tls::{Peer, Stream, Tls};

/// Most handshakes in progress. The oldest is then dropped.
const MAX_HANDSHAKES: usize = 256;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Most connections of peers that are not admitted. Further ones are closed at once.
const MAX_GUESTS: usize = 128;
const GUEST_LIFETIME: Duration = Duration::from_secs(15);
/// Delay after a failed `accept`, as when the process has run out of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);
/// The kernel detects vanished peers with these, without waking the process.
const KEEPALIVE: socket2::TcpKeepalive = socket2::TcpKeepalive::new()
    .with_time(Duration::from_secs(10))
    .with_interval(Duration::from_secs(5))
    .with_retries(3);
const USER_TIMEOUT: Duration = Duration::from_secs(25);

/// The connections of a listener, for tonic's `serve_with_incoming`. Dropping it closes the
/// listener.
pub struct Incoming {
    /// Runs while this stream is polled.
    accepting: Pin<Box<dyn Future<Output = Infallible> + Send>>,
    ready: mpsc::Receiver<Connection>,
}

impl Tls {
    /// Accepts connections on `listener`. The server must also use [`Self::guard`].
    pub fn incoming(&self, listener: TcpListener) -> Incoming {
        let (sender, ready) = mpsc::channel(MAX_HANDSHAKES);
        Incoming {
            accepting: Box::pin(accept(self.clone(), listener, sender)),
            ready,
        }
    }
}

impl tokio_stream::Stream for Incoming {
    type Item = Result<Connection, Infallible>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let _ = self.accepting.as_mut().poll(cx);
        self.ready
            .poll_recv(cx)
            .map(|connection| connection.map(Ok))
    }
}

async fn accept(tls: Tls, listener: TcpListener, ready: mpsc::Sender<Connection>) -> Infallible {
    let guests = Arc::new(Semaphore::new(MAX_GUESTS));
    let mut tasks = JoinSet::new();
    let mut by_age = VecDeque::<AbortHandle>::new();
    loop {
        let Ok((mut tcp, from)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY).await;
            continue;
        };
        while tasks.try_join_next().is_some() {}
        by_age.retain(|task| !task.is_finished());
        if by_age.len() >= MAX_HANDSHAKES
            && let Some(oldest) = by_age.pop_front()
        {
            oldest.abort();
        }
        let tls = tls.clone();
        let guests = guests.clone();
        let ready = ready.clone();
        by_age.push_back(tasks.spawn(async move {
            if tokio::time::timeout(HANDSHAKE_TIMEOUT, absorb_probe(&mut tcp)).await != Ok(false) {
                return;
            }
            match Connection::open(tls, tcp, guests).await {
                Ok(connection) => drop(ready.send(connection).await),
                Err(why) => tracing::debug!(%from, %why, "control connection refused"),
            }
        }));
    }
}

/// An accepted connection. Reads fail once it is to be closed.
pub struct Connection {
    stream: Stream,
    peer: Peer,
    /// `None` once it has completed.
    closing: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl Connection {
    async fn open(
        tls: Tls,
        tcp: TcpStream,
        guests: Arc<Semaphore>,
    ) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        let socket = socket2::SockRef::from(&tcp);
        socket.set_tcp_nodelay(true)?;
        socket.set_tcp_keepalive(&KEEPALIVE)?;
        socket.set_tcp_user_timeout(Some(USER_TIMEOUT))?;
        let (stream, peer) = tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.accept(tcp)).await??;
        let guest = tls
            .admit(&peer)
            .is_err()
            .then(|| guests.try_acquire_owned())
            .transpose()?;
        let watched = peer.clone();
        let closing = async move {
            match guest {
                Some(_permit) => tokio::time::sleep(GUEST_LIFETIME).await,
                None => {
                    let why = tls.dismissed(&watched).await;
                    tracing::debug!(%why, "closing a control connection");
                }
            }
        };
        Ok(Self {
            stream,
            peer,
            closing: Some(Box::pin(closing)),
        })
    }
}

/// The peer of the connection that a request arrived on.
#[derive(Clone)]
pub struct Direct(pub(super) Peer);

impl Connected for Connection {
    type ConnectInfo = Direct;

    fn connect_info(&self) -> Direct {
        Direct(self.peer.clone())
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self
            .closing
            .as_mut()
            .is_none_or(|closing| closing.as_mut().poll(cx).is_ready())
        {
            self.closing = None;
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }
    fn is_write_vectored(&self) -> bool {
        true
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
