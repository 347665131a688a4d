//! Serves `/metrics` over HTTP. Clients are not authenticated, so their number and their time are
//! limited.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use axum::serve::Listener;
use futures::future::BoxFuture;
use proto_cluster::cluster::{Reason, ReasonCode};
use tokio::io::DuplexStream;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use super::Source;

/// Most open connections. Further ones wait in the listener's backlog.
const MAX_CONNECTIONS: usize = 16;
/// A connection carries one request, and is closed after this time at the latest.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(20);
const BIND_INTERVAL: Duration = Duration::from_secs(5);
const BUFFER_BYTES: usize = 64 << 10;

/// Starts to serve. A taken address must not keep a daemon from serving data, so it is logged and
/// tried again.
///
/// The future is boxed so that the server is compiled in this crate.
#[inline(never)]
pub(super) fn start(addr: SocketAddr, source: Source) -> BoxFuture<'static, ()> {
    Box::pin(listen(addr, source))
}

async fn listen(addr: SocketAddr, source: Source) {
    let mut bound = TcpListener::bind(addr).await;
    if let Err(error) = &bound {
        let reason = Reason::new(
            ReasonCode::Other,
            "cannot listen on metrics_listen, and will keep trying",
        )
        .with_next("find the listening process with `ss -ltnp`");
        tracing::error!(%addr, %error, "{reason}");
    }
    tokio::spawn(async move {
        while bound.is_err() {
            tokio::time::sleep(BIND_INTERVAL).await;
            bound = TcpListener::bind(addr).await;
        }
        tracing::info!(%addr, "serving metrics");
        serve(bound?, source).await
    });
}

async fn serve(listener: TcpListener, source: Source) -> io::Result<()> {
    let elsewhere = async || {
        (
            StatusCode::NOT_FOUND,
            [(header::CONNECTION, "close")],
            "the metrics are at /metrics\n",
        )
    };
    let routes = Router::new()
        .route("/metrics", get(metrics))
        .fallback(elsewhere)
        .with_state(source);
    axum::serve(
        Limited {
            listener,
            permits: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
        },
        routes,
    )
    .await
}

async fn metrics(State(source): State<Source>) -> impl IntoResponse {
    let page = source.scrape().await;
    // A large page must not hold up the tasks that renew leases and run raft.
    let text = tokio::task::spawn_blocking(|| page.render())
        .await
        .map_err(|_| StatusCode::SERVICE_UNAVAILABLE);
    (
        [
            (
                header::CONTENT_TYPE,
                "text/plain; version=0.0.4; charset=utf-8",
            ),
            (header::CONNECTION, "close"),
        ],
        text,
    )
}

/// A listener that enforces the limits. A task copies each connection to a pipe, so that it can end
/// the connection.
struct Limited {
    listener: TcpListener,
    permits: Arc<Semaphore>,
}

impl Listener for Limited {
    type Io = DuplexStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (DuplexStream, SocketAddr) {
        let permit = self.permits.clone().acquire_owned().await;
        let (mut socket, peer) = Listener::accept(&mut self.listener).await;
        let (mut near, far) = tokio::io::duplex(BUFFER_BYTES);
        tokio::spawn(async move {
            let _ = tokio::time::timeout(
                CONNECTION_LIFETIME,
                tokio::io::copy_bidirectional(&mut socket, &mut near),
            )
            .await;
            drop(permit);
        });
        (far, peer)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}
