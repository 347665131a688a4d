//! Serves the services on a Unix socket.

use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cli_host::{Failure, Outcome};
use tokio::net::UnixListener;
use tokio::time::timeout;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::{Channel, Endpoint, Server};

use crate::api::{Api, ApiConfig};
use crate::controller::Controller;
use crate::identity::Identity;
use crate::node::Node;
use crate::pb::controller_server::ControllerServer;
use crate::pb::group_controller_server::GroupControllerServer;
use crate::pb::identity_client::IdentityClient;
use crate::pb::identity_server::IdentityServer;
use crate::pb::node_server::NodeServer;
use crate::transport::Host;
use crate::watchers::Watchers;
use crate::{calls, pb};

/// How long calls in progress may delay a shutdown. Kubernetes kills a pod after 30 s.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);
const PROBE_TIMEOUT: Duration = Duration::from_secs(8);

pub struct Config {
    pub socket: PathBuf,
    pub driver_name: String,
    pub api: ApiConfig,
    /// Whether to serve the controller and group controller services.
    pub controller: bool,
    /// How long a node must be unreachable before the controller fences it. `None` leaves lost
    /// nodes alone.
    pub fence_after: Option<Duration>,
    /// Whether the controller reads the Secrets of encrypted volumes, and keeps those volumes
    /// unlocked.
    pub unlock_volumes: bool,
    /// The worker for which to serve the node service.
    pub node: Option<Host>,
}

/// The path in an endpoint of the form `unix:///PATH`.
pub fn socket_path(endpoint: &str) -> Result<PathBuf, String> {
    let path = endpoint.trim_prefix("unix://");
    if path.starts_with('/') {
        Ok(path.into())
    } else {
        Err("give a Unix socket, such as unix:///csi/csi.sock".into())
    }
}

/// Serves until `stop` completes.
pub async fn serve(config: Config, stop: impl Future<Output = ()>) -> Outcome {
    let api = Arc::new(Api::new(config.api)?);
    let watchers = Watchers::new(
        &config.driver_name,
        config.fence_after,
        config.unlock_volumes,
    )?;
    let controller = config
        .controller
        .then(|| Arc::new(Controller::new(api.clone(), watchers)));
    let watching = Box::pin(crate::watchers::run(controller.clone(), api.clone()));
    let node = config
        .node
        .map(|host| Arc::new(Node::new(api, host, &config.driver_name)));
    let router = Server::builder()
        .add_service(IdentityServer::new(Identity {
            name: config.driver_name,
        }))
        .add_optional_service(controller.clone().map(ControllerServer::from_arc))
        .add_optional_service(controller.map(GroupControllerServer::from_arc))
        .add_optional_service(node.clone().map(NodeServer::from_arc));
    let keeping_paths = async {
        match node {
            Some(node) => tokio::select! {
                never = node.clone().keep_paths() => never,
                never = Box::pin(node.keep_shares()) => never,
            },
            None => std::future::pending().await,
        }
    };
    let listener = listen(&config.socket)?;
    tracing::info!(socket = %config.socket.display(), "CSI driver started");
    tokio::select! {
        served = router.serve_with_incoming(UnixListenerStream::new(listener)) => {
            served.map_err(|error| Failure::path(&config.socket, "cannot serve", error))?;
        }
        () = watching => {}
        never = keeping_paths => match never {},
        () = stop => {}
    }
    if timeout(SHUTDOWN_TIMEOUT, calls::finished()).await.is_err() {
        tracing::warn!("stopping with calls in progress; Kubernetes will repeat them");
    }
    Ok(())
}

/// Replaces the socket that an earlier driver has left.
fn listen(socket: &Path) -> Outcome<UnixListener> {
    if socket
        .symlink_metadata()
        .is_ok_and(|file| file.file_type().is_socket())
    {
        std::fs::remove_file(socket)
            .map_err(|error| Failure::path(socket, "cannot remove", error))?;
    }
    UnixListener::bind(socket).map_err(|error| Failure::path(socket, "cannot listen", error))
}

/// Connects to a driver.
pub async fn connect(socket: &Path) -> Result<Channel, tonic::transport::Error> {
    Endpoint::from_shared(format!("unix://{}", socket.display()))?
        .connect()
        .await
}

/// Succeeds if a driver answers at the socket.
pub async fn probe(socket: &Path) -> Outcome {
    let ask = async {
        let channel = connect(socket)
            .await
            .map_err(|_| "cannot connect".to_owned())?;
        IdentityClient::new(channel)
            .probe(pb::ProbeRequest {})
            .await
            .map_err(|status| status.message().to_owned())
    };
    let answer = timeout(PROBE_TIMEOUT, ask)
        .await
        .unwrap_or_else(|_| Err("timed out".to_owned()));
    answer.map(drop).map_err(|why| {
        Failure::path(socket, "the CSI driver does not answer", why).next("see its log")
    })
}
