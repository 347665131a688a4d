//! A core that panics takes only its own replica out of service.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;

use bytes::Bytes;
use proto_base::id::{AttachId, AttachNo, BlockIndex, Epoch, FlushNo, SetVersion};
use proto_frame::flow::KEEPALIVE_TAG;
use proto_frame::frame::{
    AttachInfo, Code, HEADER_LEN, Header, Kind, PeerRole, Reply, Request, SetView, block_sums,
    sharing,
};
use uuid::Uuid;

use super::*;
use crate::replica::{DiskData, Input, OpId};
use crate::store::MemPool;

const TIMEOUT: Duration = Duration::from_secs(60);
const THREADS: usize = 2;

/// The only replica of a volume. It is lent under load, because it is not the stripe's first.
fn spec(number: u128) -> ReplicaSpec {
    let id = Uuid::from_u128(number);
    ReplicaSpec {
        cluster: ClusterId(Uuid::nil()),
        volume: VolumeId(id),
        mirror: MirrorId(id),
        replica: ReplicaId(id),
        pool: "p".to_owned(),
        size_bytes: 8 << 20,
        all_dirty: false,
        descriptor: VolumeDescriptor {
            stripe_width: 2,
            stripe_position: 1,
            ..VolumeDescriptor::default()
        },
        layout: LayoutVersion::default(),
    }
}

async fn start(place: PoolPlace) -> DataPlane {
    let config = DataConfig {
        listener: TcpListener::bind("127.0.0.1:0").unwrap(),
        cluster: ClusterId(Uuid::nil()),
        node: NodeId(1),
        incarnation: Incarnation(fastrand::u64(..)),
        pools: vec![PoolSpec {
            name: "p".to_owned(),
            place,
            capacity: None,
        }],
        threads: Some(THREADS),
        engine: EngineKind::Blocking,
    };
    DataPlane::start(config).await.unwrap()
}

/// Completes a disk operation that the core never submitted. Returns whether the replica was lent.
async fn make_panic(plane: &DataPlane, spec: &ReplicaSpec) -> bool {
    let input = Box::new(Input::DiskDone {
        op: OpId(u64::MAX),
        result: Ok(DiskData::None),
    });
    let replica = spec.replica;
    let command = |done| Command::Input {
        replica,
        input,
        done,
    };
    plane.ask(spec.volume, command).await.unwrap()
}

async fn state(plane: &DataPlane, spec: &ReplicaSpec) -> ReplicaState {
    plane
        .replica(spec.volume, spec.replica)
        .await
        .unwrap()
        .state
}

