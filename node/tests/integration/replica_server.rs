//! The data plane as a whole: frames over TCP to replicas in files, through both disk engines.

mod mirror_threads;
mod snapshots;

use std::cell::RefCell;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use client::block::{BlockDevice, BlockOutcome, BlockRequest, CompletionSink, DeviceInfo};
use client::mirror::{FaultReason, MirrorConfig, ReplicaDef, Standing};
use client::volume::{Stripe, Volume, VolumeCommand, VolumeConfig};
use node::data::{
    DataConfig, DataPlane, PoolPlace, PoolSpec, ReplicaProblem, ReplicaSpec, ReplicaState,
};
use node::replica::layout::Layout;
use node::replica::{DiskError, DiskIo, FileKind, OpenError, block_hash};
use node::store::{EngineKind, FileProblem, MemPool};
use proto::frame::*;
use proto::id::*;
use tokio::sync::mpsc;
use uuid::Uuid;

use crate::ports::ReservedPort;

const SIZE: u64 = 8 << 20;
const B: usize = 4096;

fn id(n: u128) -> Uuid {
    Uuid::from_u128(n)
}

fn spec(replica: u128) -> ReplicaSpec {
    ReplicaSpec {
        cluster: ClusterId(id(1)),
        volume: VolumeId(id(2)),
        mirror: MirrorId(id(3)),
        replica: ReplicaId(id(replica)),
        pool: "p".to_owned(),
        size_bytes: SIZE,
        all_dirty: false,
        descriptor: Default::default(),
        layout: Default::default(),
    }
}

fn attach_id(epoch: u64, attach: u64) -> AttachId {
    AttachId {
        epoch: Epoch(epoch),
        attach: AttachNo(attach),
    }
}

fn config(place: PoolPlace, engine: EngineKind, incarnation: u64) -> DataConfig {
    DataConfig {
        listener: TcpListener::bind("127.0.0.1:0").unwrap(),
        cluster: ClusterId(id(1)),
        node: NodeId(1),
        incarnation: Incarnation(incarnation),
        pools: vec![PoolSpec {
            name: "p".to_owned(),
            place,
            capacity: None,
        }],
        threads: Some(2),
        engine,
    }
}

async fn start_in(place: PoolPlace, engine: EngineKind, incarnation: u64) -> DataPlane {
    DataPlane::start(config(place, engine, incarnation))
        .await
        .unwrap()
}

async fn start(dir: &Path, engine: EngineKind) -> DataPlane {
    start_in(PoolPlace::Directory(dir.to_owned()), engine, 1).await
}

/// A gateway or a peer node that speaks the replica protocol.
struct Client {
    stream: TcpStream,
    tag: u64,
    attach: AttachId,
}

#[derive(Debug)]
struct Closed;

impl Client {
    fn raw(plane: &DataPlane) -> TcpStream {
        let stream = TcpStream::connect(plane.addr()).unwrap();
        stream.set_nodelay(true).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(10)))
            .unwrap();
        stream
    }

    fn connect(plane: &DataPlane, role: PeerRole) -> Self {
        let mut client = Self {
            stream: Self::raw(plane),
            tag: 0,
            attach: AttachId::default(),
        };
        let hello = Request::Hello {
            role,
            cluster: ClusterId(id(1)),
            volume: VolumeId(id(2)),
            name: "test".to_owned(),
        };
        assert_eq!(client.ask(hello).unwrap(), Reply::Done(Kind::Hello));
        client
    }

    fn gateway(plane: &DataPlane) -> Self {
        Self::connect(plane, PeerRole::Gateway)
    }

    fn send(&mut self, request: &Request) -> u64 {
        self.tag += 1;
        let frame = request.encode(1, self.attach, self.tag);
        let mut bytes = frame.head.chain(frame.payload);
        let bytes = bytes.copy_to_bytes(bytes.remaining());
        self.stream.write_all(&bytes).unwrap();
        self.tag
    }

    /// Skips the keepalives, which a node sends whenever it has been slow to reply.
    fn receive(&mut self) -> Result<(u64, Reply), Closed> {
        match self.receive_frame()? {
            (0, Reply::Done(Kind::Ping)) => self.receive(),
            reply => Ok(reply),
        }
    }

    fn receive_frame(&mut self) -> Result<(u64, Reply), Closed> {
        let mut head = [0; HEADER_LEN];
        if let Err(e) = self.stream.read_exact(&mut head) {
            assert_ne!(e.kind(), ErrorKind::WouldBlock, "no answer");
            return Err(Closed);
        }
        let header = Header::decode(&head).unwrap();
        assert!(header.is_reply);
        let mut body = vec![0; header.body_len as usize];
        self.stream.read_exact(&mut body).unwrap();
        let mut payload = vec![0; header.payload_len as usize];
        self.stream.read_exact(&mut payload).unwrap();
        Ok((
            header.tag,
            Reply::decode(&header, &body, payload.into()).unwrap(),
        ))
    }

    fn ask(&mut self, request: Request) -> Result<Reply, Closed> {
        let tag = self.send(&request);
        let (answered, reply) = self.receive()?;
        assert_eq!(answered, tag);
        Ok(reply)
    }

    fn done(&mut self, request: Request) {
        let kind = request.kind();
        assert_eq!(self.ask(request).unwrap(), Reply::Done(kind));
    }

    fn attach(&mut self, replica: u128, attach: AttachId) -> Reply {
        self.attach = attach;
        let request = Request::Attach {
            replica: ReplicaId(id(replica)),
            mirror: MirrorId(id(3)),
            lease_ms: 60_000,
            set: SetView::default(),
        };
        self.ask(request).unwrap()
    }

    fn attached(plane: &DataPlane, replica: u128, attach: AttachId) -> (Self, AttachInfo) {
        let mut client = Self::gateway(plane);
        match client.attach(replica, attach) {
            Reply::Attached(info) => (client, info),
            other => panic!("{other:?}"),
        }
    }

    fn bytes(&mut self, block: u64, count: u32) -> Result<Bytes, Code> {
        match self
            .ask(Request::Read {
                block: BlockIndex(block),
                count,
            })
            .unwrap()
        {
            Reply::Read { data, sums, .. } => {
                assert_eq!(block_sums(&data), sums);
                Ok(data)
            }
            Reply::Failed { code, .. } => Err(code),
            other => panic!("{other:?}"),
        }
    }
}

fn pattern(count: usize, seed: u64) -> Bytes {
    (0..count * B / 8)
        .flat_map(|i| {
            (seed << 32 | i as u64)
                .wrapping_mul(0x9e37_79b9_7f4a_7c15)
                .to_le_bytes()
        })
        .collect()
}

fn write(block: u64, data: &Bytes) -> Request {
    Request::Write {
        block: BlockIndex(block),
        fua: false,
        sums: block_sums(data),
        data: data.clone(),
    }
}

fn code(reply: Reply) -> Code {
    match reply {
        Reply::Failed { code, .. } => code,
        other => panic!("{other:?}"),
    }
}

