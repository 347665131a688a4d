//! Runs a member: locks its directory, listens, forms or rejoins its cluster, and serves until
//! shutdown.
//!
//! The daemon joins the control plane ([`crate::control`]) to the data plane
//! ([`node_store::data`]).
//!
//! - [`config`]: the configuration file;
//! - [`identity`]: the member's directory and its owner;
//! - `hints`: further addresses of its peers;
//! - `server`: serves the gRPC services behind TLS and authorisation;
//! - `credentials`: keeps the member's certificate and keys current;
//! - [`agent`]: a storage node's own requests, such as reporting pools and creating replicas;
//! - `extender`: extends its storage for a resize;
//! - `duplicates`: reports a peer that runs twice.

pub mod agent;
pub mod config;
mod credentials;
pub(crate) mod duplicates;
mod error;
mod extender;
mod guarded_file;
#[doc(hidden)]
pub mod hints;
pub mod identity;
mod media;
mod server;

use std::collections::BTreeMap;
use std::future::Future;
use std::net::{SocketAddr, TcpListener};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use node_control::control::core::{ControlCore, CoreError};
use node_metadata::Command;
use node_raft::core::{CoreConfig, RaftCore};
use node_raft::log_store::LogError;
use node_raft::voter_store::VoterStore;
use proto_base::id::ClusterId;
use proto_cluster::check::BadMessage;
use proto_cluster::cluster::{ClusterDefinition, Refusal, Role};
use proto_tls::tls::Tls;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use uuid::Uuid;

use self::agent::{HostFuture, NodeAgent, ReplicaHost};
use self::config::NodeConfig;
pub use self::error::DaemonError;
use self::identity::{Identity, LOG_FILE, lock};
use crate::control::driver::{self, ControlHandle, DriverError, Shown};
use crate::control::service::{InitRequest, Services};

/// The replica server's start-up parameters.
pub struct HostContext {
    /// The daemon's configuration, including its pools and directory.
    pub config: Arc<NodeConfig>,
    pub cluster: ClusterId,
    /// The locally applied metadata.
    pub shown: watch::Receiver<Shown>,
    /// A non-blocking listener on `data_listen`.
    pub data_listener: TcpListener,
    /// The node's identity and TLS mode.
    pub tls: Tls,
}

/// Starts the replica server once the member has a cluster. This joins the data plane to the
/// control plane.
pub type StartHost = Box<dyn FnOnce(HostContext) -> HostFuture<Arc<dyn ReplicaHost>> + Send>;

/// A member's listening sockets.
pub struct Listeners {
    /// gRPC.
    pub control: TcpListener,
    /// The replica protocol; storage nodes only.
    pub data: Option<TcpListener>,
}

impl Listeners {
    /// Binds the configured addresses.
    ///
    /// # Errors
    /// [`DaemonError::Listen`] with the address that cannot be bound.
    pub fn bind(config: &NodeConfig) -> Result<Self, DaemonError> {
        let bind = |addr: SocketAddr| {
            TcpListener::bind(addr).map_err(|source| DaemonError::Listen {
                name: config.name.clone(),
                addr,
                source,
            })
        };
        Ok(Self {
            control: bind(config.control_listen)?,
            data: config.data_listen.map(bind).transpose()?,
        })
    }
}

/// Runs a member until `shutdown` completes. A storage node needs `start_host`, and a witness has
/// none.
///
/// # Errors
/// If the member fails to start or has to stop.
pub async fn run(
    config: NodeConfig,
    start_host: Option<StartHost>,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), DaemonError> {
    run_observed(config, start_host, |_| shutdown).await
}

