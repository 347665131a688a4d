//! The task that owns a link's socket: connects, performs the handshake, sends queued frames in
//! batches, and delivers replies.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::BytesMut;
use futures::future::select_all;
use proto_base::id::{AttachId, ClusterId, NodeId, VolumeId};
use proto_base::limits::MAX_LANES;
use proto_frame::frame::{
    Capabilities, Code, Encoded, FrameReader, Header, Kind, PeerRole, Reply, Request,
    recycle_checksums, sharing,
};
use proto_frame::runtime::dial;
use proto_frame::runtime::fairness::ByteBudget;
use proto_frame::runtime::wakeup::{LocalNotify, when_woken};
use proto_frame::runtime::wire::{ReceiveError, Wire};
use proto_tls::handshake::{Connected, HandshakeError};
use proto_tls::tls::{Denied, Expect, Peer, Tls};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::core::{Due, Liveness, SILENT_MS};
use super::gauge::Gauge;
use super::lanes::Lanes;
use super::seat::{Route, Seat};
use super::shared::{self, share};
use super::{process, trial};
use crate::clock::now_ms;
use crate::mirror::{Congestion, Reach};

/// Timeout for connecting to one address, including the handshake.
const CONNECT: Duration = Duration::from_millis(1_500);
/// What a trial adds to the node timeout, because it cannot measure a congested network.
const TRIAL_GRACE: Duration = Duration::from_secs(4);
/// The first and the longest delay between connection attempts. The delay doubles each time.
const FIRST_RETRY: Duration = Duration::from_millis(50);
const MAX_RETRY: Duration = Duration::from_millis(500);
/// How often a link with several lanes checks whether they are still needed.
const LANES_POLL: Duration = Duration::from_millis(20);
/// The delay after a failed attempt to connect more lanes, or a shared link.
pub(super) const LANES_RETRY: Duration = Duration::from_secs(30);
/// A worker that has not sent its frames after this time also delays the pings behind them.
const LATE_JOB_MS: u64 = 100;

/// The node that a link connects to, and the identity that it presents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkConfig {
    pub node: NodeId,
    pub cluster: ClusterId,
    pub volume: VolumeId,
    /// The gateway's name, for the node's log.
    pub name: String,
}

/// A node's address and the frames queued for it. Bounded by what the mirrors may have in flight
/// (R11).
#[derive(Debug, Default)]
pub struct LinkQueue {
    /// `host:port` of its data plane.
    pub(super) addr: RefCell<String>,
    /// The address has changed since the last connection attempt.
    moved: Cell<bool>,
    pub(super) up: Cell<bool>,
    capabilities: Cell<Capabilities>,
    lanes: RefCell<Lanes>,
    /// The buffer that the heads of reads and writes share.
    heads: RefCell<BytesMut>,
    /// Wakes the task of each lane.
    wake: [LocalNotify; MAX_LANES],
    /// The link has become busy enough for more lanes.
    busy: Notify,
    pub(super) seat: RefCell<Seat>,
    /// The link has begun or ceased to want a seat.
    pub(super) seat_review: LocalNotify,
    /// Identifies the shared link that has the seat. A reference would keep the queue from being
    /// `Send`.
    pub(super) shared: Cell<u64>,
    /// The node's thread that serves the volume, once it has answered a [`Request::Lane`].
    pub(super) node_thread: Cell<u64>,
}

impl LinkQueue {
    /// A queue for the node that is at `addr` now.
    pub fn to(addr: String) -> Self {
        Self {
            addr: addr.into(),
            ..Self::default()
        }
    }

    /// Sets the `host:port` of the node's data plane. Returns true if it has changed. The link then
    /// reconnects, because another node may have the old address now.
    pub fn node_at(&self, addr: &str) -> bool {
        let moved = *self.addr.borrow() != addr;
        if moved {
            self.addr.replace(addr.to_owned());
            self.moved.set(true);
            self.wake[0].notify_one();
        }
        moved
    }

