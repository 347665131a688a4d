//! Carries raft messages: one gRPC stream to each peer, with a bounded queue before it. Nothing here ever makes
//! the core wait: what does not fit is dropped and reported, and raft sends it again.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hyper_util::client::legacy::connect::HttpConnector;
use proto::id::{ClusterId, NodeId};
use proto::level::Software;
use proto::pb;
use proto::pb::raft_client::RaftClient;
use protobuf::Message as _;
use raft::prelude::{Message, MessageType};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};

/// Batches that wait for one peer; past it batches are dropped.
const QUEUE: usize = 256;
/// Messages in one batch that is accepted: past it the stream is ended.
pub const MAX_BATCH: usize = 4096;
/// Longest batch accepted, in bytes: a snapshot with every remembered answer stays far below.
pub const MAX_BATCH_BYTES: usize = 64 << 20;
/// Addresses of one peer that are tried in turn.
const MAX_ADDRESSES: usize = 3;
/// Between one attempt to reach a peer and the next.
const RECONNECT_AFTER: Duration = Duration::from_millis(200);
/// How long it may take to connect, and to look up a peer's name before: a resolver whose first server is dead asks the
/// second one after 5 s.
const CONNECT: Duration = Duration::from_secs(1);
const LOOK_UP: Duration = Duration::from_secs(12);
/// The kernel gives a connection up whose peer has not acknowledged what was sent for so long, and asks after one that is
/// silent: a new connection finds the peer as soon as it is back, and nobody has to be woken to find out.
const UNHEARD: Duration = Duration::from_secs(3);

/// What became of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// Some to this peer got lost.
    Unreachable(u64),
    /// A snapshot to this peer is on its way, or got lost.
    Snapshot(u64, bool),
}

/// The peers' queues. Cheap to clone.
#[derive(Clone)]
pub struct Transport {
    queues: Arc<BTreeMap<u64, mpsc::Sender<Vec<Message>>>>,
    addresses: Addresses,
}

/// Where each peer may be reached, the likeliest first.
type Addresses = Arc<Mutex<BTreeMap<u64, Vec<String>>>>;

impl Transport {
    /// Starts a task for each peer, given by id and address, which tells it that `own` listens on `own_addr`; empty:
    /// nobody knows. `report` must not block.
    pub fn start(
        cluster: ClusterId,
        own: NodeId,
        own_addr: &str,
        peers: BTreeMap<u64, String>,
        report: impl Fn(Delivery) + Clone + Send + Sync + 'static,
    ) -> Self {
        let known = peers.iter().map(|(peer, addr)| (*peer, vec![addr.clone()]));
        let addresses: Addresses = Arc::new(Mutex::new(known.collect()));
        let queues = peers.into_keys().map(|to| {
            let (sender, receiver) = mpsc::channel(QUEUE);
            let (own_addr, addresses, report) = (own_addr.to_owned(), addresses.clone(), report.clone());
            let peer = Peer { cluster, own, own_addr, to, addresses, report };
            tokio::spawn(peer.run(receiver));
            (to, sender)
        });
        Self { queues: Arc::new(queues.collect()), addresses }
    }

