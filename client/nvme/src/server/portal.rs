//! Accepts connections, runs their Connect and authentication, and hands each to its volume's
//! thread.

use std::io;
use std::net::SocketAddr;

use client_export::access::{Denial, Grant};
use client_export::table::Candidate;
use client_export::transport;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::connection::{Broken, Connected, Connection};
use super::discovery;
use super::registry::{Arrival, Registry};
use crate::auth::{self, Exchange, Nonces};
use crate::command::Status;
use crate::connect::{Authentication, Connect, DISCOVERY_NQN, Refusal};
use crate::limits::CONNECT_TIME;
use crate::queue::Queue;

/// A listening socket. It serves both discovery and the subsystems.
pub struct Portal {
    listener: TcpListener,
    registry: Registry,
}

impl Portal {
    /// Listens. Needs a tokio runtime with I/O.
    ///
    /// # Errors
    /// The address cannot be bound, for example because the port is in use.
    pub fn bind(addr: SocketAddr, registry: Registry) -> io::Result<Self> {
        Ok(Self {
            listener: transport::listen(addr)?,
            registry,
        })
    }

    /// The bound address, with the assigned port if port 0 was requested.
    ///
    /// # Errors
    /// A system error.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Accepts connections until `shutdown` completes. Then drops handshakes and discovery
    /// controllers, but no others.
    pub async fn run(self, shutdown: impl Future<Output = ()>) {
        let Self { listener, registry } = self;
        transport::accept(
            listener,
            move |stream, peer| serve(stream, peer, registry.clone()),
            shutdown,
        )
        .await;
    }
}

/// Why a connection has not become a queue.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Broken(#[from] Broken),
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Authentication(#[from] auth::Failure),
    #[error("the host has left without authenticating; check that it has its DH-HMAC-CHAP key")]
    Unauthenticated,
    #[error("timed out")]
    TimedOut,
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Broken(error.into())
    }
}

async fn serve(stream: TcpStream, peer: SocketAddr, registry: Registry) {
    let mut seen = None;
    let handshake_result =
        timeout(CONNECT_TIME, handshake(stream, peer, &registry, &mut seen)).await;
    match (handshake_result.unwrap_or(Err(Failure::TimedOut)), seen) {
        (Ok(Some(connection)), Some(connect)) => {
            if let Err(error) = discovery::serve(connection, &connect, peer, &registry).await {
                tracing::debug!(%peer, %error, "discovery controller ended");
            }
        }
        (Ok(_), _) => {}
        // A host keeps reconnecting to a gateway that a volume has left, and port scanners send no
        // Connect.
        (Err(failure @ (Failure::Broken(_) | Failure::Refused(Refusal::NotServed))), _)
        | (Err(failure), None) => {
            tracing::debug!(%peer, %failure, "connection ended without a queue");
        }
        (
            Err(failure),
            Some(Connect {
                host, subsystem, ..
            }),
        ) => {
            tracing::warn!(%peer, initiator = host, target = subsystem, %failure, "NVMe connect failed");
        }
    }
}

/// Returns a connection to the discovery controller, and hands any other over. Stores a valid
/// Connect in `seen`.
async fn handshake(
    stream: TcpStream,
    peer: SocketAddr,
    registry: &Registry,
    seen: &mut Option<Connect>,
) -> Result<Option<Connection>, Failure> {
    proto_frame::runtime::socket::tune(&stream)?;
    let mut connection = Connection {
        stream,
        queue: Queue::new(),
    };
    let first = connection.next().await?;
    let connect = match Connect::parse(&first) {
        Ok(connect) => &*seen.insert(connect),
        Err(refusal) => return refuse(connection, first.command.id(), refusal).await,
    };
    connection
        .queue
        .connect(connect.queue, connect.entries, connect.has_flow_control);
    if connect.queue == 0 {
        // The registry and the table take a failure into account.
        registry.table.freshness().confirm().await;
    }
    if connect.subsystem == DISCOVERY_NQN {
        if registry.table.freshness().is_stale() {
            return refuse(connection, connect.id, Refusal::Denied(Denial::ListStale)).await;
        }
        return Ok(Some(connection));
    }
    let admitted = registry.check(connect).and_then(|()| {
        let grant = registry
            .table
            .admit(&connect.subsystem, &connect.host_name, peer.ip())
            .map_err(Refusal::Denied)?;
        Ok((
            grant,
            (connect.queue == 0)
                .then(|| registry.reserve(connect))
                .transpose()?,
        ))
    });
    let (grant, reserved) = match admitted {
        Ok(admitted) => admitted,
        Err(refusal) => return refuse(connection, connect.id, refusal).await,
    };
    let controller = reserved
        .as_ref()
        .map_or(connect.controller, |(id, _)| id.number);
    let authentication = if grant.chap.is_some() {
        Authentication::Required
    } else {
        Authentication::NotRequired
    };
    connection
        .queue
        .complete(connect.accept(controller, authentication));
    let is_mutual = authenticate(&mut connection, connect, &grant).await?;
    // From here on, a refusal closes the connection before the handshake's last response. The host
    // then retries.
    let Some((id, queues)) = reserved else {
        registry.join(Connected::new(connection, connect.clone(), peer)?)?;
        return Ok(None);
    };
    let target = Some(connect.subsystem.as_str());
    let initiator = connect.host_name.as_str();
    let candidate = Candidate {
        target,
        initiator,
        alias: "",
        peer,
        grant: &grant,
        is_mutual,
    };
    let (handle, terminated) = registry.table.enter(&candidate).map_err(Refusal::Denied)?;
    // The host's next command waits for its earlier controller, and this response must not. After
    // an authentication command has timed out, Linux spends another timeout on it.
    connection.flush().await?;
    let connected = Connected::new(connection, connect.clone(), peer)?;
    let read_only = grant.read_only;
    let is_at_owner = registry.is_owner(&connect.subsystem);
    registry.hand_over(Arrival {
        admin: connected,
        id,
        queues,
        read_only,
        is_at_owner,
        handle,
        terminated,
    })?;
    Ok(None)
}

async fn refuse<T>(mut connection: Connection, id: u16, refusal: Refusal) -> Result<T, Failure> {
    connection.queue.complete(refusal.completion(id));
    connection.flush().await?;
    Err(refusal.into())
}

/// Authenticates the host if its grant has a key. Returns whether the controller has authenticated
/// itself too.
async fn authenticate(
    connection: &mut Connection,
    connect: &Connect,
    grant: &Grant,
) -> Result<bool, Failure> {
    let Some(keys) = grant.chap.clone() else {
        return Ok(false);
    };
    let mut exchange = Exchange::new(keys, &connect.host, &connect.subsystem, Nonces::random());
    loop {
        let submission = connection
            .next()
            .await
            .map_err(|_| Failure::Unauthenticated)?;
        if Exchange::takes(&submission) {
            connection
                .queue
                .complete(exchange.execute(&submission.command, &submission.data));
        } else {
            connection.fail(&submission, Status::AUTHENTICATION_REQUIRED);
        }
        match exchange.result() {
            Some(Ok(is_mutual)) => return Ok(is_mutual),
            Some(Err(failure)) => {
                // The host may have left already.
                let _ = connection.flush().await;
                return Err(failure.into());
            }
            None => {}
        }
    }
}
