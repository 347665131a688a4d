//! The task that owns a link's socket: connects, performs the handshake, sends queued frames in batches, and delivers
//! replies.

use std::cell::{Cell, RefCell};
use std::io;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use proto::frame::{Capabilities, Encoded, FrameError, FrameReader, Header, Kind, Outgoing, PeerRole, Reply, Request};
use proto::id::{AttachId, ClusterId, NodeId, VolumeId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::WriteHalf;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::core::{Due, Liveness};
use crate::clock::now_ms;

/// Timeout for connecting and the handshake.
const CONNECT: Duration = Duration::from_millis(1_500);
/// The first and the longest delay between connection attempts. The delay doubles each time.
const RETRY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(500));
/// Reads per wake-up before yielding to other tasks.
const READS_PER_TURN: usize = 8;

/// The node that a link connects to, and the identity that it presents.
#[derive(Clone, Debug)]
pub struct LinkConfig {
    pub node: NodeId,
    pub cluster: ClusterId,
    pub volume: VolumeId,
    /// The gateway's name, for the node's log.
    pub name: String,
}

/// A node's address and the frames queued for it. Bounded by what the mirrors may have in flight (R11).
#[derive(Debug, Default)]
pub struct LinkQueue {
    /// `host:port` of its data plane.
    addr: RefCell<String>,
    /// The address has changed since the last connection attempt.
    moved: Cell<bool>,
    up: Cell<bool>,
    capabilities: Cell<Capabilities>,
    frames: RefCell<Outgoing>,
    wake: Notify,
}

impl LinkQueue {
    /// A queue for the node that is at `addr` now.
    pub fn to(addr: String) -> Self {
        Self { addr: addr.into(), ..Self::default() }
    }

    /// Sets the `host:port` of the node's data plane. Returns true if it has changed. The link then reconnects, because
    /// another node may have the old address now.
    pub fn node_at(&self, addr: &str) -> bool {
        let moved = *self.addr.borrow() != addr;
        if moved {
            self.addr.replace(addr.to_owned());
            self.moved.set(true);
            self.wake.notify_one();
        }
        moved
    }

    /// What the node and this process both support. A reconnect may change it, because the node may have been upgraded
    /// or rolled back.
    pub fn capabilities(&self) -> Capabilities {
        self.capabilities.get()
    }

    /// Queues a frame. While the link is down it is dropped; the volume has already been notified.
    pub fn push(&self, frame: Encoded) {
        if !self.up.get() {
            return;
        }
        self.frames.borrow_mut().push(frame);
        self.wake.notify_one();
    }
}

/// Receives a link's events. Called from the link's task, on its volume's thread.
pub trait LinkEvents {
    /// The handshake has completed.
    fn up(&self, node: NodeId);
    /// The connection was lost, or a connection attempt failed.
    fn down(&self, node: NodeId);
    /// Replies that came in together, in order.
    fn replies(&self, node: NodeId, replies: &mut Vec<(Header, Reply)>);
}

#[derive(Debug, thiserror::Error)]
enum LinkError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("invalid frame from the node: {0}")]
    Frame(#[from] FrameError),
    #[error("the node did not respond for {} ms", super::SILENT_MS)]
    Silent,
    #[error("connection timed out after {} ms", CONNECT.as_millis())]
    Connect,
    #[error("the node refused the handshake: {0:?}")]
    Refused(proto::frame::Code),
    #[error("the node closed the connection")]
    Closed,
    #[error("the node's address has changed")]
    Moved,
}

/// Keeps the link up until the task is dropped.
pub async fn run(config: LinkConfig, queue: &LinkQueue, events: &dyn LinkEvents) {
    let mut pause = RETRY.0;
    let mut last_error = String::new();
    loop {
        queue.moved.set(false);
        let addr = queue.addr.borrow().clone();
        match connect(&config, &addr).await {
            Ok((mut stream, reader, capabilities)) => {
                tracing::debug!(node = %config.node, ?capabilities, "connected");
                queue.capabilities.set(capabilities);
                pause = RETRY.0;
                last_error.clear();
                queue.frames.borrow_mut().clear();
                queue.up.set(true);
                events.up(config.node);
                let error = serve(&config, &mut stream, reader, queue, events).await;
                queue.up.set(false);
                queue.frames.borrow_mut().clear();
                tracing::warn!(node = %config.node, volume = %config.volume, %error, "link lost");
            }
            Err(error) => {
                let text = error.to_string();
                if text != last_error {
                    tracing::info!(node = %config.node, %addr, %error, "node not reached");
                    last_error = text;
                }
            }
        }
        events.down(config.node);
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(RETRY.1);
    }
}

