//! One connection: decodes requests, queues replies and applies backpressure.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use proto_base::id::{AttachId, ReplicaId, VolumeId};
use proto_frame::flow::{Heartbeat, KEEPALIVE_TAG};
use proto_frame::frame::{
    Encoded, FrameReader, Header, Kind, Outgoing, PeerRole, ReaderQuery, Reply, Request, sharing,
};
use proto_frame::runtime::fairness::ByteBudget;
use proto_frame::runtime::wakeup::{LocalNotify, when_woken};
use proto_frame::runtime::wire::{ReceiveError, Receiver, Sender};
use proto_tls::tls::{Denied, Peer};
use tokio::sync::oneshot;

use super::now_ms;
use super::presence::Presence;
use super::shard::{ReplicaCell, Shard};
use crate::replica::ConnId;

/// The limit, in bytes, both for queued replies and for the payloads of requests in flight. At
/// either limit, the connection stops reading requests.
const MAX_QUEUED: usize = 32 << 20;
/// Smaller payloads are not counted. The 256 requests of an attach can hold 16 MiB of them.
const MIN_COUNTED_BYTES: usize = 64 << 10;

const _: () = assert!(
    sharing::MAX_SHARED_BYTES < MIN_COUNTED_BYTES,
    "a hung disk must not stop a shared link"
);

/// While the connection reads no requests it cannot see pings, so it sends a ping reply at this
/// interval.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);
/// Attaches per connection. Further ones are answered `Busy`.
pub(super) const MAX_CHANNELS: usize = 256;

/// Identifies a request in flight on one link.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestKey {
    channel: u32,
    tag: u64,
}

impl RequestKey {
    pub fn new(channel: u32, tag: u64) -> Self {
        Self { channel, tag }
    }
}

/// A connection that has completed its handshake.
pub(super) struct Conn {
    pub(super) id: ConnId,
    pub(super) role: PeerRole,
    pub(super) volume: VolumeId,
    pub(super) name: String,
    sender: Sender,
    out: RefCell<Outgoing>,
    heartbeat: RefCell<Heartbeat>,
    /// Payload bytes of each large request in flight.
    large: RefCell<BTreeMap<RequestKey, usize>>,
    large_bytes: Cell<usize>,
    wake: LocalNotify,
    closing: Cell<bool>,
    /// The replica behind each channel.
    pub(super) channels: RefCell<BTreeMap<u32, Rc<ReplicaCell>>>,
    /// The replicas that it has sent a snapshot reader's requests to.
    pub(super) read_replicas: RefCell<BTreeSet<ReplicaId>>,
    /// Its turns, waiting or granted. Removing one ends it.
    pub(super) turns: RefCell<BTreeMap<RequestKey, oneshot::Sender<u32>>>,
    /// When the liveness of its attaches was last renewed.
    pub(super) renewed_ms: Cell<u64>,
}

impl Conn {
    pub(super) fn new(
        id: ConnId,
        role: PeerRole,
        volume: VolumeId,
        name: String,
        sender: Sender,
    ) -> Self {
        Self {
            id,
            role,
            volume,
            name,
            sender,
            out: RefCell::default(),
            heartbeat: RefCell::default(),
            large: RefCell::default(),
            large_bytes: Cell::new(0),
            wake: LocalNotify::default(),
            closing: Cell::new(false),
            channels: RefCell::default(),
            read_replicas: RefCell::default(),
            turns: RefCell::default(),
            renewed_ms: Cell::new(now_ms()),
        }
    }

    /// Whether it is a shared link, which has no volume and no channels of its own.
    pub(super) fn is_shared(&self) -> bool {
        sharing::named_thread(self.volume).is_some()
    }

    /// Queues a reply; [`flush`](Self::flush) sends it.
    pub(super) fn push(&self, request: RequestKey, frame: Encoded) {
        let might_read = self.may_read();
        if !self.large.borrow().is_empty()
            && let Some(bytes) = self.large.borrow_mut().remove(&request)
        {
            self.large_bytes.set(self.large_bytes.get() - bytes);
        }
        self.out.borrow_mut().push(frame);
        self.heartbeat.borrow_mut().on_replied();
        self.wake_if(!might_read && self.may_read());
    }

    /// Ends the turn of this request, if it has one.
    pub(super) fn end_turn(&self, request: RequestKey, worked_ms: Option<u32>) {
        if let Some(end) = self.turns.borrow_mut().remove(&request)
            && let Some(worked_ms) = worked_ms
        {
            // The task has gone only if the thread is stopping.
            let _ = end.send(worked_ms);
        }
    }