    /// What the node and this process both support. A reconnect may change it, because the node may
    /// have been upgraded or rolled back.
    pub fn capabilities(&self) -> Capabilities {
        self.capabilities.get()
    }

    /// Queues a frame. While the link is down it is dropped; the volume has already been notified.
    pub fn push(&self, frame: Encoded) {
        if self.up.get() {
            let route = self.seat.borrow_mut().route(frame);
            self.follow(route);
        }
    }

    #[inline]
    fn follow(&self, route: Route) {
        match route {
            Route::Own(frame) => self.push_own(frame),
            Route::Shared(frame) => shared::push(self.shared.get(), frame),
            Route::Held => {}
        }
    }

    /// Queues a frame on one of the link's own connections.
    #[inline]
    pub(super) fn push_own(&self, frame: Encoded) {
        if let Some(lane) = self.lanes.borrow_mut().push(frame) {
            self.wake[lane].notify_one();
        }
    }

    /// Encodes a request in the form that the node understands, and queues it like [`Self::push`].
    #[inline]
    pub(crate) fn push_request(&self, request: Request, channel: u32, attach: AttachId, tag: u64) {
        let request = request.for_peer(self.capabilities());
        let encode =
            |channel| request.encode_in(&mut self.heads.borrow_mut(), channel, attach, tag);
        if !sharing::is_small(&request) {
            self.push(encode(channel));
        } else if self.up.get() {
            let route = self.seat.borrow_mut().route_small(channel, encode);
            self.follow(route);
        }
        if let Request::Write {
            sums: checksums, ..
        } = request
        {
            recycle_checksums(checksums);
        }
    }

    /// Runs a function that may queue frames on any lane.
    pub(super) fn change_lanes(&self, change: impl FnOnce(&mut Lanes)) {
        change(&mut self.lanes.borrow_mut());
        for wake in &self.wake {
            wake.notify_one();
        }
    }

