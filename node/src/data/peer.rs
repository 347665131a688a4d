//! Sends copies to other nodes, over one connection per peer and volume that is opened on demand.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use proto::frame::{Capabilities, Code, CopyTarget, FrameError, FrameReader, Kind, Outgoing, PeerRole, Reply, Request};
use proto::id::{AttachId, ClusterId, VolumeId};
use proto::limits::MAX_MIRRORS;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::shard::{ReplicaCell, Shard};
use crate::replica::{CopyError, CopyToken, MAX_COPIES_OUT};

/// The timeout for connecting, including the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a peer may take to answer a copy.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// An idle connection is closed after this time.
const IDLE: Duration = Duration::from_secs(30);
/// Copies queued or in flight to one peer, for all mirrors of a volume. Further ones fail as unreachable.
const MAX_COPIES: usize = MAX_MIRRORS * MAX_COPIES_OUT;
/// Copies are batched into writes of up to this many bytes, because most are a single block.
const BATCH_BYTES: usize = 64 << 10;

/// A queued copy, and the core that waits for its result.
struct Copy {
    cell: Rc<ReplicaCell>,
    generation: u64,
    token: CopyToken,
    attach: AttachId,
    request: Request,
}

/// A copy in flight, and the core that waits for its result.
struct Sent {
    cell: Rc<ReplicaCell>,
    generation: u64,
    token: CopyToken,
    until: Instant,
}

/// One peer, for one volume.
#[derive(Default)]
pub(super) struct Peer {
    queue: RefCell<VecDeque<Copy>>,
    sent: RefCell<BTreeMap<u64, Sent>>,
    next_tag: Cell<u64>,
    wake: Notify,
}

impl Peer {
    /// The deadline of the oldest copy in flight. Deadlines rise with tags.
    fn oldest(&self) -> Option<Instant> {
        self.sent.borrow().first_key_value().map(|(_, sent)| sent.until)
    }

    fn is_heard(&self) -> Result<(), PeerError> {
        match self.oldest() {
            Some(until) if until <= Instant::now() => Err(PeerError::Silent),
            _ => Ok(()),
        }
    }
}

/// The peers of a shard.
#[derive(Default)]
pub(super) struct Peers {
    peers: BTreeMap<(String, VolumeId), Rc<Peer>>,
}

impl Peers {
    /// Queues a copy. Returns false if the queue is full.
    pub(super) fn send(
        &mut self,
        shard: &Shard,
        cluster: ClusterId,
        volume: VolumeId,
        cell: &Rc<ReplicaCell>,
        generation: u64,
        to: CopyTarget,
        token: CopyToken,
        request: Request,
    ) -> bool {
        let key = (to.addr.clone(), volume);
        let peer = self.peers.entry(key.clone()).or_insert_with(|| {
            let peer = Rc::<Peer>::default();
            tokio::task::spawn_local(run(shard.clone(), cluster, key, peer.clone()));
            peer
        });
        if peer.queue.borrow().len() + peer.sent.borrow().len() >= MAX_COPIES {
            return false;
        }
        let copy = Copy { cell: cell.clone(), generation, token, attach: to.attach, request };
        peer.queue.borrow_mut().push_back(copy);
        peer.wake.notify_one();
        true
    }

    fn forget(&mut self, key: &(String, VolumeId)) {
        self.peers.remove(key);
    }
}

#[derive(Debug, thiserror::Error)]
enum PeerError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("invalid frame: {0}")]
    Frame(#[from] FrameError),
    #[error("cannot connect within {} s", CONNECT_TIMEOUT.as_secs())]
    Connect,
    #[error("no reply for {} s", REPLY_TIMEOUT.as_secs())]
    Silent,
    #[error("the peer refused the connection: {0:?}")]
    Refused(Code),
    #[error("the peer closed the connection")]
    Closed,
}

/// Connects, and sends until the connection is idle or fails. Then fails the remaining copies.
async fn run(shard: Shard, cluster: ClusterId, key: (String, VolumeId), peer: Rc<Peer>) {
    let ended = async {
        let (mut stream, mut reader) = connect(cluster, &key).await?;
        serve(&shard, &mut stream, &mut reader, &peer).await
    }
    .await;
    if let Err(error) = ended {
        tracing::warn!(addr = %key.0, volume = %key.1, %error, "copies to this peer failed");
    }
    // From here on, a new copy opens a new connection.
    shard.peers(|peers| peers.forget(&key));
    let mut lost: Vec<(Rc<ReplicaCell>, u64, CopyToken)> = Vec::new();
    lost.extend(std::mem::take(&mut *peer.sent.borrow_mut()).into_values().map(|s| (s.cell, s.generation, s.token)));
    lost.extend(peer.queue.borrow_mut().drain(..).map(|c| (c.cell, c.generation, c.token)));
    shard
        .copies_ended(lost.into_iter().map(|(cell, g, token)| (cell, g, token, Err(CopyError::Unreachable))).collect());
}