/// Like [`run`]. Once the member listens, it calls `shutdown` with its services, which can sample
/// its statistics.
///
/// # Errors
/// As [`run`].
pub async fn run_observed<F: Future<Output = ()> + Send>(
    config: NodeConfig,
    start_host: Option<StartHost>,
    shutdown: impl FnOnce(Services) -> F + Send,
) -> Result<(), DaemonError> {
    config.check()?;
    crate::recovery::staged::apply(&config)?;
    let _lock = lock(&config)?;
    let listeners = Listeners::bind(&config)?;
    run_boxed(
        config,
        listeners,
        start_host,
        Box::new(|services| Box::pin(shutdown(services))),
    )
    .await
}

/// Like [`run`], on listeners that are already bound.
///
/// # Errors
/// As [`run`].
pub async fn run_on(
    config: NodeConfig,
    listeners: Listeners,
    start_host: Option<StartHost>,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), DaemonError> {
    config.check()?;
    crate::recovery::staged::apply(&config)?;
    let _lock = lock(&config)?;
    run_boxed(
        config,
        listeners,
        start_host,
        Box::new(|_| Box::pin(shutdown)),
    )
    .await
}

/// Given the member's services, returns a future that completes when the member should stop.
type Shutdown<'a> =
    Box<dyn FnOnce(Services) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> + Send + 'a>;

/// The box makes this crate compile the daemon once. Otherwise each caller compiles it, with the
/// caller's optimisation.
fn run_boxed(
    config: NodeConfig,
    listeners: Listeners,
    start_host: Option<StartHost>,
    shutdown: Shutdown<'_>,
) -> Pin<Box<dyn Future<Output = Result<(), DaemonError>> + Send + '_>> {
    Box::pin(run_locked(config, listeners, start_host, shutdown))
}