async fn connect(config: &LinkConfig, addr: &str) -> Result<(TcpStream, FrameReader, Capabilities), LinkError> {
    let handshake = async {
        let mut stream = TcpStream::connect(addr).await?;
        proto::socket::tune(&stream)?;
        let hello = Request::Hello {
            role: PeerRole::Gateway,
            cluster: config.cluster,
            volume: config.volume,
            name: config.name.clone(),
        };
        stream.write_all(&hello.encode(0, AttachId::default(), 0).head).await?;
        let mut reader = FrameReader::default();
        loop {
            if stream.read_buf(&mut reader.space()).await? == 0 {
                return Err(LinkError::Closed);
            }
            if let Some((header, reply)) = reader.reply()? {
                return match reply {
                    Reply::Done(Kind::Hello) => Ok((stream, reader, Capabilities::negotiate(&header))),
                    Reply::Failed { code, .. } => Err(LinkError::Refused(code)),
                    _ => Err(FrameError::Kind(header.kind as u8).into()),
                };
            }
        }
    };
    tokio::time::timeout(CONNECT, handshake).await.unwrap_or(Err(LinkError::Connect))
}

async fn serve(
    config: &LinkConfig,
    stream: &mut TcpStream,
    mut reader: FrameReader,
    queue: &LinkQueue,
    events: &dyn LinkEvents,
) -> LinkError {
    let mut live = Liveness::new(now_ms());
    let mut look = pin!(tokio::time::sleep(Duration::ZERO));
    let mut replies = Vec::new();
    let (mut incoming, outgoing) = stream.split();
    loop {
        let blocked = match send_queued(&outgoing, queue) {
            Ok(blocked) => blocked,
            Err(error) => return error.into(),
        };
        tokio::select! {
            biased;
            read = async { incoming.read_buf(&mut reader.space()).await } => match read {
                Ok(0) => return LinkError::Closed,
                Ok(_) => {}
                Err(error) => return error.into(),
            },
            () = queue.wake.notified() => match queue.moved.get() {
                true => return LinkError::Moved,
                false => continue,
            },
            ready = outgoing.writable(), if blocked => match ready {
                Ok(()) => continue,
                Err(error) => return error.into(),
            },
            () = &mut look => {
                let now = now_ms();
                match live.look(now) {
                    Due::GiveUp => return LinkError::Silent,
                    Due::Ping => queue.push(Request::Ping.encode(0, AttachId::default(), 0)),
                    Due::Nothing => {}
                }
                look.as_mut().reset(Instant::now() + Duration::from_millis(live.next().saturating_sub(now).max(1)));
                continue;
            }
        }
        // Drain further input: a read that filled its buffer is followed by another.
        let mut reads = READS_PER_TURN;
        let ended: Option<LinkError> = loop {
            let taken = loop {
                match reader.reply() {
                    Ok(Some(reply)) if reply.0.kind == Kind::Ping => {}
                    Ok(Some(reply)) => replies.push(reply),
                    Ok(None) => break None,
                    Err(error) => break Some(error.into()),
                }
            };
            reads -= 1;
            if taken.is_some() || reads == 0 {
                break taken;
            }
            let mut space = reader.space();
            match now_or_never(incoming.read_buf(&mut space)).await {
                None => break None,
                Some(Ok(0)) => break Some(LinkError::Closed),
                Some(Ok(_)) => {}
                Some(Err(error)) => break Some(error.into()),
            }
        };
        live.heard(now_ms());
        if !replies.is_empty() {
            // Deliver these replies even if the connection has just failed: they are still valid.
            events.replies(config.node, &mut replies);
            replies.clear();
        }
        if let Some(error) = ended {
            return error;
        }
    }
}

/// Polls the future once, and returns its output if it is ready.
async fn now_or_never<T>(future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    std::future::poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(value) => Poll::Ready(Some(value)),
        Poll::Pending => Poll::Ready(None),
    })
    .await
}

/// Sends queued frames. Returns true if the socket is full.
fn send_queued(stream: &WriteHalf<'_>, queue: &LinkQueue) -> io::Result<bool> {
    let mut frames = queue.frames.borrow_mut();
    while !frames.is_empty() {
        match frames.write_with(|slices| stream.try_write_vectored(slices)) {
            Ok(_) => {}
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(true),
            Err(e) => return Err(e),
        }
    }
    Ok(false)
}