async fn connect(cluster: ClusterId, key: &(String, VolumeId)) -> Result<(TcpStream, FrameReader), PeerError> {
    let greeted = async {
        let mut stream = TcpStream::connect(&key.0).await?;
        proto::socket::tune(&stream)?;
        let hello = Request::Hello { role: PeerRole::Node, cluster, volume: key.1, name: "a node".to_owned() };
        stream.write_all(&hello.encode(0, AttachId::default(), 0).head).await?;
        let mut reader = FrameReader::default();
        loop {
            if stream.read_buf(&mut reader.space()).await? == 0 {
                return Err(PeerError::Closed);
            }
            match reader.reply()? {
                Some((header, Reply::Done(Kind::Hello))) => {
                    tracing::debug!(addr = %key.0, capabilities = ?Capabilities::negotiate(&header), "connected to a peer");
                    return Ok((stream, reader));
                }
                Some((_, Reply::Failed { code, .. })) => return Err(PeerError::Refused(code)),
                Some(_) => return Err(FrameError::Malformed("unexpected reply to the handshake").into()),
                None => {}
            }
        }
    };
    tokio::time::timeout(CONNECT_TIMEOUT, greeted).await.unwrap_or(Err(PeerError::Connect))
}

/// Returns when the connection has been idle for [`IDLE`].
async fn serve(shard: &Shard, stream: &mut TcpStream, reader: &mut FrameReader, peer: &Peer) -> Result<(), PeerError> {
    let (mut incoming, mut outgoing) = stream.split();
    let mut used = Instant::now();
    loop {
        let until = peer.oldest();
        let idle = used + IDLE;
        if !peer.queue.borrow().is_empty() {
            used = Instant::now();
            // Keep reading while sending is blocked, or both sides could deadlock.
            tokio::select! {
                sent = send_queued(&mut outgoing, peer) => sent?,
                failed = read_forever(shard, &mut incoming, reader, peer) => failed?,
            }
            continue;
        }
        tokio::select! {
            failed = read_forever(shard, &mut incoming, reader, peer) => failed?,
            () = peer.wake.notified() => {}
            () = tokio::time::sleep_until(until.unwrap_or(idle)) => {
                if peer.queue.borrow().is_empty() && peer.sent.borrow().is_empty() && Instant::now() >= idle {
                    return Ok(());
                }
                peer.is_heard()?;
            }
        }
    }
}

/// Sends queued copies, including those added meanwhile. If the network is the bottleneck, this may never return.
async fn send_queued(stream: &mut WriteHalf<'_>, peer: &Peer) -> Result<(), PeerError> {
    let mut frames = Outgoing::default();
    while !peer.queue.borrow().is_empty() {
        peer.is_heard()?;
        let until = Instant::now() + REPLY_TIMEOUT;
        while frames.bytes() < BATCH_BYTES {
            let Some(Copy { cell, generation, token, attach, request }) = peer.queue.borrow_mut().pop_front() else {
                break;
            };
            let tag = peer.next_tag.get() + 1;
            peer.next_tag.set(tag);
            frames.push(request.encode(0, attach, tag));
            peer.sent.borrow_mut().insert(tag, Sent { cell, generation, token, until });
        }
        while !frames.is_empty() {
            tokio::time::timeout_at(until, stream.writable()).await.map_err(|_| PeerError::Silent)??;
            match frames.write_with(|slices| stream.try_write_vectored(slices)) {
                Ok(_) => {}
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                Err(e) => return Err(e.into()),
            }
        }
    }
    Ok(())
}

async fn read_forever(
    shard: &Shard,
    stream: &mut ReadHalf<'_>,
    reader: &mut FrameReader,
    peer: &Peer,
) -> Result<(), PeerError> {
    loop {
        if stream.read_buf(&mut reader.space()).await? == 0 {
            return Err(PeerError::Closed);
        }
        // Replies that precede an invalid frame still count.
        let mut ended = Vec::new();
        let bad: Option<FrameError> = loop {
            let (header, reply) = match reader.reply() {
                Ok(Some(answer)) => answer,
                Ok(None) => break None,
                Err(error) => break Some(error),
            };
            let result = match reply {
                Reply::Done(Kind::CopyWrite) => Ok(()),
                Reply::Failed { code, .. } => Err(CopyError::Refused(code)),
                _ => break Some(FrameError::Malformed("reply of the wrong kind")),
            };
            let Some(Sent { cell, generation, token, .. }) = peer.sent.borrow_mut().remove(&header.tag) else {
                break Some(FrameError::Malformed("reply with an unknown tag"));
            };
            ended.push((cell, generation, token, result));
        };
        shard.copies_ended(ended);
        if let Some(error) = bad {
            return Err(error.into());
        }
    }
}
