//! Carries raft messages over one gRPC stream per peer, each with a bounded queue. It never blocks
//! the core. Messages that do not fit are dropped and reported, and raft resends them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use proto_base::id::{ClusterId, NodeId};
use proto_cluster::level::Software;
use proto_grpc::pb;
use proto_grpc::pb::raft_client::RaftClient;
use proto_tls::tls::{Dial, Expect, Tls};
use protobuf::Message as _;
use raft::prelude::{Message, MessageType};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

/// Maximum queued batches per peer. Further batches are dropped.
const QUEUE: usize = 256;
/// Maximum messages in a received batch. A larger batch ends the stream.
pub const MAX_BATCH: usize = 4096;
/// Longest batch accepted, in bytes: a snapshot with every remembered answer stays far below.
pub const MAX_BATCH_BYTES: usize = 128 << 20;
/// Most peers. A further sender that the metadata does not list gets no reply.
const MAX_PEERS: usize = 256;
/// The gRPC header that marks [`removed_status`].
const REMOVED_HEADER: &str = "md99-removed";
/// Addresses of one peer that are tried in turn.
const MAX_ADDRESSES: usize = 3;
/// Delay between connection attempts.
const RECONNECT_AFTER: Duration = Duration::from_millis(200);
/// Timeouts for connecting and for name resolution. A resolver whose first server is dead tries the
/// second after 5 s.
const CONNECT: Duration = Duration::from_secs(1);
const LOOK_UP: Duration = Duration::from_secs(12);
/// TCP user timeout and keepalive time. The kernel drops a dead connection without waking the
/// process, and a new connection finds the peer as soon as it is back.
const UNHEARD: Duration = Duration::from_secs(3);

/// A delivery report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// Messages to this peer were lost.
    Unreachable(u64),
    /// A snapshot to this peer was sent (`true`) or lost.
    Snapshot(u64, bool),
    /// A peer replied that the cluster has removed this member.
    Removed,
}

/// The status with which a member refuses a removed member's call. The removed member then stops.
pub fn removed_status() -> tonic::Status {
    let mut status =
        tonic::Status::permission_denied("this member has been removed from the cluster");
    status.metadata_mut().insert(
        REMOVED_HEADER,
        tonic::metadata::MetadataValue::from_static("1"),
    );
    status
}

/// The peers' queues. Cheap to clone.
#[derive(Clone)]
pub struct Transport {
    queues: Arc<Mutex<BTreeMap<u64, Queue>>>,
    addresses: Addresses,
    own_addr: Arc<Mutex<String>>,
    /// Starts the task for one peer. The task ends when its queue is dropped.
    spawn: Arc<dyn Fn(u64) -> Queue + Send + Sync>,
}

type Queue = mpsc::Sender<Vec<Message>>;

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Each peer's candidate addresses, the most likely first.
type Addresses = Arc<Mutex<BTreeMap<u64, Vec<String>>>>;

impl Transport {
    /// Starts a task for each peer, given by id and address. The tasks announce `own_addr` as this
    /// member's address, unless it is empty. `report` must not block.
    pub fn start(
        cluster: ClusterId,
        own: NodeId,
        own_addr: &str,
        peers: BTreeMap<u64, String>,
        report: impl Fn(Delivery) + Clone + Send + Sync + 'static,
    ) -> Self {
        Self::start_as(Tls::default(), cluster, own, own_addr, peers, report)
    }

    /// Like [`Self::start`], and connects with this identity.
    pub fn start_as(
        tls: Tls,
        cluster: ClusterId,
        own: NodeId,
        own_addr: &str,
        peers: BTreeMap<u64, String>,
        report: impl Fn(Delivery) + Clone + Send + Sync + 'static,
    ) -> Self {
        let addresses = Addresses::default();
        let own_addr = Arc::new(Mutex::new(own_addr.to_owned()));
        let spawn = {
            let addresses = addresses.clone();
            let own_addr = own_addr.clone();
            move |to| {
                let (sender, receiver) = mpsc::channel(QUEUE);
                let own_addr = own_addr.clone();
                let addresses = addresses.clone();
                let report = report.clone();
                let peer = Peer {
                    tls: tls.clone(),
                    cluster,
                    own,
                    own_addr,
                    to,
                    addresses,
                    report,
                };
                tokio::spawn(peer.run(receiver));
                sender
            }
        };
        let transport = Self {
            queues: Arc::default(),
            addresses,
            own_addr,
            spawn: Arc::new(spawn),
        };
        for (id, addr) in peers.iter() {
            transport.add_peer(*id, addr);
        }
        transport
    }

    /// Starts a task for this peer, unless it has one.
    pub fn add_peer(&self, id: u64, addr: &str) {
        let mut queues = locked(&self.queues);
        if queues.len() < MAX_PEERS && !queues.contains_key(&id) {
            locked(&self.addresses).insert(id, vec![addr.to_owned()]);
            queues.insert(id, (self.spawn)(id));
        }
    }