    /// At a limit the task sleeps without reading, so the code that frees room must wake it.
    fn wake_if(&self, due: bool) {
        if due {
            self.wake.notify_one();
        }
    }

    /// Counts the payload of a received request.
    fn count(&self, header: &Header, request: &Request) {
        let bytes = match request.parts().1 {
            Request::Read { count, .. }
            | Request::Reader {
                query: ReaderQuery::Read { count, .. },
                ..
            } => *count as usize * proto_base::limits::BLOCK_SIZE as usize,
            // It counts once it has met its header. A second copy is never answered.
            Request::Payload { .. } => return,
            _ => header.payload_len as usize,
        };
        self.count_bytes(RequestKey::new(header.channel, header.tag), bytes);
    }

    /// Counts the payload of the request until it is answered.
    pub(super) fn count_bytes(&self, request: RequestKey, bytes: usize) {
        if bytes >= MIN_COUNTED_BYTES {
            // A correct gateway never reuses a tag in flight. Duplicates count once.
            let before = self
                .large
                .borrow_mut()
                .insert(request, bytes)
                .unwrap_or_default();
            self.large_bytes
                .set(self.large_bytes.get() + bytes - before);
        }
    }

    /// Sends as much as the socket and one budget allow. The connection's task sends the rest.
    pub(super) fn flush(&self) {
        let might_read = self.may_read();
        if self.send().is_err() {
            self.close();
        }
        self.wake_if(self.sender.is_stalled() || !might_read && self.may_read());
    }

    /// Sends a gateway an unsolicited ping reply with one of the tags in [`proto_frame::flow`].
    /// Nodes do not expect any.
    pub(super) fn signal(&self, tag: u64) {
        if self.role == PeerRole::Gateway && self.out.borrow().bytes() < MAX_QUEUED {
            self.out
                .borrow_mut()
                .push(Reply::Done(Kind::Ping).encode(0, AttachId::default(), tag));
            self.flush();
        }
    }

    /// Ends the connection's task.
    pub(super) fn close(&self) {
        self.closing.set(true);
        self.wake.notify_one();
    }

    pub(super) fn is_closing(&self) -> bool {
        self.closing.get()
    }

    fn send(&self) -> io::Result<()> {
        self.sender.send(now_ms(), &mut self.out.borrow_mut())
    }

    /// Whether relayed payloads, which bypass this connection's back-pressure, have taken it far
    /// beyond its limit.
    pub(super) fn is_overloaded(&self) -> bool {
        self.large_bytes.get() >= 2 * MAX_QUEUED
    }

