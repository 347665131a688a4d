//! Starts the tasks that run for every request.
//!
//! The body of an `async fn` is compiled in the crate that spawns it. These functions must stay
//! neither generic nor `async`, so that the loops are compiled here, fully optimised.

use std::rc::Rc;

use client_engine::volume::{Volume, VolumeCommand};
use client_iscsi::forward::LinkState;
use client_iscsi::iscsi::front::{self, FrontCommand};
use client_iscsi::iscsi::server::LoggedIn;
use futures::future::BoxFuture;
use proto_cluster::cluster::VolumeInfo;
use proto_tls::tls::Tls;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, spawn_local};
use tonic::service::Routes;
use tonic::transport::{self, Server};

use super::forwarding;
use super::threads::Threads;
use crate::session::decide;

/// Runs the volume on this thread until its session has ended.
pub fn spawn_volume(
    volume: Rc<Volume>,
    commands: mpsc::UnboundedReceiver<VolumeCommand>,
) -> JoinHandle<()> {
    spawn_local(volume.run(commands))
}

/// Runs the volume's front on the thread that its id selects. See [`front::run`].
pub fn spawn_front(
    threads: &Threads,
    volume: &VolumeInfo,
    iqn: String,
    logins: mpsc::UnboundedReceiver<LoggedIn>,
    commands: mpsc::UnboundedReceiver<FrontCommand>,
    state: watch::Sender<Option<LinkState>>,
) {
    let info = decide::device_info(volume);
    let initiator_timeout = volume.options.failover.initiator_timeout();
    threads.spawn(volume.id, move || {
        front::run(iqn, info, initiator_timeout, logins, commands, state)
    });
}

/// Runs the gateway's gRPC server until `shutdown` completes. Its connections carry the forwarded
/// commands.
pub fn spawn_server(
    tls: &Tls,
    listener: TcpListener,
    mut routes: Routes,
    forwarding: Option<forwarding::Service>,
    shutdown: BoxFuture<'static, ()>,
) -> JoinHandle<Result<(), transport::Error>> {
    if let Some(forwarding) = forwarding {
        routes = routes.add_service(forwarding.server());
    }
    let incoming = tls.incoming(listener);
    tokio::spawn(
        Server::builder()
            .layer(tls.guard())
            .add_routes(routes)
            .serve_with_incoming_shutdown(incoming, shutdown),
    )
}
