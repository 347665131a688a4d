//! The task that owns a link's socket: connects, performs the handshake, sends queued frames in batches, and delivers
//! replies.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::time::Duration;

use proto::frame::{Capabilities, Encoded, FrameReader, Header, Kind, Outgoing, PeerRole, Reply, Request};
use proto::id::{AttachId, ClusterId, NodeId, VolumeId};
use proto::runtime::dial;
use proto::runtime::wire::{self, Connected, ReceiveError, Wire};
use proto::tls::{Denied, Expect, Tls};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::core::{Due, Liveness};
use super::shared;
use crate::clock::now_ms;
use crate::mirror::Congestion;

/// Timeout for connecting to one address, including the handshake.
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
    /// Requests queued on the current connection, not counting pings.
    requests: Cell<u64>,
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
        self.requests.set(self.requests.get() + 1);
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
    /// The network delays the link's requests or replies. Repeated while that lasts.
    fn congested(&self, _node: NodeId, _congestion: Congestion) {}
}

#[derive(Debug, thiserror::Error)]
enum LinkError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Dismissed(Denied),
    #[error(transparent)]
    Receive(#[from] ReceiveError),
    #[error("the node did not respond for {0} ms")]
    Silent(u64),
    #[error("the node's address has changed")]
    Moved,
}

/// Keeps a plaintext link up until the task is dropped.
pub async fn run(config: LinkConfig, queue: &LinkQueue, events: &dyn LinkEvents) {
    run_as(&Tls::default(), config, queue, events).await;
}

/// Keeps the link up under the identity `tls` until the task is dropped.
pub async fn run_as(tls: &Tls, config: LinkConfig, queue: &LinkQueue, events: &dyn LinkEvents) {
    let (cluster, volume, expected) = (config.cluster, config.volume, Expect::Node(config.node));
    let hello = Request::Hello { role: PeerRole::Gateway, cluster, volume, name: config.name };
    let mut pause = RETRY.0;
    let mut last_error = String::new();
    loop {
        queue.moved.set(false);
        let addr = queue.addr.borrow().clone();
        match dial::connect(&addr, CONNECT, async |socket| wire::handshake(socket, tls, &expected, &hello).await).await
        {
            Ok(Connected { wire, node, capabilities }) => {
                tracing::debug!(node = %config.node, ?capabilities, "connected");
                queue.capabilities.set(capabilities);
                pause = RETRY.0;
                last_error.clear();
                queue.frames.borrow_mut().clear();
                queue.requests.set(0);
                queue.up.set(true);
                events.up(config.node);
                let error = tokio::select! {
                    biased;
                    denied = tls.dismissed(&node) => LinkError::Dismissed(denied),
                    Err(error) = serve(config.node, wire, queue, events) => error,
                };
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

async fn serve(node: NodeId, wire: Wire, queue: &LinkQueue, events: &dyn LinkEvents) -> Result<Infallible, LinkError> {
    let (mut incoming, outgoing) = wire.split(now_ms())?;
    let (mut live, counted) = (Liveness::new(now_ms()), shared::Counted::new());
    let mut look = pin!(tokio::time::sleep(Duration::ZERO));
    let next_look =
        |live: &Liveness, now| Instant::now() + Duration::from_millis(live.next().saturating_sub(now).max(1));
    let report = |congestion: Option<Congestion>| congestion.into_iter().for_each(|c| events.congested(node, c));
    let (mut replies, mut answered) = (Vec::new(), 0);
    loop {
        let now = now_ms();
        if live.is_resting() && queue.requests.get() > answered {
            live.set_resting(now, false);
            look.as_mut().reset(next_look(&live, now));
        }
        outgoing.send(now, &mut queue.frames.borrow_mut())?;
        let mut received = tokio::select! {
            biased;
            received = incoming.receive(FrameReader::reply, &mut replies) => received,
            () = queue.wake.notified() => match queue.moved.get() {
                true => return Err(LinkError::Moved),
                false => continue,
            },
            () = &mut look => {
                let now = now_ms();
                live.set_resting(now, queue.requests.get() <= answered && counted.may_rest());
                live.on_nearby(now, shared::network(now), || outgoing.stats(now).held_back);
                match live.look(now) {
                    Due::GiveUp => return Err(LinkError::Silent(live.limit_ms())),
                    Due::Ping => queue.frames.borrow_mut().push(Request::Ping.encode(0, AttachId::default(), now)),
                    Due::Nothing => {}
                }
                look.as_mut().reset(next_look(&live, now));
                continue;
            }
            () = outgoing.ready() => continue,
        };
        // Drain further input: a read that filled its buffer is followed by another.
        for _ in 1..READS_PER_TURN {
            if received.is_err() {
                break;
            }
            let Some(more) = incoming.try_receive(FrameReader::reply, &mut replies).await else { break };
            received = more;
        }
        let now = now_ms();
        report(live.on_received(now, !replies.is_empty()));
        for (header, _) in replies.extract_if(.., |(header, _)| header.kind == Kind::Ping) {
            report(live.on_ping_reply(header.tag));
        }
        if live.wants_sample(now) {
            let stats = outgoing.stats(now);
            report(live.on_sample(now, &stats, outgoing.acknowledged() + incoming.received()));
            shared::report(now, live.network());
        }
        if live.is_resting() {
            look.as_mut().reset(next_look(&live, now));
        }
        if !replies.is_empty() {
            answered += replies.len() as u64;
            // Deliver these replies even if the connection has just failed: they are still valid.
            events.replies(node, &mut replies);
            replies.clear();
        }
        received?;
    }
}