    /// Polls for a condition, which only a busy link needs.
    pub(super) async fn until(&self, holds: impl Fn(&Lanes) -> bool) {
        while !holds(&self.lanes.borrow()) {
            tokio::time::sleep(LANES_POLL).await;
        }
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
    /// What the link is like. Called before [`up`](Self::up), and after each change.
    fn reach(&self, _node: NodeId, _reach: Reach) {}
    /// The shortest silence after which a node counts as failed.
    #[doc(hidden)]
    fn node_timeout_ms(&self) -> u64 {
        SILENT_MS
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum LinkError {
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error("the node answers small packets but not large ones; check the MTU of the path")]
    LargePacketsLost,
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
    #[error("the node refused a further connection: {0:?}")]
    Lane(Code),
    #[error("the shared link has failed: {0}")]
    Shared(String),
}

/// Keeps a plaintext link up until the task is dropped.
pub async fn run(config: LinkConfig, queue: &LinkQueue, events: &dyn LinkEvents) {
    run_as(&Tls::default(), config, queue, events).await;
}

/// Keeps the link up under the identity `tls` until the task is dropped.
pub async fn run_as(tls: &Tls, config: LinkConfig, queue: &LinkQueue, events: &dyn LinkEvents) {
    let mut pause = FIRST_RETRY;
    let mut last_error = String::new();
    let mut has_gone_silent = false;
    loop {
        queue.moved.set(false);
        let addr = queue.addr.borrow().clone();
        let connect = async || connect(tls, &config, &addr).await;
        let tried = async {
            if has_gone_silent {
                let silence = Duration::from_millis(events.node_timeout_ms()) + TRIAL_GRACE;
                trial::carry_large_packets(connect().await?.wire, silence).await?;
            }
            Ok::<_, LinkError>(connect().await?)
        };
        match tried.await {
            Ok(Connected {
                wire,
                node,
                capabilities,
            }) => {
                tracing::debug!(node = %config.node, ?capabilities, "connected");
                queue.capabilities.set(capabilities);
                pause = FIRST_RETRY;
                last_error.clear();
                let key = capabilities
                    .has(Capabilities::LANES)
                    .then(|| uuid::Uuid::new_v4().as_u64_pair().1);
                queue.lanes.replace(Lanes::new(key));
                let (is_local, stats) = wire.path();
                let gauge = capabilities
                    .has(Capabilities::RELAY)
                    .then(|| Gauge::new(now_ms(), is_local, &stats));
                events.reach(
                    config.node,
                    gauge.as_ref().map_or(Reach::DirectOnly, Gauge::reach),
                );
                queue.up.set(true);
                events.up(config.node);
                let sharing = async {
                    match key.filter(|_| capabilities.has(Capabilities::SHARING)) {
                        Some(key) => {
                            let link = (key, node == Peer::Plaintext);
                            share(tls, &config, link, queue, events).await
                        }
                        None => std::future::pending().await,
                    }
                };
                let error = tokio::select! {
                    biased;
                    denied = when_woken(tls.dismissed(&node)) => LinkError::Dismissed(denied),
                    // The replies that have arrived for the seat are valid, even if `serve` fails next.
                    Err(error) = when_woken(sharing) => error,
                    Err(error) = serve(config.node, (0, wire), gauge, queue, events) => error,
                    Err(error) = when_woken(spread(config.node, &connect, queue, events)) => error,
                };
                queue.up.set(false);
                has_gone_silent = matches!(error, LinkError::Silent(_));
                queue.lanes.take();
                queue.seat.take();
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
        pause = (pause * 2).min(MAX_RETRY);
    }
}

/// Opens one connection.
pub(super) async fn connect(
    tls: &Tls,
    config: &LinkConfig,
    addr: &str,
) -> Result<Connected, HandshakeError> {
    let expected = Expect::Node(config.node);
    let hello = Request::Hello {
        role: PeerRole::Gateway,
        cluster: config.cluster,
        volume: config.volume,
        name: config.name.clone(),
    };
    let handshake =
        async |socket| proto_tls::handshake::handshake(socket, tls, &expected, &hello).await;
    dial::connect(addr, CONNECT, &handshake).await
}

/// Runs further lanes whenever the link is busy. A lane that fails while it is in use fails the
/// link.
async fn spread(
    node: NodeId,
    connect: &impl AsyncFn() -> Result<Connected, HandshakeError>,
    queue: &LinkQueue,
    events: &dyn LinkEvents,
) -> Result<Infallible, LinkError> {
    loop {
        let width = queue.lanes.borrow().wanted();
        if width == 1 {
            queue.busy.notified().await;
            continue;
        }
        queue.change_lanes(|lanes| lanes.announce(0));
        queue.until(Lanes::is_settled).await;
        let connected = match futures::future::try_join_all((1..width).map(|_| connect())).await {
            Ok(connected) => connected,
            Err(error) => {
                tracing::info!(%node, %error, "cannot open more connections to the node; using one");
                tokio::time::sleep(LANES_RETRY).await;
                continue;
            }
        };
        tracing::debug!(%node, width, "using several connections");
        queue.change_lanes(|lanes| lanes.set_width(width));
        let tasks = (1..)
            .zip(connected)
            .map(|(lane, to)| Box::pin(serve(node, (lane, to.wire), None, queue, events)));
        let narrowed = async {
            queue
                .until(|lanes| lanes.is_settled() && lanes.wanted() == 1)
                .await;
            queue.change_lanes(|lanes| lanes.set_width(1));
            queue.until(Lanes::is_narrow).await;
        };
        tokio::select! {
            (failed, ..) = select_all(tasks) => return failed,
            () = narrowed => queue.lanes.borrow_mut().on_narrowed(),
        }
    }
}

/// Moves the frames of one lane, or of a shared link.
pub(super) async fn serve(
    node: NodeId,
    (lane, wire): (usize, Wire),
    mut gauge: Option<Gauge>,
    queue: &LinkQueue,
    events: &dyn LinkEvents,
) -> Result<Infallible, LinkError> {
    let (mut incoming, outgoing) = wire.split(now_ms())?;
    let mut live = Liveness::new(now_ms());
    let counted = process::Counted::new();
    let mut check = pin!(tokio::time::sleep(Duration::ZERO));
    let next_check = |live: &Liveness, now| {
        Instant::now() + Duration::from_millis(live.next().saturating_sub(now).max(1))
    };
    let report = |congestion: Option<Congestion>| {
        if let Some(congestion) = congestion {
            events.congested(node, congestion);
        }
    };
    let is_idle = || queue.lanes.borrow().is_idle(lane);
    let mut replies = Vec::new();
    let mut budget = ByteBudget::default();
    loop {
        let now = now_ms();
        if !is_idle() {
            let has_rested = live.is_resting();
            live.set_resting(now, false);
            if live.on_waiting(now, events.node_timeout_ms()) || has_rested {
                check.as_mut().reset(next_check(&live, now));
            }
        }
        if queue.lanes.borrow_mut().review(now) {
            queue.busy.notify_one();
        }
        if queue.seat.borrow_mut().review(now) {
            queue.seat_review.notify_one();
        }
        queue
            .lanes
            .borrow_mut()
            .send(lane, |frames| outgoing.send(now, frames))?;
        let mut received_before = incoming.received();
        let mut received = tokio::select! {
            biased;
            received = incoming.receive(FrameReader::reply, &mut replies) => received,
            () = queue.wake[lane].notified() => {
                if queue.moved.get() {
                    return Err(LinkError::Moved);
                }
                continue;
            }
            () = &mut check => {
                let now = now_ms();
                // This process is slow, and not the node.
                if incoming.is_reading() || outgoing.at_worker_since().is_some_and(|since| now >= since + LATE_JOB_MS) {
                    report(live.on_received(now, false));
                }
                // Only these pings show the node that a volume with a seat is in use.
                let may_rest = counted.may_rest() && !queue.seat.borrow().is_taken();
                live.set_resting(now, is_idle() && may_rest);
                live.set_timeout(events.node_timeout_ms());
                live.on_nearby(now, process::network(now), || outgoing.stats(now).held_back);
                match live.look(now) {
                    Due::GiveUp => return Err(LinkError::Silent(live.limit_ms())),
                    Due::Ping => queue.lanes.borrow_mut().frames(lane).push(Request::Ping.encode(0, AttachId::default(), now)),
                    Due::Nothing => {}
                }
                check.as_mut().reset(next_check(&live, now));
                continue;
            }
            () = outgoing.ready() => continue,
        };
        // Drain further input: a read that filled its buffer is followed by another.
        loop {
            budget.spend(incoming.received() - received_before);
            received_before = incoming.received();
            if received.is_err() || budget.is_spent() {
                break;
            }
            let Some(more) = incoming.try_receive(FrameReader::reply, &mut replies).await else {
                break;
            };
            received = more;
        }
        let now = now_ms();
        report(live.on_received(now, !replies.is_empty()));
        for (header, _) in replies.extract_if(.., |(header, _)| header.kind == Kind::Ping) {
            report(live.on_ping_reply(header.tag));
        }
        if live.wants_sample(now) {
            let stats = outgoing.stats(now);
            let moved_bytes = outgoing.acknowledged() + incoming.received();
            report(live.on_sample(now, &stats, moved_bytes));
            process::report(now, live.network());
            // One of several lanes shows only a part of the link's rate.
            if let Some(gauge) = gauge.as_mut()
                && queue.lanes.borrow().is_narrow()
            {
                let before = gauge.reach();
                gauge.on_sample(now, &stats, moved_bytes);
                if gauge.reach() != before {
                    events.reach(node, gauge.reach());
                }
            }
        }
        if live.is_resting() {
            check.as_mut().reset(next_check(&live, now));
        }
        for (header, reply) in &replies {
            if !is_own_barrier(header) {
                queue.seat.borrow_mut().on_own_reply(header.kind);
            } else if let Reply::Failed { code, .. } = reply {
                return Err(LinkError::Lane(*code));
            } else {
                queue.node_thread.set(header.tag);
            }
            if queue
                .lanes
                .borrow_mut()
                .on_reply(lane, header.kind, header.payload_len as usize)
            {
                for wake in &queue.wake {
                    wake.notify_one();
                }
            }
        }
        replies.retain(|(header, _)| !is_own_barrier(header));
        if !replies.is_empty() {
            // Deliver these replies even if the connection has just failed: they are still valid.
            events.replies(node, &mut replies);
            replies.clear();
        }
        received?;
        if budget.is_spent() {
            budget.renew().await;
        }
    }
}

/// Whether the reply is for [`Lanes`]. On a shared link, a barrier belongs to a seat.
fn is_own_barrier(header: &Header) -> bool {
    header.kind == Kind::Lane && header.channel == 0
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::io::Write;
    use std::task::Poll;

    use proto_base::id::BlockIndex;
    use proto_frame::frame::block_sums;
    use proto_frame::runtime::fairness::BUDGET_BYTES;
    use proto_tls::tls::Stream;

    use super::*;

    const REPLIES: usize = 256;
    const REPLY_BYTES: usize = 32 << 10;

    /// Counts the replies that the link delivers.
    #[derive(Default)]
    struct Delivered(Cell<usize>);

    impl LinkEvents for Delivered {
        fn up(&self, _: NodeId) {}
        fn down(&self, _: NodeId) {}
        fn replies(&self, _: NodeId, replies: &mut Vec<(Header, Reply)>) {
            self.0.set(self.0.get() + replies.len());
        }
        fn node_timeout_ms(&self) -> u64 {
            60_000
        }
    }

    #[tokio::test]
    async fn a_stream_of_replies_yields_after_each_budget() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let near = tokio::net::TcpStream::connect(listener.local_addr().unwrap());
        let near = near.await.unwrap();
        rustix::net::sockopt::set_socket_recv_buffer_size(&near, 4 << 20).unwrap();
        let (mut far, _) = listener.accept().unwrap();
        let node = std::thread::spawn(move || {
            let data = bytes::Bytes::from(vec![7; REPLY_BYTES]);
            let reply = Reply::Read {
                block: BlockIndex(0),
                sums: block_sums(&data),
                data,
            };
            let frame = reply.encode(1, AttachId::default(), 1);
            let stream = [frame.head, frame.payload].concat().repeat(REPLIES);
            far.write_all(&stream).unwrap();
            far
        });
        let wire = Wire::new(Stream::Plain(near), FrameReader::default()).unwrap();
        let queue = LinkQueue::default();
        queue.up.set(true);
        for tag in 0..REPLIES as u64 {
            let read = Request::Read {
                block: BlockIndex(0),
                count: 8,
            };
            queue.push_request(read, 1, AttachId::default(), tag);
        }
        let delivered = Delivered::default();
        let mut link = pin!(serve(NodeId(1), (0, wire), None, &queue, &delivered));
        let mut most_per_turn = 0;
        poll_fn(|cx| {
            let before = delivered.0.get();
            if let Poll::Ready(Err(error)) = link.as_mut().poll(cx) {
                panic!("{error}");
            }
            most_per_turn = most_per_turn.max(delivered.0.get() - before);
            if delivered.0.get() == REPLIES {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
        node.join().unwrap();
        // The last read of a turn may pass the budget.
        let bytes = most_per_turn * REPLY_BYTES;
        assert!(bytes <= 2 * BUDGET_BYTES, "{bytes} bytes in one turn");
    }
}