    /// Peers listen there now or, unless that is certain, did at some time; used when a connection is made anew.
    pub fn update<'a>(&self, addresses: impl IntoIterator<Item = (u64, &'a str)>, is_certain: bool) {
        let mut known = self.addresses.lock().unwrap_or_else(PoisonError::into_inner);
        for (id, addr) in addresses {
            let Some(known) = known.get_mut(&id) else { continue };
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

    /// Queues messages for their receivers. Never blocks; returns what got lost where a queue is full.
    pub fn send(&self, messages: Vec<Message>) -> Vec<Delivery> {
        let mut by_peer: BTreeMap<u64, Vec<Message>> = BTreeMap::new();
        for message in messages {
            by_peer.entry(message.to).or_default().push(message);
        }
        let mut lost = Vec::new();
        for (to, batch) in by_peer {
            let Some(Err(refused)) = self.queues.get(&to).map(|queue| queue.try_send(batch)) else { continue };
            lost.push(Delivery::Unreachable(to));
            if has_snapshot(&refused.into_inner()) {
                lost.push(Delivery::Snapshot(to, false));
            }
        }
        lost
    }
}

fn has_snapshot(messages: &[Message]) -> bool {
    messages.iter().any(|message| message.get_msg_type() == MessageType::MsgSnapshot)
}

struct Peer<F> {
    cluster: ClusterId,
    own: NodeId,
    own_addr: String,
    to: u64,
    addresses: Addresses,
    report: F,
}

impl<F: Fn(Delivery) + Clone + Send + Sync + 'static> Peer<F> {
    async fn run(self, mut queue: mpsc::Receiver<Vec<Message>>) {
        while let Some(first) = queue.recv().await {
            let addr = self.known()[&self.to][0].clone();
            let (why, was_heard) = match connect(&addr).await {
                Ok(channel) => {
                    let begun = Instant::now();
                    let Some(why) = self.stream(channel, first, &mut queue).await else { return };
                    (why, begun.elapsed() >= UNHEARD)
                }
                Err(why) => {
                    self.lost(&first);
                    (why, false)
                }
            };
            // It listens elsewhere, or somebody else does there, who ends the stream at once.
            if !was_heard
                && let Some(known) = self.known().get_mut(&self.to)
                && known[0] == addr
            {
                known.rotate_left(1);
            }
            tracing::debug!(peer = self.to, %addr, %why, "raft stream ended");
            (self.report)(Delivery::Unreachable(self.to));
            tokio::time::sleep(RECONNECT_AFTER).await;
            // What waited meanwhile is old: raft sends it again if it still matters.
            while let Ok(lost) = queue.try_recv() {
                self.lost(&lost);
            }
        }
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<u64, Vec<String>>> {
        self.addresses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lost(&self, messages: &[Message]) {
        if has_snapshot(messages) {
            (self.report)(Delivery::Snapshot(self.to, false));
        }
    }

    /// Streams until something fails, and says what; `None`: we are shutting down.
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
                    return Some(format!("{ended:?}"));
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
                ended = &mut call => return Some(format!("{ended:?}")),
                next = queue.recv() => batch = next?,
            }
            // Whatever has gathered goes in one batch.
            while batch.len() < MAX_BATCH / 2
                && let Ok(more) = queue.try_recv()
            {
                batch.extend(more);
            }
            batch.truncate(MAX_BATCH);
        }
    }

    fn encode(&self, batch: &[Message]) -> pb::RaftBatch {
        let encoded = batch.iter().filter_map(|message| message.write_to_bytes().ok());
        pb::RaftBatch {
            cluster: self.cluster.to_bytes().to_vec().into(),
            from: self.own.0,
            to: self.to,
            messages: encoded.map(Into::into).collect(),
            control_addr: self.own_addr.clone(),
            software: Some(Software::current().into()),
        }
    }
}

/// Stops or resumes new connections to peers in this process. A development node that a drill cuts off filters its
/// open sockets, but a new connection could deliver a message before the filter reaches it.
pub fn suspend_connecting(suspended: bool) {
    CONNECTING_SUSPENDED.store(suspended, Ordering::Relaxed);
}

static CONNECTING_SUSPENDED: AtomicBool = AtomicBool::new(false);

async fn connect(addr: &str) -> Result<Channel, String> {
    if CONNECTING_SUSPENDED.load(Ordering::Relaxed) {
        return Err("cut off by a drill".into());
    }
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).map_err(|error| error.to_string())?;
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(CONNECT));
    connector.set_tcp_user_timeout(Some(UNHEARD));
    connector.set_keepalive(Some(UNHEARD));
    connector.set_keepalive_interval(Some(UNHEARD));
    let connected = endpoint.connect_timeout(LOOK_UP).connect_with_connector(connector).await;
    connected.map_err(|error| format!("{error:?}"))
}