    /// Ends the tasks of the peers that do not satisfy `keep`.
    pub fn retain(&self, keep: impl Fn(u64) -> bool) {
        let mut queues = locked(&self.queues);
        queues.retain(|id, _| keep(*id));
        locked(&self.addresses).retain(|id, _| keep(*id));
    }

    /// Changes the address that this member announces.
    pub fn announce(&self, own_addr: &str) {
        own_addr.clone_into(&mut locked(&self.own_addr));
    }

    /// Sends an empty batch to one peer; successive `turn`s reach all peers. The peer learns this
    /// member's address, and replies if this member has been removed.
    pub fn greet(&self, turn: usize) {
        let queues = locked(&self.queues);
        if let Some(queue) = queues.values().nth(turn % queues.len().max(1)) {
            // A full queue holds batches that serve the same purpose.
            let _ = queue.try_send(Vec::new());
        }
    }

    /// Adds addresses for the next connection attempts. `is_certain` means that they are current,
    /// and are tried first.
    pub fn update<'a>(
        &self,
        addresses: impl IntoIterator<Item = (u64, &'a str)>,
        is_certain: bool,
    ) {
        let mut known = locked(&self.addresses);
        for (id, addr) in addresses {
            let Some(known) = known.get_mut(&id) else {
                continue;
            };
            match known.iter().position(|known| known == addr) {
                Some(at) if is_certain => known[..=at].rotate_right(1),
                Some(_) => {}
                None => {
                    known.truncate(MAX_ADDRESSES - 1);
                    known.insert(if is_certain { 0 } else { known.len() }, addr.to_owned());
                }
            }
        }
    }

    /// Queues messages without blocking. Returns loss reports for full queues.
    pub fn send(&self, messages: Vec<Message>) -> Vec<Delivery> {
        let mut by_peer: BTreeMap<u64, Vec<Message>> = BTreeMap::new();
        for message in messages {
            by_peer.entry(message.to).or_default().push(message);
        }
        let queues = locked(&self.queues);
        let mut lost = Vec::new();
        for (to, batch) in by_peer {
            let Some(Err(refused)) = queues.get(&to).map(|queue| queue.try_send(batch)) else {
                continue;
            };
            lost.push(Delivery::Unreachable(to));
            if has_snapshot(&refused.into_inner()) {
                lost.push(Delivery::Snapshot(to, false));
            }
        }
        lost
    }
}

fn has_snapshot(messages: &[Message]) -> bool {
    messages
        .iter()
        .any(|message| message.get_msg_type() == MessageType::MsgSnapshot)
}

struct Peer<F> {
    tls: Tls,
    cluster: ClusterId,
    own: NodeId,
    own_addr: Arc<Mutex<String>>,
    to: u64,
    addresses: Addresses,
    report: F,
}

