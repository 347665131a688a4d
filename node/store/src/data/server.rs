//! Accepts connections, reads their handshake, and hands each one to the data thread of the volume
//! that it names.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use proto_base::id::{AttachId, ClusterId};
use proto_frame::frame::{Capabilities, Code, FrameError, Header, Kind, Reply, Request};
use proto_frame::runtime::wire::{Greeting, ReceiveError};
use proto_tls::handshake::Rejection;
use proto_tls::tls::{Denied, TlsError};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio::task::JoinHandle;

use super::shard::{Command, Hello};
use super::{Trust, thread_of};

/// How long a connection may take to send its handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Connections that have not completed their handshake. The oldest is then dropped, so that silent
/// peers cannot keep others out.
const MAX_HANDSHAKES: usize = 256;
/// The largest valid handshake in bytes, including the header and names.
const MAX_HANDSHAKE_BYTES: usize = 1024;
/// How long a data thread may take to accept a connection. A thread with a hung disk must not block
/// other connections.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(200);
/// The pause after a failed `accept`, for example when file descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, thiserror::Error)]
enum HandshakeError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Denied(Denied),
    #[error("invalid frame: {0}")]
    Frame(#[from] FrameError),
    #[error("received {0:?} before the handshake")]
    NotHello(Kind),
    #[error("the peer belongs to cluster {0}")]
    OtherCluster(ClusterId),
    #[error("no handshake within {} s", HANDSHAKE_TIMEOUT.as_secs())]
    Late,
    #[error(transparent)]
    Receive(#[from] ReceiveError),
    #[error("the volume's data thread does not respond; a disk may be hung")]
    Hangs,
}

/// Accepts until the task is aborted. This function is not `async`, so that the task is compiled in
/// this crate, with its optimisation, and not in the crate that starts the data plane.
pub(super) fn start(
    listener: TcpListener,
    cluster: ClusterId,
    trust: Trust,
    threads: Vec<mpsc::Sender<Command>>,
) -> JoinHandle<()> {
    tokio::spawn(accept(listener, cluster, trust, threads))
}

async fn accept(
    listener: TcpListener,
    cluster: ClusterId,
    trust: Trust,
    threads: Vec<mpsc::Sender<Command>>,
) {
    proto_frame::runtime::socket::select_congestion_control(&listener);
    let threads = Arc::new(threads);
    let mut handshakes = VecDeque::<JoinHandle<()>>::new();
    loop {
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        handshakes.retain(|handshake| !handshake.is_finished());
        if handshakes.len() >= MAX_HANDSHAKES
            && let Some(oldest) = handshakes.pop_front()
        {
            oldest.abort();
        }
        let trust = trust.clone();
        let threads = threads.clone();
        handshakes.push_back(tokio::spawn(async move {
            let handshake_result = tokio::time::timeout(
                HANDSHAKE_TIMEOUT,
                read_handshake(stream, cluster, &trust, &threads),
            )
            .await;
            if let Err(error) = handshake_result.unwrap_or(Err(HandshakeError::Late)) {
                log(peer, &error);
            }
        }));
    }
}

fn log(peer: SocketAddr, error: &HandshakeError) {
    match error {
        // Probably a port check.
        HandshakeError::Receive(ReceiveError::Closed) => {
            tracing::debug!(%peer, %error, "connection closed before the handshake")
        }
        _ => tracing::warn!(%peer, %error, "connection refused"),
    }
}

async fn read_handshake(
    mut socket: TcpStream,
    cluster: ClusterId,
    trust: &Trust,
    threads: &[mpsc::Sender<Command>],
) -> Result<(), HandshakeError> {
    if proto_tls::sink::absorb_probe(&mut socket).await {
        return Ok(());
    }
    proto_frame::runtime::socket::tune(&socket)?;
    let (mut handshake, identity) = trust.tls.accept_for_frames(socket).await?;
    let (header, request) = loop {
        handshake.receive().await?;
        if let Some(header) = handshake.reader.peek()? {
            if header.kind != Kind::Hello || header.is_reply {
                return Err(HandshakeError::NotHello(header.kind));
            }
            if header.body_len as usize + header.payload_len as usize > MAX_HANDSHAKE_BYTES {
                return Err(FrameError::Malformed("handshake").into());
            }
        }
        if let Some(request) = handshake.reader.request()? {
            break request;
        }
    };
    let Request::Hello {
        role,
        cluster: theirs,
        volume,
        name,
    } = request
    else {
        return Err(HandshakeError::NotHello(header.kind));
    };
    if let Err(denied) = trust.authorise(&identity, role, &name) {
        refuse(handshake, &header, &Rejection::from(&denied).reply()).await;
        return Err(HandshakeError::Denied(denied));
    }
    if theirs != cluster {
        refuse(
            handshake,
            &header,
            &Reply::Failed {
                kind: Kind::Hello,
                code: Code::UnknownReplica,
                block: 0,
            },
        )
        .await;
        return Err(HandshakeError::OtherCluster(theirs));
    }
    tracing::debug!(?name, %volume, capabilities = ?Capabilities::negotiate(&header), "connection accepted");
    let thread = &threads[thread_of(volume, threads.len())];
    let hello = Hello {
        role,
        volume,
        name,
        tag: header.tag,
    };
    let adopt = Command::Adopt {
        wire: handshake.into_wire()?,
        hello,
        identity,
    };
    thread
        .send_timeout(adopt, HANDOVER_TIMEOUT)
        .await
        .map_err(|error| match error {
            SendTimeoutError::Timeout(_) => HandshakeError::Hangs,
            SendTimeoutError::Closed(_) => ReceiveError::Closed.into(),
        })
}

/// Tells the peer why it is refused, if it still listens.
async fn refuse(handshake: Greeting, hello: &Header, reply: &Reply) {
    let _ = handshake
        .close_with(
            reply
                .encode(hello.channel, AttachId::default(), hello.tag)
                .head,
        )
        .await;
}