const ENGINES: [EngineKind; 2] = [EngineKind::Blocking, EngineKind::IoUring];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn written_data_survives_a_restart() {
    for engine in ENGINES {
        let dir = tempfile::tempdir().unwrap();
        let plane = start(dir.path(), engine).await;
        plane.create_replica(spec(10)).await.unwrap();
        plane
            .create_replica(spec(10))
            .await
            .expect("creation is idempotent");
        let (mut client, info) = Client::attached(&plane, 10, attach_id(1, 1));
        assert_eq!(
            (info.dirty, info.blocks, info.rebuilt),
            (0, SIZE / B as u64, false)
        );
        let small = pattern(1, 1);
        let large = pattern(256, 2);
        client.done(write(3, &small));
        client.done(write(512, &large));
        client.done(Request::Discard {
            block: BlockIndex(600),
            count: 10,
        });
        client.done(Request::Ping);
        client.done(Request::Flush { flush: FlushNo(1) });
        assert_eq!(client.bytes(3, 1).unwrap(), small);
        assert_eq!(client.bytes(512, 88).unwrap(), large[..88 * B]);
        assert!(client.bytes(600, 10).unwrap().iter().all(|b| *b == 0));
        let Reply::Hashes(hashes) = client
            .ask(Request::Hashes {
                block: BlockIndex(512),
                count: 256,
                key: [1; 32],
            })
            .unwrap()
        else {
            panic!()
        };
        assert_eq!(hashes[0].hash, block_hash(&[1; 32], &large[..B]));
        assert!(hashes.iter().all(|h| h.intact && h.readable));
        let entries = [0, 2]
            .map(|r| CleanEntry {
                region: RegionIndex(r),
                flush: FlushNo(1),
            })
            .to_vec();
        client.done(Request::Clean {
            clean: CleanNo(1),
            entries,
        });
        client.done(write(3, &pattern(1, 3)));
        plane.shutdown().await;
        assert!(client.receive().is_err(), "the connection is closed");

        let again = start_in(PoolPlace::Directory(dir.path().to_owned()), engine, 2).await;
        again.open_replica(spec(10), || false).await.unwrap();
        let (mut client, info) = Client::attached(&again, 10, attach_id(1, 2));
        assert_eq!(
            (info.held, info.incarnation),
            (AttachId::default(), Incarnation(2)),
            "it has restarted"
        );
        assert_eq!(
            (info.dirty, info.suspect, info.set.clean),
            (1, 1, CleanNo(1))
        );
        assert_eq!(client.bytes(512, 88).unwrap(), large[..88 * B]);
        // A block written after the last flush may be old, new or flagged.
        let last = client.bytes(3, 1);
        assert!(
            matches!(&last, Ok(b) if *b == small || *b == pattern(1, 3))
                || last == Err(Code::Checksum)
        );
        // A mirror's block has the same offset in the data file.
        let path = dir.path().join(format!("{}.data", id(10)));
        assert_eq!(
            std::fs::read(path).unwrap()[512 * B..600 * B],
            large[..88 * B]
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_requests_are_all_answered() {
    for engine in ENGINES {
        let dir = tempfile::tempdir().unwrap();
        let plane = start(dir.path(), engine).await;
        plane.create_replica(spec(10)).await.unwrap();
        let (mut client, _) = Client::attached(&plane, 10, attach_id(1, 1));
        let blocks: Vec<Bytes> = (0..200).map(|i| pattern(1, i)).collect();
        let mut waiting: Vec<u64> = (0..200)
            .map(|i| client.send(&write(i * 10, &blocks[i as usize])))
            .collect();
        waiting.push(client.send(&write(2000, &pattern(40, 7))));
        waiting.push(client.send(&Request::Flush { flush: FlushNo(1) }));
        while !waiting.is_empty() {
            let (tag, reply) = client.receive().unwrap();
            assert!(matches!(reply, Reply::Done(_)), "{reply:?}");
            waiting.retain(|t| *t != tag);
        }
        for i in 0..200 {
            assert_eq!(client.bytes(i * 10, 1).unwrap(), blocks[i as usize]);
        }
    }
}

/// A replica in memory with every other block of its first region written. Each read blocks the
/// thread: for `region` within that region, and for `behind` beyond it. Also returns the request
/// that hashes the region, in 128 pieces.
async fn scattered(region: Duration, behind: Duration) -> (DataPlane, Client, Request) {
    let pool = MemPool::default();
    let plane = start_in(PoolPlace::Memory(pool.clone()), EngineKind::Blocking, 1).await;
    plane.create_replica(spec(10)).await.unwrap();
    let (mut client, _) = Client::attached(&plane, 10, attach_id(1, 1));
    for block in (0..=256).step_by(2) {
        client.done(write(block, &pattern(1, block)));
    }
    pool.set_fault(Some(Arc::new(move |io: &DiskIo| {
        if let DiskIo::Read {
            file: FileKind::Data,
            offset,
            ..
        } = io
        {
            std::thread::sleep(if *offset < 1 << 20 { region } else { behind });
        }
        None
    })));
    (
        plane,
        client,
        Request::Hashes {
            block: BlockIndex(0),
            count: 256,
            key: [1; 32],
        },
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_are_answered_while_a_region_is_hashed() {
    let (_plane, mut client, hashes) = scattered(Duration::from_millis(20), Duration::ZERO).await;
    let tag = client.send(&hashes);
    for _ in 0..3 {
        assert_eq!(client.bytes(256, 1).unwrap(), pattern(1, 256));
    }
    assert!(matches!(client.receive().unwrap(), (of, Reply::Hashes(_)) if of == tag));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hashes_get_their_share_of_a_thread_that_is_always_busy() {
    let (_plane, mut client, hashes) =
        scattered(Duration::from_micros(100), Duration::from_millis(200)).await;
    let read = Request::Read {
        block: BlockIndex(256),
        count: 1,
    };
    client.send(&read);
    let tag = client.send(&hashes);
    let answered = (0..60).any(|_| {
        // This request arrives while the thread is busy with the previous one.
        std::thread::sleep(Duration::from_millis(50));
        client.send(&read);
        client.receive().unwrap().0 == tag
    });
    assert!(answered, "hashing got only one piece per turn");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_can_be_taken_over_and_deleted_while_it_is_hashed() {
    let (plane, mut old, hashes) = scattered(Duration::from_millis(20), Duration::ZERO).await;
    old.send(&hashes);
    old.done(Request::Ping);
    let (mut new, _) = Client::attached(&plane, 10, attach_id(2, 1));
    new.send(&hashes);
    new.done(Request::Ping);
    plane
        .delete_replica(spec(10).volume, spec(10).replica, "p", true)
        .await
        .unwrap();
    assert_eq!(
        code(Client::gateway(&plane).attach(10, attach_id(3, 1))),
        Code::UnknownReplica
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_go_from_node_to_node() {
    for engine in ENGINES {
        let from_dir = tempfile::tempdir().unwrap();
        let to_dir = tempfile::tempdir().unwrap();
        let from = start(from_dir.path(), engine).await;
        let to = start(to_dir.path(), engine).await;
        from.create_replica(spec(10)).await.unwrap();
        to.create_replica(spec(11)).await.unwrap();
        let (mut source, _) = Client::attached(&from, 10, attach_id(1, 1));
        let (mut target, _) = Client::attached(&to, 11, attach_id(1, 2));
        let data = pattern(256, 5);
        source.done(write(256, &data));
        target.done(write(300, &pattern(10, 6)));
        source.done(Request::Discard {
            block: BlockIndex(300),
            count: 5,
        });
        let copy = |attach, addr: String| Request::CopyTo {
            block: BlockIndex(256),
            blocks: [u64::MAX, 0b11, 0, 0],
            target: CopyTarget {
                addr,
                replica: ReplicaId(id(11)),
                attach,
            },
        };
        source.done(copy(attach_id(1, 2), to.addr().to_string()));
        assert_eq!(target.bytes(256, 44).unwrap(), data[..44 * B]);
        assert!(target.bytes(300, 5).unwrap().iter().all(|b| *b == 0));
        assert_eq!(target.bytes(305, 17).unwrap(), data[49 * B..66 * B]);
        assert!(
            target.bytes(322, 1).unwrap().iter().all(|b| *b == 0),
            "not named, not copied"
        );
        // The copy names an attach that the destination does not have.
        assert_eq!(
            code(
                source
                    .ask(copy(attach_id(1, 1), to.addr().to_string()))
                    .unwrap()
            ),
            Code::PeerRefused
        );
        let nobody = ReservedPort::new();
        assert_eq!(
            code(
                source
                    .ask(copy(attach_id(1, 2), nobody.addr().to_string()))
                    .unwrap()
            ),
            Code::PeerUnreachable
        );
        // The destination restarts at another address.
        to.shutdown().await;
        assert_eq!(
            code(
                source
                    .ask(copy(attach_id(1, 2), to.addr().to_string()))
                    .unwrap()
            ),
            Code::PeerUnreachable
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newer_attach_fences_the_older_gateway() {
    let dir = tempfile::tempdir().unwrap();
    let plane = start(dir.path(), EngineKind::Auto).await;
    plane.create_replica(spec(10)).await.unwrap();
    let (mut old, _) = Client::attached(&plane, 10, attach_id(1, 1));
    old.done(write(0, &pattern(1, 1)));
    let (mut new, info) = Client::attached(&plane, 10, attach_id(2, 1));
    assert_eq!((info.held, info.stored_epoch), (attach_id(1, 1), Epoch(1)));
    for request in [
        write(0, &pattern(1, 9)),
        Request::Read {
            block: BlockIndex(0),
            count: 1,
        },
    ] {
        let kind = request.kind();
        let refused = Reply::Failed {
            kind,
            code: Code::Superseded,
            block: 2,
        };
        assert_eq!(old.ask(request).unwrap(), refused);
    }
    assert_eq!(code(old.attach(10, attach_id(1, 2))), Code::Superseded);
    assert_eq!(new.bytes(0, 1).unwrap(), pattern(1, 1));
    // Closing the connection ends the attach.
    drop(new);
    let (mut third, info) = Client::attached(&plane, 10, attach_id(2, 2));
    assert_eq!(info.held, attach_id(2, 1));
    third.done(Request::Detach);
    assert_eq!(third.bytes(0, 1), Err(Code::NotAttached));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_frame_closes_only_its_connection() {
    let dir = tempfile::tempdir().unwrap();
    let plane = start(dir.path(), EngineKind::Auto).await;
    plane.create_replica(spec(10)).await.unwrap();
    let (mut good, _) = Client::attached(&plane, 10, attach_id(1, 1));
    let hello = |cluster| Request::Hello {
        role: PeerRole::Gateway,
        cluster: ClusterId(id(cluster)),
        volume: VolumeId(id(2)),
        name: String::new(),
    };
    let encoded = |request: &Request| request.encode(1, attach_id(1, 1), 1).head.to_vec();
    let closes = |mut stream: TcpStream, bytes: &[u8]| {
        // The node may close the connection before it has read everything.
        let _ = stream.write_all(bytes);
        let mut rest = Vec::new();
        let ended = stream.read_to_end(&mut rest);
        assert!(
            !matches!(&ended, Err(e) if e.kind() == ErrorKind::WouldBlock),
            "still open"
        );
        rest
    };
    // Before the handshake.
    let mut flipped = encoded(&hello(1));
    flipped[20] ^= 1;
    let mut spoiled = encoded(&hello(1));
    *spoiled.last_mut().unwrap() ^= 1;
    for bytes in [
        &b"GET / HTTP/1.1\r\n\r\n".repeat(8)[..],
        &flipped,
        &spoiled,
        &encoded(&Request::Ping),
    ] {
        assert!(closes(Client::raw(&plane), bytes).is_empty());
    }
    let refused = closes(Client::raw(&plane), &encoded(&hello(5)));
    let header = Header::decode(refused[..HEADER_LEN].try_into().unwrap()).unwrap();
    assert_eq!(
        (header.kind, header.code),
        (Kind::Hello, Code::UnknownReplica as u32)
    );
    // After the handshake.
    let mut too_long = Header {
        kind: Kind::Write,
        is_reply: false,
        flags: 0,
        channel: 1,
        code: 0,
        tag: 1,
        attach: attach_id(1, 1),
        block: 0,
        count: 1,
        body_len: 0,
        payload_len: u32::MAX,
    };
    let huge = too_long.encode();
    too_long.payload_len = 0;
    too_long.count = 300;
    let many = too_long.encode();
    for bytes in [
        &huge[..],
        &many[..],
        &flipped,
        &spoiled,
        &Reply::Done(Kind::Read).encode(1, attach_id(1, 1), 1).head,
    ] {
        let client = Client::gateway(&plane);
        assert!(closes(client.stream, bytes).is_empty());
    }
    // An invalid request in a valid frame is only refused.
    let mut client = Client::gateway(&plane);
    assert_eq!(client.bytes(0, 1), Err(Code::NotAttached));
    assert_eq!(
        code(client.attach(99, attach_id(1, 1))),
        Code::UnknownReplica
    );
    assert_eq!(code(client.ask(hello(1)).unwrap()), Code::Invalid);
    let copy = Request::CopyWrite {
        replica: ReplicaId(id(10)),
        block: BlockIndex(0),
        count: 1,
        sums: vec![],
        data: Bytes::new(),
    };
    assert_eq!(
        code(client.ask(copy).unwrap()),
        Code::Invalid,
        "gateways send no copies"
    );
    let mut peer = Client::connect(&plane, PeerRole::Node);
    assert_eq!(
        code(peer.attach(10, attach_id(9, 1))),
        Code::Invalid,
        "nodes don't attach"
    );
    good.done(write(0, &pattern(1, 1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_requests_than_allowed_close_the_connection() {
    let place = MemPool::default();
    let plane = start_in(PoolPlace::Memory(place.clone()), EngineKind::Blocking, 1).await;
    plane.create_replica(spec(10)).await.unwrap();
    let (mut client, _) = Client::attached(&plane, 10, attach_id(1, 1));
    // The page cache would answer as fast as requests arrive, so send them all at once without
    // reading.
    let mut bytes = Vec::new();
    for tag in 0..=proto::limits::MAX_ATTACH_IN_FLIGHT as u64 {
        let copy = Request::CopyTo {
            block: BlockIndex(0),
            blocks: [1, 0, 0, 0],
            target: CopyTarget {
                addr: "192.0.2.1:9".to_owned(),
                replica: ReplicaId(id(1)),
                attach: attach_id(1, 1),
            },
        };
        bytes.extend_from_slice(&copy.encode(1, attach_id(1, 1), tag).head);
    }
    client.stream.write_all(&bytes).unwrap();
    while client.receive().is_ok() {}
    let (_, info) = Client::attached(&plane, 10, attach_id(1, 2));
    assert_eq!(info.held, attach_id(1, 1));
}

fn damage(dir: &Path, replica: u128, suffix: &str, change: impl FnOnce(&mut Vec<u8>)) {
    let path = dir.join(format!("{}.{suffix}", id(replica)));
    let mut bytes = std::fs::read(&path).unwrap();
    change(&mut bytes);
    std::fs::write(&path, bytes).unwrap();
}

async fn made(dir: &Path) {
    let plane = start(dir, EngineKind::Auto).await;
    plane.create_replica(spec(10)).await.unwrap();
    let (mut client, _) = Client::attached(&plane, 10, attach_id(3, 1));
    client.done(write(0, &pattern(4, 1)));
    client.done(Request::Flush { flush: FlushNo(1) });
    plane.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_with_lost_metadata_is_refused_until_its_placement_is_confirmed() {
    type Change = fn(&mut Vec<u8>);
    let both_copies: Change = |b| {
        for at in [100, B + 100] {
            b[at] ^= 1;
        }
    };
    let cut: Change = |b| b.truncate(3 * B);
    for (suffix, change) in [("meta", both_copies), ("meta", cut), ("data", cut)] {
        let dir = tempfile::tempdir().unwrap();
        made(dir.path()).await;
        damage(dir.path(), 10, suffix, change);
        let plane = start(dir.path(), EngineKind::Auto).await;
        let problem = plane.open_replica(spec(10), || false).await.unwrap_err();
        assert!(matches!(
            problem,
            ReplicaProblem::Open {
                error: OpenError::NoSuperblock { .. } | OpenError::Truncated { .. },
                ..
            }
        ));
        assert!(matches!(
            &plane.replicas().await[0].state,
            ReplicaState::Refused { .. }
        ));
        assert_eq!(
            code(Client::gateway(&plane).attach(10, attach_id(4, 1))),
            Code::Faulted
        );
        plane.open_replica(spec(10), || true).await.unwrap();
        let (mut client, info) = Client::attached(&plane, 10, attach_id(4, 1));
        assert_eq!((info.rebuilt, info.dirty, info.suspect), (true, 8, 8));
        assert_eq!(
            client.bytes(0, 1),
            Err(Code::Checksum),
            "the data is kept but unverified"
        );
        let Reply::Hashes(hashes) = client
            .ask(Request::Hashes {
                block: BlockIndex(0),
                count: 1,
                key: [0; 32],
            })
            .unwrap()
        else {
            panic!()
        };
        assert!(!hashes[0].intact && hashes[0].readable);
        assert_eq!(hashes[0].hash, block_hash(&[0; 32], &pattern(4, 1)[..B]));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_files_are_recreated_only_when_allowed() {
    let dir = tempfile::tempdir().unwrap();
    let plane = start(dir.path(), EngineKind::Auto).await;
    let problem = plane.open_replica(spec(10), || false).await.unwrap_err();
    assert!(
        matches!(problem, ReplicaProblem::Files(FileProblem::Missing { .. })),
        "{problem}"
    );
    // This looks like the mount point of an unmounted file system.
    for problem in [
        plane.open_replica(spec(10), || true).await.unwrap_err(),
        plane.create_replica(spec(11)).await.unwrap_err(),
    ] {
        assert!(
            problem.to_string().contains("is its file system mounted?"),
            "{problem}"
        );
    }
    assert_eq!(
        std::fs::read_dir(dir.path()).unwrap().count(),
        0,
        "nothing was created"
    );
    let mark = dir.path().join("md99-pool");
    std::fs::write(&mark, "").unwrap();
    plane.open_replica(spec(10), || true).await.unwrap();
    let (mut client, info) = Client::attached(&plane, 10, attach_id(1, 1));
    assert_eq!((info.rebuilt, info.dirty), (true, 8));
    assert!(client.bytes(0, 1).is_ok());
    // Two disks' mount points are swapped.
    let whose = std::fs::read_to_string(&mark).unwrap();
    std::fs::write(&mark, whose.replace("pool p", "pool q")).unwrap();
    let problem = plane
        .open_replica(spec(11), || true)
        .await
        .unwrap_err()
        .to_string();
    assert!(problem.contains("this is pool q of node 1"), "{problem}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_temporary_read_error_does_not_count_as_a_lost_replica() {
    let pool = MemPool::default();
    let plane = start_in(PoolPlace::Memory(pool.clone()), EngineKind::Blocking, 1).await;
    plane.create_replica(spec(10)).await.unwrap();
    let (mut client, _) = Client::attached(&plane, 10, attach_id(1, 1));
    client.done(write(0, &pattern(1, 1)));
    client.done(Request::Flush { flush: FlushNo(1) });
    plane.shutdown().await;
    let plane = start_in(PoolPlace::Memory(pool.clone()), EngineKind::Blocking, 2).await;
    pool.set_fault(Some(Arc::new(|io| {
        matches!(io, DiskIo::Read { .. }).then_some(DiskError::Io)
    })));
    let problem = plane.open_replica(spec(10), || true).await.unwrap_err();
    assert!(
        matches!(
            problem,
            ReplicaProblem::Open {
                error: OpenError::Disk { .. },
                ..
            }
        ),
        "{problem}"
    );
    pool.set_fault(None);
    plane.open_replica(spec(10), || true).await.unwrap();
    let (mut client, info) = Client::attached(&plane, 10, attach_id(2, 1));
    assert_eq!(
        (info.rebuilt, client.bytes(0, 1).unwrap()),
        (false, pattern(1, 1))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_files_are_refused_and_left_alone() {
    let dir = tempfile::tempdir().unwrap();
    made(dir.path()).await;
    let path = dir.path().join(format!("{}.meta", id(10)));
    let before = std::fs::read(&path).unwrap();
    let plane = start(dir.path(), EngineKind::Auto).await;
    let foreign = ReplicaSpec {
        mirror: MirrorId(id(77)),
        ..spec(10)
    };
    for problem in [
        plane.create_replica(foreign.clone()).await.unwrap_err(),
        plane
            .open_replica(foreign.clone(), || true)
            .await
            .unwrap_err(),
    ] {
        assert!(
            matches!(
                problem,
                ReplicaProblem::Open {
                    error: OpenError::Foreign { .. },
                    ..
                }
            ),
            "{problem}"
        );
        let text = problem.to_string();
        assert!(
            text.contains(&id(77).to_string()) && text.contains(&id(3).to_string()),
            "{text}"
        );
    }
    assert_eq!(std::fs::read(&path).unwrap(), before);
    let other_size = ReplicaSpec {
        size_bytes: SIZE * 2,
        ..spec(10)
    };
    let problem = plane.create_replica(other_size).await.unwrap_err();
    assert!(
        matches!(
            problem,
            ReplicaProblem::Open {
                error: OpenError::Size { .. },
                ..
            }
        ),
        "{problem}"
    );
    for size_bytes in [0, 4095, u64::MAX] {
        let problem = plane
            .create_replica(ReplicaSpec {
                size_bytes,
                ..spec(10)
            })
            .await
            .unwrap_err();
        assert!(matches!(problem, ReplicaProblem::Size(_)), "{problem}");
    }
    let problem = plane
        .create_replica(ReplicaSpec {
            pool: "x".to_owned(),
            ..spec(10)
        })
        .await
        .unwrap_err();
    assert!(
        matches!(problem, ReplicaProblem::UnknownPool(_)),
        "{problem}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_creation_is_repeated() {
    let dir = tempfile::tempdir().unwrap();
    made(dir.path()).await;
    // Simulate a crash before the superblocks were written: there are bitmaps, but no data.
    damage(dir.path(), 10, "meta", |b| b[..2 * B].fill(0));
    let data = dir.path().join(format!("{}.data", id(10)));
    let empty = std::fs::File::create(&data).unwrap();
    empty.set_len(SIZE + 3 * B as u64).unwrap();
    let plane = start(dir.path(), EngineKind::Auto).await;
    plane.create_replica(spec(10)).await.unwrap();
    let (mut client, info) = Client::attached(&plane, 10, attach_id(1, 1));
    assert_eq!((info.rebuilt, info.dirty), (false, 0));
    assert!(client.bytes(0, 4).unwrap().iter().all(|b| *b == 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_process_does_not_get_the_files() {
    let dir = tempfile::tempdir().unwrap();
    let first = start(dir.path(), EngineKind::Auto).await;
    first.create_replica(spec(10)).await.unwrap();
    let second = start(dir.path(), EngineKind::Auto).await;
    let problem = second.open_replica(spec(10), || true).await.unwrap_err();
    assert!(
        matches!(problem, ReplicaProblem::Files(FileProblem::Locked { .. })),
        "{problem}"
    );
    first.shutdown().await;
    second.open_replica(spec(10), || true).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_replica_is_unknown_and_its_files_are_gone() {
    let dir = tempfile::tempdir().unwrap();
    let plane = start(dir.path(), EngineKind::Auto).await;
    plane.create_replica(spec(10)).await.unwrap();
    let (mut client, _) = Client::attached(&plane, 10, attach_id(1, 1));
    client.done(write(0, &pattern(256, 1)));
    assert!(plane.pool_usage().await[0].taken >= 1 << 20);
    plane
        .delete_replica(spec(10).volume, spec(10).replica, "p", true)
        .await
        .unwrap();
    plane
        .delete_replica(spec(10).volume, spec(10).replica, "p", true)
        .await
        .expect("deletion is idempotent");
    let left: Vec<_> = std::fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    assert_eq!(left, ["md99-pool"]);
    // In an unmounted pool, the node cannot tell whether the replica is gone.
    std::fs::remove_file(dir.path().join("md99-pool")).unwrap();
    let unknown = plane
        .delete_replica(spec(10).volume, spec(10).replica, "p", true)
        .await
        .unwrap_err();
    assert!(
        matches!(
            unknown,
            ReplicaProblem::Files(FileProblem::Unmounted { .. })
        ),
        "{unknown}"
    );
    plane
        .delete_replica(spec(10).volume, spec(10).replica, "p", false)
        .await
        .expect("it was never there");
    // The connection stays open for the volume's other replicas, unless the replica was still busy.
    if let Ok(reply) = client.ask(Request::Read {
        block: BlockIndex(0),
        count: 1,
    }) {
        assert_eq!(code(reply), Code::NotAttached);
    }
    assert_eq!(
        code(Client::gateway(&plane).attach(10, attach_id(1, 2))),
        Code::UnknownReplica
    );
    assert!(plane.replicas().await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_returns_no_space_and_spares_other_replicas() {
    let pool = MemPool::default();
    let plane = start_in(PoolPlace::Memory(pool.clone()), EngineKind::Blocking, 1).await;
    plane.create_replica(spec(10)).await.unwrap();
    let (mut client, _) = Client::attached(&plane, 10, attach_id(1, 1));
    client.done(write(0, &pattern(1, 1)));
    let full = |io: &DiskIo| match io {
        DiskIo::Write {
            file: FileKind::Data,
            offset,
            ..
        } if *offset > 0 => Some(DiskError::NoSpace),
        _ => None,
    };
    pool.set_fault(Some(Arc::new(full)));
    assert_eq!(
        code(client.ask(write(9, &pattern(1, 2))).unwrap()),
        Code::NoSpace
    );
    client.done(write(0, &pattern(1, 3)));
    assert_eq!(client.bytes(0, 1).unwrap(), pattern(1, 3));
}

/// Uses a real full file system, if the test may mount one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_file_system_is_answered_with_no_space() {
    let dir = tempfile::tempdir().unwrap();
    let mount = |args: &[&str]| {
        std::process::Command::new("mount")
            .args(args)
            .arg(dir.path())
            .status()
            .is_ok_and(|s| s.success())
    };
    if !mount(&["-t", "tmpfs", "-o", "size=2m", "tmpfs"]) {
        return oracle::skip::skip("to mount a tmpfs");
    }
    for engine in ENGINES {
        let plane = start(dir.path(), engine).await;
        plane.create_replica(spec(10)).await.unwrap();
        let (mut client, _) = Client::attached(&plane, 10, attach_id(1, 1));
        let mut refused = 0;
        for region in 0..8 {
            match client
                .ask(write(region * 256, &pattern(256, region)))
                .unwrap()
            {
                Reply::Done(_) => {}
                Reply::Failed {
                    code: Code::NoSpace,
                    ..
                } => refused += 1,
                other => panic!("{other:?}"),
            }
        }
        assert!((1..8).contains(&refused), "{refused} writes were refused");
        assert_eq!(client.bytes(0, 256).unwrap(), pattern(256, 0));
        client.done(Request::Discard {
            block: BlockIndex(0),
            count: 2048,
        });
        client.done(write(0, &pattern(16, 5)));
        plane
            .delete_replica(spec(10).volume, spec(10).replica, "p", true)
            .await
            .unwrap();
    }
    let unmounted = std::process::Command::new("umount")
        .arg("-l")
        .arg(dir.path())
        .status();
    assert!(unmounted.is_ok_and(|s| s.success()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_reopens_as_restarted_after_a_failed_sync() {
    let pool = MemPool::default();
    let plane = start_in(PoolPlace::Memory(pool.clone()), EngineKind::Blocking, 1).await;
    plane.create_replica(spec(10)).await.unwrap();
    plane.create_replica(spec(11)).await.unwrap();
    let (mut client, _) = Client::attached(&plane, 10, attach_id(1, 1));
    client.done(write(0, &pattern(1, 1)));
    pool.set_fault(Some(Arc::new(|io| {
        matches!(io, DiskIo::Sync { .. }).then_some(DiskError::Io)
    })));
    assert_eq!(
        code(client.ask(Request::Flush { flush: FlushNo(1) }).unwrap()),
        Code::FlushFailed
    );
    // Wait until one attempt to reopen it has failed.
    tokio::time::sleep(Duration::from_millis(1_200)).await;
    pool.set_fault(None);
    assert_eq!(client.bytes(0, 1), Err(Code::Faulted));
    let state = plane
        .replica(spec(10).volume, spec(10).replica)
        .await
        .unwrap()
        .state;
    assert!(matches!(state, ReplicaState::Faulted { .. }), "{state:?}");
    let (_, other) = Client::attached(&plane, 11, attach_id(1, 1));
    assert_eq!(other.dirty, 0, "the other replica is unaffected");
    let until = Instant::now() + Duration::from_secs(10);
    let info = loop {
        assert!(Instant::now() < until, "the replica did not reopen");
        match Client::gateway(&plane).attach(10, attach_id(1, 2)) {
            Reply::Attached(info) => break info,
            Reply::Failed {
                code: Code::Faulted | Code::Busy,
                ..
            } => tokio::time::sleep(Duration::from_millis(20)).await,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(
        (info.held, info.dirty, info.suspect),
        (AttachId::default(), 1, 1)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_replica_takes_little_space_until_it_is_written() {
    let dir = tempfile::tempdir().unwrap();
    let plane = start(dir.path(), EngineKind::Auto).await;
    plane
        .create_replica(ReplicaSpec {
            size_bytes: 200 << 30,
            ..spec(10)
        })
        .await
        .unwrap();
    assert!(plane.pool_usage().await[0].taken < 256 << 10);
    assert_eq!(Layout::new(200 << 18).meta_len() >> 20, 266);
    let (mut client, _) = Client::attached(&plane, 10, attach_id(1, 1));
    let last = (200u64 << 18) - 1;
    client.done(write(last, &pattern(1, 1)));
    assert_eq!(client.bytes(last, 1).unwrap(), pattern(1, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cache_is_not_intact_after_a_failed_sync() {
    // R9
    let pool = MemPool::default();
    let plane = start_in(PoolPlace::Memory(pool.clone()), EngineKind::Blocking, 1).await;
    for replica in [10, 11] {
        plane.create_replica(spec(replica)).await.unwrap();
        Client::attached(&plane, replica, attach_id(1, 1))
            .0
            .done(write(0, &pattern(1, 1)));
    }
    plane.shutdown().await;
    let plane = start_in(PoolPlace::Memory(pool.clone()), EngineKind::Blocking, 2).await;
    plane.open_replica(spec(10), || false).await.unwrap();
    let (mut client, info) = Client::attached(&plane, 10, attach_id(1, 2));
    assert!(info.kept, "a process restart leaves the cache intact");
    // One sync fails while a replica is being opened, one while another is open.
    pool.set_fault(Some(Arc::new(|io| {
        matches!(io, DiskIo::Sync { .. }).then_some(DiskError::Io)
    })));
    plane.open_replica(spec(11), || false).await.unwrap_err();
    assert_eq!(
        code(client.ask(Request::Flush { flush: FlushNo(1) }).unwrap()),
        Code::FlushFailed
    );
    // Clear the fault before the reopen, which would also fail and end the page-cache generation by
    // itself.
    pool.set_fault(None);
    plane.open_replica(spec(11), || false).await.unwrap();
    let until = Instant::now() + Duration::from_secs(10);
    for replica in [11, 10] {
        let info = loop {
            match Client::gateway(&plane).attach(replica, attach_id(1, 3)) {
                Reply::Attached(info) => break info,
                other => assert!(Instant::now() < until, "{other:?}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        assert!(!info.kept, "replica {replica}");
    }
}

/// A volume with one mirror of these replicas, each on its own node. Only `member` is in sync.
fn volume_on(replicas: &[(u128, SocketAddr)], member: u128) -> VolumeConfig {
    let def = |(node, (replica, addr)): (u64, &(u128, SocketAddr))| ReplicaDef {
        replica: ReplicaId(id(*replica)),
        node: NodeId(node),
        data_addr: addr.to_string(),
    };
    let mirror = MirrorConfig {
        mirror: MirrorId(id(3)),
        epoch: Epoch(2),
        blocks: SIZE / B as u64,
        chunk_blocks: 16,
        replicas: (1..).zip(replicas).map(def).collect(),
        version: SetVersion(1),
        members: vec![ReplicaId(id(member))],
        awaited: vec![],
        min_in_sync: 1,
        write_cache: true,
        old_lease_until: 0,
        lease_ms: proto::limits::LEASE_MS,
        hash_seed: [7; 32],
    };
    VolumeConfig {
        catalogue: None,
        write_path: proto::cluster::WritePath::Auto,
        remote: false,
        cluster: ClusterId(id(1)),
        volume: VolumeId(id(2)),
        epoch: Epoch(2),
        gateway: "test".to_owned(),
        device: DeviceInfo {
            id: id(2),
            name: "tank".to_owned(),
            bytes: SIZE,
            chunk: 65536,
            write_cache: true,
        },
        encryption: Default::default(),
        stripe: Stripe {
            chunk: 65536,
            width: 1,
        },
        mirrors: vec![mirror],
        lease_until: Arc::new(AtomicU64::new(u64::MAX)),
        status: Arc::default(),
    }
}

/// Opens a volume on this thread. It runs until the command sender is dropped.
fn open(config: VolumeConfig) -> (Rc<Volume>, mpsc::UnboundedSender<VolumeCommand>) {
    let (events, _) = mpsc::unbounded_channel();
    let (commander, commands) = mpsc::unbounded_channel();
    let volume = Volume::new(config, events);
    tokio::task::spawn_local(volume.clone().run(commands));
    (volume, commander)
}

/// Writes a block to a replica, and shuts its node down cleanly.
async fn write_and_shut_down(pool: &MemPool) {
    let plane = start_in(PoolPlace::Memory(pool.clone()), EngineKind::Blocking, 1).await;
    plane.create_replica(spec(10)).await.unwrap();
    Client::attached(&plane, 10, attach_id(1, 1))
        .0
        .done(write(0, &pattern(1, 1)));
    plane.shutdown().await;
}

/// That node after a reboot, which invalidates the journal.
async fn rebooted() -> DataPlane {
    let pool = MemPool::default();
    write_and_shut_down(&pool).await;
    pool.open(ReplicaId(id(10)), false).unwrap().end_era();
    let plane = start_in(PoolPlace::Memory(pool), EngineKind::Blocking, 2).await;
    plane.open_replica(spec(10), || false).await.unwrap();
    plane
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn power_loss_on_all_replicas_is_reported_to_initiators() {
    // R8
    let plane = rebooted().await;
    let nobody = ReservedPort::new();
    let config = volume_on(&[(10, plane.addr()), (11, nobody.addr())], 10);
    let served = async {
        let (volume, _commander) = open(config);
        let mut state = volume.watch();
        let told = state.wait_for(|state| state.power_on == 1);
        let told = tokio::time::timeout(Duration::from_secs(10), told)
            .await
            .expect("the loss was not reported")
            .unwrap();
        assert_eq!(
            told.own_lost, 0,
            "this session acknowledged none of the lost writes"
        );
    };
    tokio::task::LocalSet::new().run_until(served).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hung_disk_does_not_block_another_pool() {
    let bad = MemPool::default();
    let good = MemPool::default();
    let pool = |name: &str, pool: &MemPool| {
        let place = PoolPlace::Memory(pool.clone());
        PoolSpec {
            name: name.to_owned(),
            place,
            capacity: None,
        }
    };
    let config = DataConfig {
        listener: TcpListener::bind("127.0.0.1:0").unwrap(),
        cluster: ClusterId(id(1)),
        node: NodeId(1),
        incarnation: Incarnation(1),
        pools: vec![pool("p", &bad), pool("q", &good)],
        threads: Some(2),
        engine: EngineKind::Blocking,
    };
    let plane = Arc::new(DataPlane::start(config).await.unwrap());
    let hangs = Arc::new(AtomicBool::new(true));
    let began = Arc::new(AtomicBool::new(false));
    let still = hangs.clone();
    let begins = began.clone();
    bad.set_fault(Some(Arc::new(move |_: &DiskIo| {
        begins.store(true, Ordering::Relaxed);
        while still.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(10));
        }
        None
    })));
    let hung = plane.clone();
    let first = tokio::spawn(async move { hung.create_replica(spec(10)).await });
    while !began.load(Ordering::Relaxed) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // This volume uses the other data thread, because I/O on memory runs inline.
    let other = ReplicaSpec {
        volume: VolumeId(id(1)),
        pool: "q".to_owned(),
        ..spec(11)
    };
    let second = tokio::time::timeout(Duration::from_secs(10), plane.create_replica(other)).await;
    hangs.store(false, Ordering::Relaxed);
    first.await.unwrap().unwrap();
    second
        .expect("the replica waits for another pool's disk")
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_to_a_silent_peer_times_out() {
    let dir = tempfile::tempdir().unwrap();
    let plane = start(dir.path(), EngineKind::Auto).await;
    plane.create_replica(spec(10)).await.unwrap();
    let (mut source, _) = Client::attached(&plane, 10, attach_id(1, 1));
    source.done(write(0, &pattern(1, 1)));
    // The first peer only accepts. The second also answers the handshake.
    for greets in [false, true] {
        let peer = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = peer.local_addr().unwrap().to_string();
        let silent = std::thread::spawn(move || {
            let mut stream = peer.accept().unwrap().0;
            if greets {
                let hello = Reply::Done(Kind::Hello).encode(0, AttachId::default(), 0);
                stream.write_all(&hello.head).unwrap();
            }
            // Read until the node closes the connection.
            let _ = stream.read_to_end(&mut Vec::new());
        });
        let target = CopyTarget {
            addr,
            replica: ReplicaId(id(11)),
            attach: attach_id(1, 2),
        };
        let copy = Request::CopyTo {
            block: BlockIndex(0),
            blocks: [1, 0, 0, 0],
            target,
        };
        assert_eq!(
            code(source.ask(copy).unwrap()),
            Code::PeerUnreachable,
            "it greets: {greets}"
        );
        silent.join().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn falling_back_to_an_older_replica_counts_as_a_loss_of_this_session() {
    // R8, R9
    let plane = start_in(
        PoolPlace::Memory(MemPool::default()),
        EngineKind::Blocking,
        1,
    )
    .await;
    plane.create_replica(spec(10)).await.unwrap();
    let nobody = ReservedPort::new();
    let config = volume_on(&[(10, plane.addr()), (11, nobody.addr())], 11);
    let served = async {
        let (volume, commander) = open(config);
        let mut state = volume.watch();
        commander.send(VolumeCommand::Recover).unwrap();
        let told = state.wait_for(|state| state.power_on == 1);
        let own = tokio::time::timeout(Duration::from_secs(30), told)
            .await
            .expect("the loss was not reported")
            .unwrap()
            .own_lost;
        assert_eq!(own, 1, "this session lost acknowledged writes");
    };
    tokio::task::LocalSet::new().run_until(served).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_moved_node_is_found_although_another_node_has_its_old_address() {
    let other = start_in(
        PoolPlace::Memory(MemPool::default()),
        EngineKind::Blocking,
        1,
    )
    .await;
    let plane = start_in(
        PoolPlace::Memory(MemPool::default()),
        EngineKind::Blocking,
        1,
    )
    .await;
    plane.create_replica(spec(10)).await.unwrap();
    let config = volume_on(&[(10, other.addr())], 10);
    let served = async {
        let (volume, commander) = open(config);
        for wanted in [
            Standing::Leaving(FaultReason::Refused(Code::UnknownReplica)),
            Standing::InSync,
        ] {
            let stands = async {
                while volume.status()[0].replicas[0].standing != wanted {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            };
            let came = tokio::time::timeout(Duration::from_secs(10), stands).await;
            assert!(came.is_ok(), "{wanted:?}: {:?}", volume.status());
            // Repeating the same address changes nothing.
            commander
                .send(VolumeCommand::NodeAt {
                    node: NodeId(1),
                    addr: plane.addr().to_string(),
                })
                .unwrap();
        }
    };
    tokio::task::LocalSet::new().run_until(served).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_without_a_handshake_reply_is_retried() {
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = volume_on(&[(10, silent.local_addr().unwrap())], 10);
    let served = async {
        let _open = open(config);
        let _first = silent.accept().await.unwrap();
        let again = tokio::time::timeout(Duration::from_secs(10), silent.accept()).await;
        again.expect("the gateway did not reconnect").unwrap();
    };
    tokio::task::LocalSet::new().run_until(served).await;
}

#[derive(Default)]
struct Answers(RefCell<Vec<(u64, BlockOutcome)>>);

impl CompletionSink for Answers {
    fn complete(&self, tag: u64, outcome: BlockOutcome) {
        self.0.borrow_mut().push((tag, outcome));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_abort_ends_only_the_request_that_it_names() {
    // R4
    let nobody = ReservedPort::new();
    let config = volume_on(&[(10, nobody.addr())], 10);
    let served = async {
        let (volume, _commander) = open(config);
        let answers = [Rc::new(Answers::default()), Rc::new(Answers::default())];
        let [one, two]: [Rc<dyn CompletionSink>; 2] = [answers[0].clone(), answers[1].clone()];
        // Each session counts from 1.
        for (sink, tag) in [(&one, 1), (&two, 1), (&two, 2)] {
            volume.submit(
                sink,
                tag,
                BlockRequest::Read {
                    offset: 0,
                    len: 4096,
                },
            );
        }
        let mut ended = Vec::new();
        for tag in [2, 1] {
            volume.abort(&two, tag);
            tokio::time::sleep(Duration::from_millis(200)).await;
            ended.push((tag, BlockOutcome::Aborted));
            assert_eq!(*answers[1].0.borrow(), ended);
            assert!(
                answers[0].0.borrow().is_empty(),
                "another initiator's request has ended"
            );
        }
    };
    tokio::task::LocalSet::new().run_until(served).await;
}

/// The next frame that a peer sends.
fn take_frame(stream: &mut TcpStream) -> Header {
    let mut head = [0; HEADER_LEN];
    stream.read_exact(&mut head).unwrap();
    let header = Header::decode(&head).unwrap();
    let mut rest = vec![0; header.body_len as usize + header.payload_len as usize];
    stream.read_exact(&mut rest).unwrap();
    header
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r7_a_late_answer_does_not_count_for_a_copy_that_was_ordered_after_a_fault() {
    let pool = MemPool::default();
    let plane = start_in(PoolPlace::Memory(pool.clone()), EngineKind::Blocking, 1).await;
    plane.create_replica(spec(10)).await.unwrap();
    let [late, silent] = [0, 1].map(|_| TcpListener::bind("127.0.0.1:0").unwrap());
    let late_addr = late.local_addr().unwrap();
    let silent_addr = silent.local_addr().unwrap();
    let copy_to = |peer: SocketAddr, blocks: u64| {
        let target = CopyTarget {
            addr: peer.to_string(),
            replica: ReplicaId(id(11)),
            attach: attach_id(1, 2),
        };
        Request::CopyTo {
            block: BlockIndex(0),
            blocks: [blocks, 0, 0, 0],
            target,
        }
    };
    let (took, taken) = std::sync::mpsc::channel::<()>();
    let (go, told) = std::sync::mpsc::channel::<()>();
    let peer = std::thread::spawn(move || {
        let mut stream = late.accept().unwrap().0;
        take_frame(&mut stream);
        stream
            .write_all(
                &Reply::Done(Kind::Hello)
                    .encode(0, AttachId::default(), 0)
                    .head,
            )
            .unwrap();
        let copies: Vec<Header> = (0..128).map(|_| take_frame(&mut stream)).collect();
        took.send(()).unwrap();
        told.recv().unwrap();
        for copy in copies {
            let _ = stream.write_all(
                &Reply::Done(Kind::CopyWrite)
                    .encode(0, copy.attach, copy.tag)
                    .head,
            );
        }
        stream
    });
    let (mut source, _) = Client::attached(&plane, 10, attach_id(1, 1));
    // Every other block: four batches of 32 copies with consecutive tokens.
    for _ in 0..4 {
        source.send(&copy_to(late_addr, 0x5555_5555_5555_5555));
    }
    taken
        .recv_timeout(Duration::from_secs(10))
        .expect("they are sent");
    pool.set_fault(Some(Arc::new(|io| {
        matches!(io, DiskIo::Sync { .. }).then_some(DiskError::Io)
    })));
    source.send(&Request::Flush { flush: FlushNo(1) });
    for _ in 0..5 {
        assert!(matches!(
            code(source.receive().unwrap().1),
            Code::Faulted | Code::FlushFailed
        ));
    }
    pool.set_fault(None);
    let until = Instant::now() + Duration::from_secs(10);
    let mut source = loop {
        let mut client = Client::gateway(&plane);
        match client.attach(10, attach_id(1, 3)) {
            Reply::Attached(_) => break client,
            other => assert!(Instant::now() < until, "{other:?}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    // The new core numbers its operations from the start, so it now reuses the old core's tokens.
    for _ in 0..25 {
        assert!(source.bytes(0, 1).is_ok());
    }
    for _ in 0..4 {
        source.send(&copy_to(silent_addr, 1));
    }
    source.done(Request::Ping);
    go.send(()).unwrap();
    for _ in 0..4 {
        assert_eq!(
            code(source.receive().unwrap().1),
            Code::PeerUnreachable,
            "no peer received this copy"
        );
    }
    peer.join().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_a_clean_shutdown_and_reboot() {
    let plane = rebooted().await;
    let (mut client, _) = Client::attached(&plane, 10, attach_id(1, 2));
    assert_eq!(client.bytes(0, 1).unwrap(), pattern(1, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_created_in_a_pool_that_was_unmounted_meanwhile() {
    let dir = tempfile::tempdir().unwrap();
    let plane = start(dir.path(), EngineKind::Auto).await;
    plane.create_replica(spec(10)).await.unwrap();
    std::fs::remove_file(dir.path().join("md99-pool")).unwrap();
    let problem = plane.create_replica(spec(11)).await.unwrap_err();
    assert!(
        matches!(
            problem,
            ReplicaProblem::Files(FileProblem::Unmounted { .. })
        ),
        "{problem}"
    );
    assert!(!dir.path().join("md99-pool").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r1_pings_keep_an_idle_attach_alive() {
    let plane = start_in(
        PoolPlace::Memory(MemPool::default()),
        EngineKind::Blocking,
        1,
    )
    .await;
    plane.create_replica(spec(10)).await.unwrap();
    let mut client = Client::gateway(&plane);
    client.attach = attach_id(1, 1);
    let replica = ReplicaId(id(10));
    let mirror = MirrorId(id(3));
    let attach = Request::Attach {
        replica,
        mirror,
        lease_ms: 2_000,
        set: SetView::default(),
    };
    assert!(matches!(client.ask(attach).unwrap(), Reply::Attached(_)));
    for _ in 0..8 {
        tokio::time::sleep(Duration::from_millis(500)).await;
        client.done(Request::Ping);
    }
    assert!(client.bytes(0, 1).is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_sends_keepalives_during_backpressure() {
    let pool = MemPool::default();
    write_and_shut_down(&pool).await;
    let plane = start_in(PoolPlace::Memory(pool.clone()), EngineKind::Blocking, 2).await;
    plane.open_replica(spec(10), || false).await.unwrap();
    // Reading a page of the block map blocks for two seconds.
    let map = |io: &DiskIo| {
        matches!(
            io,
            DiskIo::Read {
                file: FileKind::Meta,
                ..
            }
        )
        .then_some(DiskError::Io)
    };
    pool.set_fault(Some(Arc::new(map)));
    let (mut client, _) = Client::attached(&plane, 10, attach_id(1, 2));
    for _ in 0..40 {
        client.send(&Request::Read {
            block: BlockIndex(0),
            count: 256,
        });
    }
    assert_eq!(
        client.receive_frame().unwrap(),
        (0, Reply::Done(Kind::Ping))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_owner_can_read_a_pool() {
    let dir = tempfile::tempdir().unwrap();
    let pool = dir.path().join("pool");
    let plane = start(&pool, EngineKind::Auto).await;
    plane.create_replica(spec(10)).await.unwrap();
    let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&pool), 0o700);
    for suffix in ["data", "meta"] {
        assert_eq!(mode(&pool.join(format!("{}.{suffix}", id(10)))), 0o600);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pool_that_is_not_mounted_offers_no_space() {
    let dir = tempfile::tempdir().unwrap();
    let plane = start(dir.path(), EngineKind::Auto).await;
    plane.open_replica(spec(10), || true).await.unwrap_err();
    let usage = plane.pool_usage().await;
    assert_eq!((usage[0].capacity, usage[0].free), (0, 0));
    std::fs::write(dir.path().join("md99-pool"), "").unwrap();
    assert!(plane.pool_usage().await[0].free > 0, "it is there again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_creations_create_a_replica_once() {
    let dir = tempfile::tempdir().unwrap();
    let plane = start(dir.path(), EngineKind::Auto).await;
    let (one, two) = tokio::join!(
        plane.create_replica(spec(10)),
        plane.create_replica(spec(10))
    );
    one.unwrap();
    two.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_volume_keeps_its_replica_in_sync() {
    let plane = start_in(
        PoolPlace::Memory(MemPool::default()),
        EngineKind::Blocking,
        1,
    )
    .await;
    plane.create_replica(spec(10)).await.unwrap();
    let config = volume_on(&[(10, plane.addr())], 10);
    let served = async {
        let (volume, _commander) = open(config);
        let reached = async {
            loop {
                let replica = volume.status()[0].replicas[0].clone();
                if replica.standing == Standing::InSync {
                    break replica.since;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let since = tokio::time::timeout(Duration::from_secs(10), reached)
            .await
            .expect("it is reached");
        tokio::time::sleep(Duration::from_secs(4)).await;
        let replica = volume.status()[0].replicas[0].clone();
        assert_eq!(
            (replica.standing, replica.since),
            (Standing::InSync, since),
            "the replica was evicted meanwhile"
        );
    };
    tokio::task::LocalSet::new().run_until(served).await;
}