impl<F: Fn(Delivery) + Clone + Send + Sync + 'static> Peer<F> {
    async fn run(self, mut queue: mpsc::Receiver<Vec<Message>>) {
        while let Some(first) = queue.recv().await {
            let Some(addr) = self.known().get(&self.to).map(|known| known[0].clone()) else {
                return;
            };
            let (why, was_heard) = match connect(&self.tls, NodeId(self.to), &addr).await {
                Ok(channel) => {
                    let begun = Instant::now();
                    let Some(why) = self.stream(channel, first, &mut queue).await else {
                        return;
                    };
                    (why, begun.elapsed() >= UNHEARD)
                }
                Err(error) => {
                    self.lost(&first);
                    (error.to_string(), false)
                }
            };
            // The peer has moved, or another process has its address and ended the stream at once.
            if !was_heard
                && let Some(known) = self.known().get_mut(&self.to)
                && known[0] == addr
            {
                known.rotate_left(1);
            }
            tracing::debug!(peer = self.to, %addr, %why, "raft stream ended");
            (self.report)(Delivery::Unreachable(self.to));
            tokio::time::sleep(RECONNECT_AFTER).await;
            // Drop the queued messages. Raft resends those that still matter.
            while let Ok(lost) = queue.try_recv() {
                self.lost(&lost);
            }
        }
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<u64, Vec<String>>> {
        locked(&self.addresses)
    }

    /// Describes the end of a stream, and reports it if it says that this member has been removed.
    fn ended(&self, ended: &Result<tonic::Response<pb::RaftStreamEnd>, tonic::Status>) -> String {
        if ended
            .as_ref()
            .is_err_and(|status| status.metadata().contains_key(REMOVED_HEADER))
        {
            (self.report)(Delivery::Removed);
        }
        format!("{ended:?}")
    }

    fn lost(&self, messages: &[Message]) {
        if has_snapshot(messages) {
            (self.report)(Delivery::Snapshot(self.to, false));
        }
    }

    /// Streams until an error, and returns it. Returns `None` on shutdown.
    async fn stream(
        &self,
        channel: Channel,
        first: Vec<Message>,
        queue: &mut mpsc::Receiver<Vec<Message>>,
    ) -> Option<String> {
        let (sender, receiver) = mpsc::channel(4);
        let mut client = RaftClient::new(channel).max_encoding_message_size(MAX_BATCH_BYTES);
        let call = client.messages(ReceiverStream::new(receiver));
        tokio::pin!(call);
        let mut batch = first;
        loop {
            let snapshot = has_snapshot(&batch);
            tokio::select! {
                ended = &mut call => {
                    self.lost(&batch);
                    return Some(self.ended(&ended));
                }
                sent = sender.send(self.encode(&batch)) => if sent.is_err() {
                    self.lost(&batch);
                    return Some("the stream is closed".to_owned());
                }
            }
            if snapshot {
                (self.report)(Delivery::Snapshot(self.to, true));
            }
            tokio::select! {
                ended = &mut call => return Some(self.ended(&ended)),
                next = queue.recv() => batch = next?,
            }
            // Send everything that is queued in one batch.
            while batch.len() < MAX_BATCH / 2
                && let Ok(more) = queue.try_recv()
            {
                batch.extend(more);
            }
            batch.truncate(MAX_BATCH);
        }
    }

    fn encode(&self, batch: &[Message]) -> pb::RaftBatch {
        let encoded = batch
            .iter()
            .filter_map(|message| message.write_to_bytes().ok());
        pb::RaftBatch {
            cluster: self.cluster.to_bytes().to_vec().into(),
            from: self.own.0,
            to: self.to,
            messages: encoded.map(Into::into).collect(),
            control_addr: locked(&self.own_addr).clone(),
            software: Some(Software::current().into()),
        }
    }
}

/// Stops or resumes new connections to peers in this process. A development node that a drill cuts
/// off filters its open sockets, but a new connection could deliver a message before the filter
/// reaches it.
pub fn suspend_connecting(suspended: bool) {
    CONNECTING_SUSPENDED.store(suspended, Ordering::Relaxed);
}

static CONNECTING_SUSPENDED: AtomicBool = AtomicBool::new(false);

/// Why a peer was not reached.
#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error("cut off by a drill")]
    Suspended,
    /// Only the debug form shows the cause.
    #[error("{0:?}")]
    Transport(tonic::transport::Error),
}

async fn connect(tls: &Tls, peer: NodeId, addr: &str) -> Result<Channel, ConnectError> {
    if CONNECTING_SUSPENDED.load(Ordering::Relaxed) {
        return Err(ConnectError::Suspended);
    }
    let dial = Dial {
        connect: CONNECT,
        overall: LOOK_UP,
        ping: None,
        unheard: Some(UNHEARD),
    };
    let connected = tls
        .connect_channel(addr, Expect::Member(Some(peer)), &dial)
        .await;
    connected.map_err(ConnectError::Transport)
}