/// Checks and decodes a batch that came for `own` in `cluster`.
///
/// # Errors
/// What is wrong with it: the stream is to be ended.
pub fn decode(cluster: ClusterId, own: NodeId, batch: &pb::RaftBatch) -> Result<Vec<Message>, String> {
    if batch.cluster[..] != cluster.to_bytes() {
        return Err(format!("this member belongs to cluster {cluster}"));
    }
    if batch.to != own.0 {
        return Err(format!("this is member {own}, the batch is for {}", batch.to));
    }
    if batch.messages.len() > MAX_BATCH {
        return Err(format!("{} messages, at most {MAX_BATCH} are allowed", batch.messages.len()));
    }
    let messages = batch.messages.iter().map(|bytes| {
        let message = Message::parse_from_bytes(bytes).map_err(|error| error.to_string())?;
        match message.from == batch.from {
            true => Ok(message),
            false => Err(format!("a message of {} in a batch of {}", message.from, batch.from)),
        }
    });
    messages.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_snapshot_for_which_there_is_no_room_is_told_as_lost() {
        // Its queue's task has no turn here.
        let transport =
            Transport::start(ClusterId::default(), NodeId(1), "", BTreeMap::from([(2, "a".to_owned())]), |_| ());
        let message = |kind| Message { to: 2, msg_type: kind, ..Message::default() };
        (0..QUEUE).for_each(|_| assert_eq!(transport.send(vec![message(MessageType::MsgHeartbeat)]), []));
        assert_eq!(transport.send(vec![message(MessageType::MsgHeartbeat)]), [Delivery::Unreachable(2)]);
        let lost = transport.send(vec![message(MessageType::MsgHeartbeat), message(MessageType::MsgSnapshot)]);
        assert_eq!(lost, [Delivery::Unreachable(2), Delivery::Snapshot(2, false)]);
    }

    #[tokio::test]
    async fn the_address_that_is_certain_is_tried_first_and_few_are_kept() {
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
    fn a_batch_is_taken_from_a_member_of_this_cluster_that_speaks_for_itself() {
        let (ours, theirs) = (ClusterId::from_bytes([1; 16]), ClusterId::from_bytes([2; 16]));
        let message = Message { from: 2, to: 1, ..Message::default() }.write_to_bytes().unwrap();
        for (cluster, from, taken) in [(ours, 2, true), (theirs, 2, false), (ours, 3, false)] {
            let batch = pb::RaftBatch {
                cluster: cluster.to_bytes().to_vec().into(),
                from,
                to: 1,
                messages: vec![message.clone().into()],
                control_addr: String::new(),
                software: None,
            };
            assert_eq!(decode(ours, NodeId(1), &batch).is_ok(), taken, "of member {from} of {cluster}");
        }
    }

    #[tokio::test]
    async fn a_snapshot_for_a_member_that_is_not_there_is_told_as_lost() {
        let (report, mut reports) = mpsc::unbounded_channel();
        let peers = BTreeMap::from([(2, "127.0.0.1:1".to_owned())]);
        let transport = Transport::start(ClusterId::default(), NodeId(1), "", peers, move |told| _ = report.send(told));
        let snapshot = || vec![Message { to: 2, msg_type: MessageType::MsgSnapshot, ..Message::default() }];
        let patience = Duration::from_secs(20);

        assert_eq!(transport.send(snapshot()), []);
        let told = tokio::time::timeout(patience, reports.recv()).await;
        assert_eq!(told, Ok(Some(Delivery::Snapshot(2, false))), "nobody listens there");
        assert_eq!(reports.recv().await, Some(Delivery::Unreachable(2)));
        // This one waits until the next attempt, and is too old by then.
        assert_eq!(transport.send(snapshot()), []);
        let told = tokio::time::timeout(patience, reports.recv()).await;
        assert_eq!(told, Ok(Some(Delivery::Snapshot(2, false))), "it was dropped");
    }

    #[tokio::test]
    async fn a_snapshot_that_has_left_is_told_though_its_receiver_never_answers() {
        // Takes connections, and says nothing.
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (report, mut reports) = mpsc::unbounded_channel();
        let peers = BTreeMap::from([(2, silent.local_addr().unwrap().to_string())]);
        let transport = Transport::start(ClusterId::default(), NodeId(1), "", peers, move |told| _ = report.send(told));
        let snapshot = Message { to: 2, msg_type: MessageType::MsgSnapshot, ..Message::default() };
        assert_eq!(transport.send(vec![snapshot]), []);
        let told = tokio::time::timeout(Duration::from_secs(20), reports.recv()).await;
        assert_eq!(told, Ok(Some(Delivery::Snapshot(2, true))), "raft sends it nothing else before it hears this");
    }

    #[test]
    fn a_batch_for_another_member_is_refused_so_that_its_sender_looks_elsewhere() {
        let cluster = ClusterId::from_bytes([1; 16]);
        for (to, taken) in [(1, true), (3, false)] {
            let message = Message { from: 2, to, ..Message::default() }.write_to_bytes().unwrap();
            let batch = pb::RaftBatch {
                cluster: cluster.to_bytes().to_vec().into(),
                from: 2,
                to,
                messages: vec![message.into()],
                control_addr: String::new(),
                software: None,
            };
            assert_eq!(decode(cluster, NodeId(1), &batch).is_ok(), taken, "for member {to}");
        }
    }
}