async fn run_locked(
    config: NodeConfig,
    listeners: Listeners,
    start_host: Option<StartHost>,
    shutdown: Shutdown<'_>,
) -> Result<(), DaemonError> {
    if let Some(tmp) = node_store::sandbox::private_tmp_of(&config.dir) {
        return Err(DaemonError::PrivateTmp {
            dir: config.dir,
            tmp,
        });
    }
    let config = Arc::new(config);
    let known = identity::load(&config)?;
    let (init, mut inits) = mpsc::channel(1);
    let tls = credentials::open(&config, known.as_ref().map(|known| known.definition.id))?;
    let services = Services::new(config.clone(), init).with_tls(tls.clone());
    let (close, closed) = oneshot::channel();
    let server = server::serve(&config, listeners.control, services.clone(), closed);
    let listen = |source| DaemonError::Listen {
        name: config.name.clone(),
        addr: config.control_listen,
        source,
    };
    let mut server = Abort(server.map_err(listen)?);
    let mut ending = Ok(());
    // The delay lets the reply reach the command.
    let reseeded = async {
        services.reseeded.notified().await;
        tokio::time::sleep(Duration::from_millis(200)).await;
    };
    let shutdown = shutdown(services.clone());
    tokio::pin!(shutdown, reseeded);

    let (identity, tell) = match known {
        Some(identity) => (identity, None),
        None => {
            tracing::info!(member = %config.name, "waits for `cluster init`");
            tokio::select! {
                () = &mut shutdown => return Ok(()),
                () = &mut reseeded => return Err(DaemonError::Reseeded),
                ended = &mut server.0 => return served(ended),
                (definition, tell) = first_definition(&config, &mut inits) => {
                    (Identity::fixed(config.id, definition), Some(tell))
                }
            }
        }
    };
    identity.store(&config.dir)?;
    let definition = identity.definition.clone();
    let (handle, mut task) = start_core(&config, &identity, &tls)?;
    services.formed(definition.id, handle.clone());
    if let Some(tell) = tell {
        let _ = tell.send(Ok(()));
    }
    tracing::info!(member = %config.name, cluster = %definition.id, addr = %config.control_listen, "member started");
    let work = serve_replicas(
        &config,
        &definition,
        &handle,
        listeners.data,
        start_host,
        &services,
    );
    let work = async {
        match work.await {
            Ok(agent) => {
                let is_listed = handle.shown().borrow().view.member(config.id).is_some();
                if !is_listed {
                    // The leader assumes that this member still has its log. Only a new entry
                    // reveals a lost log and gets it resent.
                    let _ = handle
                        .carry_out(Command::Init {
                            definition: definition.clone(),
                        })
                        .await;
                }
                tokio::select! {
                    () = agent.run() => {}
                    () = duplicates::report(config.id, services.raft_streams.clone(), handle.clone()) => {}
                    () = crate::healing::run(handle.clone(), config.id) => {}
                    () = crate::events::run(handle.clone(), services.clone()) => {}
                }
                Ok(())
            }
            Err(error) => Err(error),
        }
    };
    let upkeep = credentials::keep(&services, &handle, config.role);
    let search = hints::follow(&config.dir, &definition, &handle);
    tokio::pin!(work, upkeep, search);
    let mut is_working = true;
    let mut shown = handle.shown();
    let mut is_fixed = !identity.voters_from_log;
    loop {
        tokio::select! {
            () = &mut shutdown => break,
            () = &mut reseeded => {
                ending = Err(DaemonError::Reseeded);
                break;
            }
            // The work ends when the driver does. The driver reports the cause once it has closed
            // its log.
            worked = &mut work, if is_working => {
                worked?;
                is_working = false;
            }
            ended = &mut server.0 => return served(ended),
            error = &mut upkeep => return Err(error.into()),
            never = &mut search => match never {},
            ended = &mut task => return stopped(&config, identity, joined(ended)),
            // If this member loses its log from now on, it must not assume the voters of its
            // definition.
            true = async { shown.wait_for(|shown| shown.view.membership.is_dynamic()).await.is_ok() }, if is_fixed => {
                is_fixed = false;
                if let Err(error) = (Identity { voters_from_log: true, ..identity.clone() }).store(&config.dir) {
                    tracing::warn!(%error, "cannot record that the voters have changed");
                }
            }
            // A repeated `init` that arrived before this member was marked as formed.
            Some((other, tell)) = inits.recv() => {
                let same = other.id == definition.id;
                let refusal = Refusal::OtherCluster { ours: definition.id, theirs: other.id };
                let _ = tell.send(if same { Ok(()) } else { Err(refusal) });
            }
        }
    }
    handle.stop().await;
    // A hung log must not block the exit. Nothing that is still unwritten was acknowledged.
    match tokio::time::timeout(Duration::from_secs(5), task).await {
        Ok(ended) => joined(ended)?,
        Err(_) => {
            tracing::warn!(member = %config.name, "stopping while the raft log is still being written")
        }
    }
    // Close the connections, so that clients stop sending requests to a stopped member.
    let _ = close.send(());
    let _ = tokio::time::timeout(Duration::from_millis(500), &mut server.0).await;
    ending
}

/// Handles the driver's end. A removal is recorded, so that the next start fails before it opens a
/// pool.
fn stopped(
    config: &NodeConfig,
    identity: Identity,
    ended: Result<(), DriverError>,
) -> Result<(), DaemonError> {
    if let Err(DriverError::Core(cause @ CoreError::Forked)) = &ended {
        VoterStore::give_up(&config.dir.join(LOG_FILE), cause)?;
        return Err(DaemonError::Forked);
    }
    let Err(DriverError::Removed) = ended else {
        return Ok(ended?);
    };
    let cluster = identity.definition.name.clone();
    if let Err(error) = (Identity {
        removed: true,
        ..identity
    })
    .store(&config.dir)
    {
        tracing::warn!(%error, "cannot record the removal");
    }
    Err(DaemonError::Removed {
        cluster,
        dir: config.dir.clone(),
    })
}