async fn await_reopening(plane: &DataPlane, spec: &ReplicaSpec) {
    let reopened = async {
        while state(plane, spec).await != ReplicaState::Open {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, reopened).await.unwrap();
}

fn block(fill: u8) -> Bytes {
    vec![fill; BLOCK_SIZE as usize].into()
}

fn write(index: u64, fill: u8) -> Request {
    Request::Write {
        block: BlockIndex(index),
        fua: false,
        sums: block_sums(&block(fill)),
        data: block(fill),
    }
}

struct Gateway {
    stream: TcpStream,
    attach: AttachId,
    channel: u32,
    tag: u64,
}

impl Gateway {
    fn connect(plane: &DataPlane, volume: VolumeId) -> Self {
        let stream = TcpStream::connect(plane.addr()).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut gateway = Self {
            stream,
            attach: AttachId::default(),
            channel: 1,
            tag: 0,
        };
        let hello = gateway.ask(Request::Hello {
            role: PeerRole::Gateway,
            cluster: ClusterId(Uuid::nil()),
            volume,
            name: "test".to_owned(),
        });
        assert_eq!(hello, Reply::Done(Kind::Hello));
        gateway
    }

    fn attach(plane: &DataPlane, spec: &ReplicaSpec, epoch: u64) -> (Self, AttachInfo) {
        let mut gateway = Self::connect(plane, spec.volume);
        gateway.attach = AttachId {
            epoch: Epoch(epoch),
            attach: AttachNo(1),
        };
        match gateway.ask(Request::Attach {
            replica: spec.replica,
            mirror: spec.mirror,
            lease_ms: 60_000,
            set: SetView::default(),
        }) {
            Reply::Attached(info) => (gateway, info),
            other => panic!("{other:?}"),
        }
    }

    /// Sends the requests in one segment.
    fn send(&mut self, requests: impl IntoIterator<Item = Request>) {
        let mut bytes = Vec::new();
        for request in requests {
            self.tag += 1;
            let frame = request.encode(self.channel, self.attach, self.tag);
            bytes.extend_from_slice(&frame.head);
            bytes.extend_from_slice(&frame.payload);
        }
        self.stream.write_all(&bytes).unwrap();
    }

    /// `None` once the node has closed the connection.
    fn receive(&mut self) -> Option<Reply> {
        let mut head = [0; HEADER_LEN];
        if let Err(error) = self.stream.read_exact(&mut head) {
            assert_ne!(error.kind(), ErrorKind::WouldBlock, "no answer");
            return None;
        }
        let header = Header::decode(&head).unwrap();
        let mut body = vec![0; header.body_len as usize];
        self.stream.read_exact(&mut body).unwrap();
        let mut payload = vec![0; header.payload_len as usize];
        self.stream.read_exact(&mut payload).unwrap();
        // A node sends these whenever it has been slow to reply.
        if header.tag == KEEPALIVE_TAG {
            return self.receive();
        }
        Some(Reply::decode(&header, &body, payload.into()).unwrap())
    }

    fn ask(&mut self, request: Request) -> Reply {
        self.send([request]);
        self.receive().unwrap()
    }

    fn write_and_flush(&mut self, fill: u8) {
        assert_eq!(self.ask(write(0, fill)), Reply::Done(Kind::Write));
        let flush = FlushNo(self.tag);
        assert_eq!(self.ask(Request::Flush { flush }), Reply::Done(Kind::Flush));
    }

    fn read(&mut self) -> Result<Bytes, Code> {
        let block = BlockIndex(0);
        match self.ask(Request::Read { block, count: 1 }) {
            Reply::Read { data, .. } => Ok(data),
            Reply::Failed { code, .. } => Err(code),
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_replica_that_panics_reopens_while_another_on_its_thread_keeps_serving() {
    let dir = tempfile::tempdir().unwrap();
    let plane = start(PoolPlace::Directory(dir.path().to_owned())).await;
    let failing = spec(1);
    let shares_thread =
        |it: &ReplicaSpec| thread_of(it.volume, THREADS) == thread_of(failing.volume, THREADS);
    let other = (2..100).map(spec).find(shares_thread).unwrap();
    plane.create_replica(failing.clone()).await.unwrap();
    plane.create_replica(other.clone()).await.unwrap();
    let (mut gateway, _) = Gateway::attach(&plane, &failing, 1);
    let (mut other_gateway, _) = Gateway::attach(&plane, &other, 1);
    gateway.write_and_flush(7);

    let (_, shown) = tokio::join!(biased; make_panic(&plane, &failing), state(&plane, &failing));
    assert!(
        matches!(&shown, ReplicaState::Faulted { reason } if reason.contains("an internal check failed")),
        "{shown:?}"
    );
    assert_eq!(gateway.receive(), None, "the gateway is told");
    other_gateway.write_and_flush(8);
    assert_eq!(other_gateway.read(), Ok(block(8)));

    await_reopening(&plane, &failing).await;
    let (mut gateway, _) = Gateway::attach(&plane, &failing, 2);
    assert_eq!(gateway.read(), Ok(block(7)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_shared_link_serves_one_volume_after_another_is_fenced_or_has_panicked() {
    let plane = start(PoolPlace::Memory(MemPool::default())).await;
    let on_thread_1 = |it: &ReplicaSpec| thread_of(it.volume, THREADS) == 1;
    let specs: Vec<_> = (200..300).map(spec).filter(on_thread_1).take(3).collect();
    let mut shared = Gateway::connect(&plane, sharing::volume_for_thread(1));
    let mut owners = Vec::new();
    for (seat, spec) in (1..).zip(&specs) {
        plane.create_replica(spec.clone()).await.unwrap();
        let (mut own, _) = Gateway::attach(&plane, spec, 1);
        let link = u64::from(seat);
        let lane = |lane| Request::Lane { link, lane };
        assert_eq!(own.ask(lane(0)), Reply::Done(Kind::Lane));
        shared.channel = sharing::seated_channel(seat, 1);
        shared.attach = own.attach;
        assert_eq!(shared.ask(lane(1)), Reply::Done(Kind::Lane));
        shared.write_and_flush(seat as u8);
        assert_eq!(own.read(), Ok(block(seat as u8)));
        owners.push(own);
    }

    make_panic(&plane, &specs[0]).await;
    assert_eq!(owners[0].receive(), None);
    let _successor = Gateway::attach(&plane, &specs[1], 2);
    shared.channel = sharing::seated_channel(2, 1);
    assert!(shared.read().is_err(), "the fence holds on the shared link");

    shared.channel = sharing::seated_channel(3, 1);
    assert_eq!(shared.read(), Ok(block(3)));
    let large = Request::Read {
        block: BlockIndex(0),
        count: 64,
    };
    let refusal = shared.ask(large);
    assert!(
        matches!(
            refusal,
            Reply::Failed {
                code: Code::Invalid,
                ..
            }
        ),
        "{refusal:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_replica_that_has_panicked_records_no_clean_stop() {
    for panics in [false, true] {
        let place = PoolPlace::Memory(MemPool::default());
        let plane = start(place.clone()).await;
        let spec = spec(101);
        plane.create_replica(spec.clone()).await.unwrap();
        let (mut gateway, _) = Gateway::attach(&plane, &spec, 1);
        let set = SetView {
            version: SetVersion(1),
            members: vec![spec.replica],
            ..SetView::default()
        };
        let stored = gateway.ask(Request::StoreSet {
            set,
            accounted: false,
        });
        assert_eq!(stored, Reply::Done(Kind::StoreSet));
        gateway.write_and_flush(7);
        if panics {
            make_panic(&plane, &spec).await;
        }
        plane.shutdown().await;

        let plane = start(place).await;
        plane.open_replica(spec.clone(), || false).await.unwrap();
        let (mut gateway, info) = Gateway::attach(&plane, &spec, 2);
        assert_eq!(info.stopped_cleanly, !panics);
        assert_eq!(gateway.read(), Ok(block(7)));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_replica_that_panics_on_a_mirror_thread_reopens_without_its_cache() {
    let pool = MemPool::default();
    let plane = start(PoolPlace::Memory(pool.clone())).await;
    let spec = spec(102);
    plane.create_replica(spec.clone()).await.unwrap();
    let (mut gateway, _) = Gateway::attach(&plane, &spec, 1);
    let (entered, has_entered) = std::sync::mpsc::channel();
    let (resume, resumed) = std::sync::mpsc::channel::<()>();
    let resumed = Mutex::new(Some(resumed));
    // The first sync holds the replica on its mirror thread.
    pool.set_fault(Some(Arc::new(move |io| {
        let is_sync = matches!(io, DiskIo::Sync { .. });
        let resumed = resumed.lock().unwrap().take_if(|_| is_sync)?;
        entered.send(()).unwrap();
        let _ = resumed.recv();
        None
    })));
    gateway.send((0..6).map(|index| write(index, 7)));
    has_entered.recv_timeout(TIMEOUT).unwrap();
    assert!(make_panic(&plane, &spec).await, "the replica is lent");
    drop(resume);
    let is_closed = (0..=6).any(|_| gateway.receive().is_none());
    assert!(is_closed, "the gateway is told");

    await_reopening(&plane, &spec).await;
    let (mut gateway, info) = Gateway::attach(&plane, &spec, 2);
    assert!(!info.kept, "{info:?}");
    gateway.write_and_flush(8);
    assert_eq!(gateway.read(), Ok(block(8)));
}
