//! One connection: decodes requests, queues replies and applies backpressure.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use proto::frame::{Encoded, FrameError, FrameReader, Header, Kind, Outgoing, PeerRole, Reply, Request};
use proto::id::{AttachId, VolumeId};
use tokio::io::AsyncReadExt;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::Notify;

use super::now_ms;
use super::shard::{ReplicaCell, Shard};
use crate::replica::ConnId;

/// Socket reads before the connection yields to other tasks.
const READS_PER_TURN: usize = 4;
/// The limit, in bytes, both for queued replies and for the payloads of requests in flight. At either limit, the
/// connection stops reading requests.
const MAX_QUEUED: usize = 32 << 20;
/// Smaller payloads are not counted. The 256 requests of an attach can hold 16 MiB of them.
const MIN_COUNTED_BYTES: usize = 64 << 10;
/// While the connection reads no requests it cannot see pings, so it sends a ping reply at this interval.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);
/// Attaches per connection. Further ones are answered `Busy`.
pub(super) const MAX_CHANNELS: usize = 256;

/// A connection that has completed its handshake.
pub(super) struct Conn {
    pub(super) id: ConnId,
    pub(super) role: PeerRole,
    pub(super) volume: VolumeId,
    pub(super) name: String,
    stream: OwnedWriteHalf,
    out: RefCell<Outgoing>,
    /// Payload bytes of each large request in flight, by channel and tag.
    large: RefCell<BTreeMap<(u32, u64), usize>>,
    large_bytes: Cell<usize>,
    wake: Notify,
    closing: Cell<bool>,
    /// The replica behind each channel.
    pub(super) channels: RefCell<BTreeMap<u32, Rc<ReplicaCell>>>,
    /// When the liveness of its attaches was last renewed.
    pub(super) renewed_ms: Cell<u64>,
}

impl Conn {
    pub(super) fn new(id: ConnId, role: PeerRole, volume: VolumeId, name: String, stream: OwnedWriteHalf) -> Self {
        Self {
            id,
            role,
            volume,
            name,
            stream,
            out: RefCell::default(),
            large: RefCell::default(),
            large_bytes: Cell::new(0),
            wake: Notify::new(),
            closing: Cell::new(false),
            channels: RefCell::default(),
            renewed_ms: Cell::new(now_ms()),
        }
    }

    /// Queues a reply; [`flush`](Self::flush) sends it.
    pub(super) fn push(&self, header: (u32, u64), frame: Encoded) {
        let might_read = self.may_read();
        if !self.large.borrow().is_empty()
            && let Some(bytes) = self.large.borrow_mut().remove(&header)
        {
            self.large_bytes.set(self.large_bytes.get() - bytes);
        }
        self.out.borrow_mut().push(frame);
        self.wake_if(!might_read && self.may_read());
    }

    /// At a limit the task sleeps without reading, so the code that frees room must wake it.
    fn wake_if(&self, due: bool) {
        if due {
            self.wake.notify_one();
        }
    }

    /// Counts the payload of a received request.
    fn count(&self, header: &Header, request: &Request) {
        let bytes = match request {
            Request::Read { count, .. } => *count as usize * proto::limits::BLOCK_SIZE as usize,
            _ => header.payload_len as usize,
        };
        if bytes >= MIN_COUNTED_BYTES {
            // A correct gateway never reuses a tag in flight. Duplicates count once.
            let before = self.large.borrow_mut().insert((header.channel, header.tag), bytes).unwrap_or_default();
            self.large_bytes.set(self.large_bytes.get() + bytes - before);
        }
    }

    /// Sends as much as the socket accepts. The connection's task sends the rest.
    pub(super) fn flush(&self) {
        let might_read = self.may_read();
        if self.send().is_err() {
            self.close();
        }
        self.wake_if(!self.out.borrow().is_empty() || !might_read && self.may_read());
    }

    /// Answers a ping that may be waiting behind unread requests.
    fn send_keepalive(&self) {
        self.push((0, 0), Reply::Done(Kind::Ping).encode(0, AttachId::default(), 0));
        self.flush();
    }

    /// Ends the connection's task.
    pub(super) fn close(&self) {
        self.closing.set(true);
        self.wake.notify_one();
    }