    fn may_read(&self) -> bool {
        self.out.borrow().bytes() < MAX_QUEUED && self.large_bytes.get() < MAX_QUEUED
    }
}

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
enum End {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Receive(#[from] ReceiveError),
    #[error("closed by this node")]
    Closing,
    #[error(transparent)]
    Dismissed(Denied),
}

/// Serves a connection until it ends, or until `identity` is no longer admitted.
pub(super) async fn serve(shard: Shard, conn: Rc<Conn>, incoming: Receiver, identity: Peer) {
    let trust = shard.trust();
    let end = tokio::select! {
        biased;
        denied = when_woken(trust.tls.dismissed(&identity)) => End::Dismissed(denied),
        Err(end) = run(&shard, &conn, incoming) => end,
    };
    let volume = conn.volume;
    let peer = &conn.name;
    match end {
        End::Receive(ReceiveError::Frame(error)) => {
            tracing::warn!(%volume, peer, %error, "invalid frame; closing the connection");
        }
        End::Receive(ReceiveError::Tls(error)) => {
            tracing::warn!(%volume, peer, %error, "invalid TLS record; closing the connection");
        }
        End::Dismissed(reason) => tracing::info!(%volume, peer, %reason, "connection closed"),
        other => tracing::debug!(%volume, peer, end = %other, "connection ended"),
    }
    shard.lost(&conn);
}

async fn run(shard: &Shard, conn: &Rc<Conn>, mut incoming: Receiver) -> Result<Infallible, End> {
    let mut requests = Vec::new();
    let mut budget = ByteBudget::default();
    let presence = Presence::new(conn.volume, &conn.name);
    while !conn.closing.get() {
        let received_before = incoming.received();
        tokio::select! {
            biased;
            received = incoming.receive(FrameReader::request, &mut requests), if conn.may_read() => {
                let now = now_ms();
                presence.heard(now);
                let keepalive_due = conn.heartbeat.borrow_mut().on_received(now);
                // Requests that precede an invalid frame are still served.
                for (header, request) in &requests {
                    conn.count(header, request);
                }
                shard.requests(conn, &mut requests);
                received?;
                // Queued replies already show that the node is alive.
                if keepalive_due && !conn.sender.is_stalled() {
                    conn.signal(KEEPALIVE_TAG);
                }
                budget.spend(incoming.received() - received_before);
                if budget.is_spent() {
                    budget.renew().await;
                    // Steady input must not keep replies waiting.
                    conn.send()?;
                }
            }
            () = conn.sender.ready() => {
                let sent_before = conn.sender.sent();
                conn.send()?;
                // The gateway's pings go unread, but it shows that it is there by taking replies.
                if !conn.may_read() && conn.sender.sent() > sent_before {
                    shard.requests(conn, &mut requests);
                }
            }
            () = conn.wake.notified() => {}
            () = async { tokio::time::sleep(KEEPALIVE_INTERVAL).await }, if !conn.may_read() && !conn.sender.is_stalled() => {
                conn.signal(KEEPALIVE_TAG);
            }
        }
    }
    Err(End::Closing)
}

#[cfg(test)]
mod tests {
    use proto_base::id::BlockIndex;
    use proto_frame::runtime::wire::Wire;
    use proto_tls::tls::Stream;
    use tokio::io::AsyncReadExt;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn dropping_below_the_limit_wakes_the_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (near, far) = tokio::join!(
            TcpStream::connect(listener.local_addr().unwrap()),
            listener.accept()
        );
        let (_incoming, outgoing) = Wire::new(Stream::Plain(near.unwrap()), FrameReader::default())
            .unwrap()
            .split(now_ms())
            .unwrap();
        let conn = Conn::new(
            ConnId(1),
            PeerRole::Gateway,
            VolumeId::default(),
            "a gateway".into(),
            outgoing,
        );
        let read = Request::Read {
            block: BlockIndex(0),
            count: 256,
        };
        for tag in 0..32 {
            let frame = read.encode(1, AttachId::default(), tag);
            conn.count(
                &Header::decode(frame.head.first_chunk().unwrap()).unwrap(),
                &read,
            );
        }
        assert!(!conn.may_read());
        conn.signal(KEEPALIVE_TAG);
        if conn.sender.is_stalled() {
            conn.sender.ready().await;
            conn.flush();
        }
        let mut reader = FrameReader::default();
        let mut far = far.unwrap().0;
        far.read_buf(&mut reader.space()).await.unwrap();
        assert_eq!(
            reader.reply().unwrap().expect("a whole one").1,
            Reply::Done(Kind::Ping)
        );
        assert!(!conn.may_read());
        let refused = Reply::Failed {
            kind: proto_frame::frame::Kind::Read,
            code: proto_frame::frame::Code::Busy,
            block: 0,
        };
        conn.push(
            RequestKey::new(1, 0),
            refused.encode(1, AttachId::default(), 0),
        );
        conn.flush();
        assert!(conn.may_read());
        tokio::time::timeout(Duration::from_secs(5), conn.wake.notified())
            .await
            .expect("the task was not woken");
        // A request that reuses a tag in flight, with a different length.
        let read = Request::Read {
            block: BlockIndex(0),
            count: 64,
        };
        let frame = read.encode(1, AttachId::default(), 1);
        conn.count(
            &Header::decode(frame.head.first_chunk().unwrap()).unwrap(),
            &read,
        );
        for tag in 0..32 {
            conn.push(
                RequestKey::new(1, tag),
                refused.encode(1, AttachId::default(), tag),
            );
        }
        assert_eq!(conn.large_bytes.get(), 0);
    }

    #[tokio::test]
    async fn r11_a_peer_that_reads_no_replies_gets_backpressure() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (near, _far) = tokio::join!(
            TcpStream::connect(listener.local_addr().unwrap()),
            listener.accept()
        );
        let (_incoming, outgoing) = Wire::new(Stream::Plain(near.unwrap()), FrameReader::default())
            .unwrap()
            .split(now_ms())
            .unwrap();
        let conn = Conn::new(
            ConnId(1),
            PeerRole::Gateway,
            VolumeId::default(),
            "a gateway".into(),
            outgoing,
        );
        let data = bytes::Bytes::from(vec![0; 1 << 20]);
        let answer = Reply::Read {
            block: BlockIndex(0),
            sums: proto_frame::frame::block_sums(&data),
            data,
        };
        for tag in 0..32 {
            conn.push(
                RequestKey::new(1, tag),
                answer.encode(1, AttachId::default(), tag),
            );
        }
        assert!(!conn.may_read());
    }
}