async fn serve_replicas(
    config: &Arc<NodeConfig>,
    definition: &ClusterDefinition,
    handle: &ControlHandle,
    data_listener: Option<TcpListener>,
    start_host: Option<StartHost>,
    services: &Services,
) -> Result<NodeAgent, DaemonError> {
    let mut host = None;
    if let (Role::Node, Some(start), Some(data_listener)) = (config.role, start_host, data_listener)
    {
        data_listener
            .set_nonblocking(true)
            .map_err(|source| DaemonError::Dir {
                path: config.dir.clone(),
                source,
            })?;
        let config = config.clone();
        let cluster = definition.id;
        let shown = handle.shown();
        let context = HostContext {
            config,
            cluster,
            shown,
            data_listener,
            tls: services.tls().clone(),
        };
        services.hosts(host.insert(start(context).await.map_err(DaemonError::Host)?));
    }
    Ok(NodeAgent::new(config.clone(), handle.clone(), host))
}

/// Aborts a task when its handle is dropped.
struct Abort<T>(JoinHandle<T>);

impl<T> Drop for Abort<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

type Served = Result<(), tonic::transport::Error>;

fn served(ended: Result<Served, tokio::task::JoinError>) -> Result<(), DaemonError> {
    Ok(joined(ended)?)
}

fn joined<T>(ended: Result<T, tokio::task::JoinError>) -> T {
    match ended {
        Ok(value) => value,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(error) => panic!("a daemon task was cancelled unexpectedly: {error}"),
        },
    }
}

/// Waits for a cluster definition that includes this member, and refuses any other.
async fn first_definition(
    config: &NodeConfig,
    inits: &mut mpsc::Receiver<InitRequest>,
) -> (ClusterDefinition, oneshot::Sender<Result<(), Refusal>>) {
    loop {
        let Some((definition, tell)) = inits.recv().await else {
            return std::future::pending().await;
        };
        match config.fits(&definition) {
            Ok(()) => return (definition, tell),
            Err(why) => {
                let _ = tell.send(Err(BadMessage::new("definition", why).into()));
            }
        }
    }
}

fn start_core(
    config: &NodeConfig,
    identity: &Identity,
    tls: &Tls,
) -> Result<(ControlHandle, JoinHandle<Result<(), DriverError>>), DaemonError> {
    let path = config.dir.join(LOG_FILE);
    let definition = &identity.definition;
    let (store, loaded) = VoterStore::open(&path, definition.id, config.id)?;
    // A snapshot or an entry that names the voters replaces these.
    let awaits_voters =
        identity.voters_from_log && loaded.snapshot.is_empty() && loaded.entries.is_empty();
    let (voters, preferred) = if awaits_voters {
        Default::default()
    } else {
        voters(definition)
    };
    let log = loaded
        .into_log(&voters)
        .map_err(|why| LogError::Damaged { path, why })?;
    let nonce = Uuid::new_v4().as_u64_pair().0;
    let raft = RaftCore::new(CoreConfig::new(config.id.0, voters, preferred), log, nonce)
        .map_err(|error| DriverError::Core(error.into()))?
        .with_promise(store.promise());
    let core = ControlCore::new(config.id, definition.clone(), raft).map_err(DriverError::Core)?;
    let peers: BTreeMap<u64, String> = definition
        .members
        .iter()
        .filter(|member| member.id != config.id)
        .map(|member| (member.id.0, member.control_addr.clone()))
        .collect();
    let own_addr = config.address_of(config.control_listen).unwrap_or_default();
    Ok(driver::start_as(tls.clone(), core, store, &own_addr, peers))
}

/// The ids of all voters, and the ids of the witnesses among them.
pub fn voters(definition: &ClusterDefinition) -> (Vec<u64>, Vec<u64>) {
    let mut voters: Vec<u64> = definition
        .members
        .iter()
        .map(|member| member.id.0)
        .collect();
    voters.sort_unstable();
    let witnesses = definition
        .members
        .iter()
        .filter(|member| member.role == Role::Witness);
    (voters, witnesses.map(|member| member.id.0).collect())
}