    fn send(&self) -> io::Result<()> {
        let mut out = self.out.borrow_mut();
        while !out.is_empty() {
            match out.write_with(|slices| self.stream.try_write_vectored(slices)) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(_) => {}
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        Ok(())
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
    #[error("invalid frame: {0}")]
    Frame(#[from] FrameError),
    #[error("closed by the peer")]
    Closed,
    #[error("closed by this node")]
    Closing,
}

/// Serves a connection until it ends. `reader` holds the bytes that followed the handshake.
pub(super) async fn serve(shard: Shard, conn: Rc<Conn>, incoming: OwnedReadHalf, reader: FrameReader) {
    let end = run(&shard, &conn, incoming, reader).await;
    let (volume, peer) = (conn.volume, &conn.name);
    match end {
        End::Frame(error) => tracing::warn!(%volume, peer, %error, "invalid frame; closing the connection"),
        other => tracing::debug!(%volume, peer, end = %other, "connection ended"),
    }
    shard.lost(&conn);
}

async fn run(shard: &Shard, conn: &Rc<Conn>, mut incoming: OwnedReadHalf, mut reader: FrameReader) -> End {
    let mut requests = Vec::new();
    let mut reads = 0;
    loop {
        // On the first pass, these are the requests that followed the handshake.
        if let Err(end) = take_all(shard, conn, &mut reader, &mut requests) {
            return end;
        }
        reads += 1;
        if reads % READS_PER_TURN == 0 {
            // Let the thread's other sockets and disks make progress.
            tokio::task::yield_now().await;
        }
        loop {
            if conn.closing.get() {
                return End::Closing;
            }
            // Tokio treats a short read as a drained socket, which saves the system call that would return `EAGAIN`.
            tokio::select! {
                biased;
                read = async { incoming.read_buf(&mut reader.space()).await }, if conn.may_read() => match read {
                    Ok(0) => return End::Closed,
                    Ok(_) => break,
                    Err(error) => return error.into(),
                },
                ready = conn.stream.writable(), if !conn.out.borrow().is_empty() => {
                    if let Err(error) = ready.and_then(|()| conn.send()) {
                        return error.into();
                    }
                }
                () = conn.wake.notified() => {}
                // Queued replies already show that the node is alive.
                () = async { tokio::time::sleep(KEEPALIVE_INTERVAL).await },
                    if conn.role == PeerRole::Gateway && !conn.may_read() && conn.out.borrow().is_empty() =>
                {
                    conn.send_keepalive();
                }
            }
        }
    }
}

/// Passes all complete requests to the shard in one batch. Requests that precede an invalid frame are still served.
fn take_all(
    shard: &Shard,
    conn: &Rc<Conn>,
    reader: &mut FrameReader,
    requests: &mut Vec<(Header, Request)>,
) -> Result<(), End> {
    let ended = loop {
        match reader.request() {
            Ok(Some((header, request))) => {
                conn.count(&header, &request);
                requests.push((header, request));
            }
            Ok(None) => break Ok(()),
            Err(error) => break Err(error.into()),
        }
    };
    if !requests.is_empty() {
        shard.requests(conn, requests);
    }
    ended
}

#[cfg(test)]
mod tests {
    use proto::id::BlockIndex;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn dropping_below_the_limit_wakes_the_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (near, far) = tokio::join!(TcpStream::connect(listener.local_addr().unwrap()), listener.accept());
        let (_incoming, outgoing) = near.unwrap().into_split();
        let conn = Conn::new(ConnId(1), PeerRole::Gateway, VolumeId::default(), "a gateway".into(), outgoing);
        let read = Request::Read { block: BlockIndex(0), count: 256 };
        for tag in 0..32 {
            let frame = read.encode(1, AttachId::default(), tag);
            conn.count(&Header::decode(frame.head.first_chunk().unwrap()).unwrap(), &read);
        }
        assert!(!conn.may_read());
        conn.send_keepalive();
        let (mut reader, mut far) = (FrameReader::default(), far.unwrap().0);
        far.read_buf(&mut reader.space()).await.unwrap();
        assert_eq!(reader.reply().unwrap().expect("a whole one").1, Reply::Done(Kind::Ping));
        assert!(!conn.may_read());
        let refused = Reply::Failed { kind: proto::frame::Kind::Read, code: proto::frame::Code::Busy, block: 0 };
        conn.push((1, 0), refused.encode(1, AttachId::default(), 0));
        conn.flush();
        assert!(conn.may_read());
        tokio::time::timeout(Duration::from_secs(5), conn.wake.notified()).await.expect("the task was not woken");
        // A request that reuses a tag in flight, with a different length.
        let read = Request::Read { block: BlockIndex(0), count: 64 };
        let frame = read.encode(1, AttachId::default(), 1);
        conn.count(&Header::decode(frame.head.first_chunk().unwrap()).unwrap(), &read);
        (0..32).for_each(|tag| conn.push((1, tag), refused.encode(1, AttachId::default(), tag)));
        assert_eq!(conn.large_bytes.get(), 0);
    }

    #[tokio::test]
    async fn r11_a_peer_that_reads_no_replies_gets_backpressure() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (near, _far) = tokio::join!(TcpStream::connect(listener.local_addr().unwrap()), listener.accept());
        let (_incoming, outgoing) = near.unwrap().into_split();
        let conn = Conn::new(ConnId(1), PeerRole::Gateway, VolumeId::default(), "a gateway".into(), outgoing);
        let data = bytes::Bytes::from(vec![0; 1 << 20]);
        let answer = Reply::Read { block: BlockIndex(0), sums: proto::frame::block_sums(&data), data };
        (0..32).for_each(|tag| conn.push((1, tag), answer.encode(1, AttachId::default(), tag)));
        assert!(!conn.may_read());
    }
}