/// Checks and decodes a batch that came for `own` in `cluster`.
///
/// # Errors
/// The batch is invalid, and the stream must be ended.
pub fn decode(
    cluster: ClusterId,
    own: NodeId,
    batch: &pb::RaftBatch,
) -> Result<Vec<Message>, String> {
    if batch.cluster[..] != cluster.to_bytes() {
        return Err(format!("this member belongs to cluster {cluster}"));
    }
    if batch.to != own.0 {
        return Err(format!(
            "this is member {own}, the batch is for {}",
            batch.to
        ));
    }
    if batch.messages.len() > MAX_BATCH {
        return Err(format!(
            "{} messages, at most {MAX_BATCH} are allowed",
            batch.messages.len()
        ));
    }
    let messages = batch.messages.iter().map(|bytes| {
        let message = Message::parse_from_bytes(bytes).map_err(|error| error.to_string())?;
        if message.from == batch.from {
            Ok(message)
        } else {
            Err(format!(
                "a message of {} in a batch of {}",
                message.from, batch.from
            ))
        }
    });
    messages.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_snapshot_that_does_not_fit_the_queue_is_reported_lost() {
        // The queue's task never runs in this test.
        let transport = Transport::start(
            ClusterId::default(),
            NodeId(1),
            "",
            BTreeMap::from([(2, "a".to_owned())]),
            |_| (),
        );
        let message = |kind| Message {
            to: 2,
            msg_type: kind,
            ..Message::default()
        };
        for _ in 0..QUEUE {
            assert_eq!(transport.send(vec![message(MessageType::MsgHeartbeat)]), []);
        }
        assert_eq!(
            transport.send(vec![message(MessageType::MsgHeartbeat)]),
            [Delivery::Unreachable(2)]
        );
        let lost = transport.send(vec![
            message(MessageType::MsgHeartbeat),
            message(MessageType::MsgSnapshot),
        ]);
        assert_eq!(
            lost,
            [Delivery::Unreachable(2), Delivery::Snapshot(2, false)]
        );
    }

    #[tokio::test]
    async fn a_current_address_is_tried_first_and_the_list_is_bounded() {
        let peers = BTreeMap::from([(2, "a".to_owned())]);
        let transport = Transport::start(ClusterId::default(), NodeId(1), "", peers, |_| ());
        for (addr, is_certain, known) in [
            ("b", false, &["a", "b"][..]),
            ("b", false, &["a", "b"]),
            ("b", true, &["b", "a"]),
            ("c", true, &["c", "b", "a"]),
            ("a", true, &["a", "c", "b"]),
            ("d", true, &["d", "a", "c"]),
            ("e", false, &["d", "a", "e"]),
        ] {
            transport.update([(2, addr)], is_certain);
            assert_eq!(transport.addresses.lock().unwrap()[&2], known, "{addr}");
        }
    }

    #[test]
    fn a_batch_is_accepted_only_from_its_own_sender_in_this_cluster() {
        let ours = ClusterId::from_bytes([1; 16]);
        let theirs = ClusterId::from_bytes([2; 16]);
        let message = Message {
            from: 2,
            to: 1,
            ..Message::default()
        }
        .write_to_bytes()
        .unwrap();
        for (cluster, from, taken) in [(ours, 2, true), (theirs, 2, false), (ours, 3, false)] {
            let batch = pb::RaftBatch {
                cluster: cluster.to_bytes().to_vec().into(),
                from,
                to: 1,
                messages: vec![message.clone().into()],
                control_addr: String::new(),
                software: None,
            };
            assert_eq!(
                decode(ours, NodeId(1), &batch).is_ok(),
                taken,
                "of member {from} of {cluster}"
            );
        }
    }

    #[tokio::test]
    async fn a_snapshot_for_an_unreachable_member_is_reported_lost() {
        let (report, mut reports) = mpsc::unbounded_channel();
        let peers = BTreeMap::from([(2, "127.0.0.1:1".to_owned())]);
        let transport = Transport::start(
            ClusterId::default(),
            NodeId(1),
            "",
            peers,
            move |delivery| _ = report.send(delivery),
        );
        let snapshot = || {
            vec![Message {
                to: 2,
                msg_type: MessageType::MsgSnapshot,
                ..Message::default()
            }]
        };
        let timeout = Duration::from_secs(20);

        assert_eq!(transport.send(snapshot()), []);
        let delivery = tokio::time::timeout(timeout, reports.recv()).await;
        assert_eq!(
            delivery,
            Ok(Some(Delivery::Snapshot(2, false))),
            "nothing listens there"
        );
        assert_eq!(reports.recv().await, Some(Delivery::Unreachable(2)));
        // This snapshot waits for the next attempt, and is dropped then.
        assert_eq!(transport.send(snapshot()), []);
        let delivery = tokio::time::timeout(timeout, reports.recv()).await;
        assert_eq!(
            delivery,
            Ok(Some(Delivery::Snapshot(2, false))),
            "it was dropped"
        );
    }

    #[tokio::test]
    async fn a_sent_snapshot_is_reported_although_the_receiver_never_answers() {
        // Accepts connections but never replies.
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (report, mut reports) = mpsc::unbounded_channel();
        let peers = BTreeMap::from([(2, silent.local_addr().unwrap().to_string())]);
        let transport = Transport::start(
            ClusterId::default(),
            NodeId(1),
            "",
            peers,
            move |delivery| _ = report.send(delivery),
        );
        let snapshot = Message {
            to: 2,
            msg_type: MessageType::MsgSnapshot,
            ..Message::default()
        };
        assert_eq!(transport.send(vec![snapshot]), []);
        let delivery = tokio::time::timeout(Duration::from_secs(20), reports.recv()).await;
        assert_eq!(
            delivery,
            Ok(Some(Delivery::Snapshot(2, true))),
            "raft sends the peer nothing else until this report"
        );
    }

    #[test]
    fn a_batch_for_another_member_is_refused() {
        let cluster = ClusterId::from_bytes([1; 16]);
        for (to, taken) in [(1, true), (3, false)] {
            let message = Message {
                from: 2,
                to,
                ..Message::default()
            }
            .write_to_bytes()
            .unwrap();
            let batch = pb::RaftBatch {
                cluster: cluster.to_bytes().to_vec().into(),
                from: 2,
                to,
                messages: vec![message.into()],
                control_addr: String::new(),
                software: None,
            };
            assert_eq!(
                decode(cluster, NodeId(1), &batch).is_ok(),
                taken,
                "for member {to}"
            );
        }
    }
}
