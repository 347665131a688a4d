//! Snapshots on real files: the catalogue, writes in a layer, readers, and the life of the area
//! file.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use node::store::LayoutVersion;
use proto::catalogue::{Catalogue, Snapshot};

use super::*;

const ROOT: Generation = Generation(0);
const HEAD: Generation = Generation(1);

fn container(replica: u128) -> ReplicaSpec {
    ReplicaSpec {
        layout: LayoutVersion::V5,
        ..spec(replica)
    }
}

fn area_path(dir: &Path, replica: u128) -> PathBuf {
    dir.join(format!("{}.area", id(replica)))
}

fn read_snapshot(replica: u128, block: u64, count: u32) -> Request {
    let query = ReaderQuery::Read {
        layer: ROOT,
        block: BlockIndex(block),
        count,
    };
    Request::Reader {
        replica: ReplicaId(id(replica)),
        query,
    }
}

impl Client {
    fn store(&mut self, catalogue: &Catalogue, watermark: Option<u64>) {
        let reply = self
            .ask(Request::StoreCatalogue {
                catalogue: catalogue.clone().into(),
                watermark,
            })
            .unwrap();
        assert!(
            matches!(
                reply,
                Reply::Catalogue {
                    room: Room::Enough,
                    ..
                }
            ),
            "{reply:?}"
        );
    }

    /// Freezes the root layer as a session does (S3), and returns the catalogue. It uses flush
    /// number 1.
    fn take_snapshot(&mut self) -> Catalogue {
        let mut catalogue = Catalogue::default();
        catalogue.begin_snapshot(
            Snapshot {
                name: "first".into(),
                size: SIZE,
                ..Snapshot::default()
            },
            Epoch(1),
            None,
        );
        self.store(&catalogue, None);
        self.done(Request::Flush { flush: FlushNo(1) });
        self.store(&catalogue, Some(catalogue.version));
        catalogue.complete();
        self.store(&catalogue, None);
        catalogue
    }

    fn data(&mut self, request: Request) -> Bytes {
        match self.ask(request).unwrap() {
            Reply::Read { data, sums, .. } if block_sums(&data) == sums => data,
            other => panic!("{other:?}"),
        }
    }

    fn head(&mut self, block: u64, count: u32) -> Bytes {
        self.data(
            Request::Read {
                block: BlockIndex(block),
                count,
            }
            .in_layer(HEAD),
        )
    }
}

/// Creates replica 10 with pattern 1 in its snapshot and pattern 2 in its head, both in blocks 8
/// to 71.
async fn with_snapshot(plane: &DataPlane) -> (Client, Catalogue) {
    plane.create_replica(container(10)).await.unwrap();
    let (mut owner, _) = Client::attached(plane, 10, attach_id(1, 1));
    owner.done(write(8, &pattern(64, 1)));
    let catalogue = owner.take_snapshot();
    owner.done(write(8, &pattern(64, 2)).in_layer(HEAD));
    owner.done(Request::Flush { flush: FlushNo(2) });
    (owner, catalogue)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_survives_a_restart_and_its_deletion_removes_the_area() {
    for (engine, place) in ENGINES.into_iter().flat_map(|engine| {
        [
            PoolPlace::Directory,
            PoolPlace::BufferedDirectory as fn(PathBuf) -> PoolPlace,
        ]
        .map(|place| (engine, place))
    }) {
        let dir = tempfile::tempdir().unwrap();
        let area = area_path(dir.path(), 10);
        let plane = start_in(place(dir.path().to_owned()), engine, 1).await;
        let (mut owner, mut catalogue) = with_snapshot(&plane).await;
        assert_eq!(owner.head(8, 64), pattern(64, 2));
        assert_eq!(
            Client::gateway(&plane).data(read_snapshot(10, 8, 64)),
            pattern(64, 1)
        );
        let stat = area.metadata().unwrap();
        let sample = plane.sample().await.replicas.remove(0);
        assert_eq!(
            (stat.mode() & 0o777, sample.layout, sample.area_full),
            (0o600, 6, false)
        );
        assert!(
            (64 * B as u64..=sample.area_bytes).contains(&sample.snapshot_bytes),
            "{sample:?}"
        );
        assert!(
            plane.pool_usage().await[0].taken >= sample.area_bytes,
            "the area counts against the pool"
        );
        plane.shutdown().await;

        let plane = start_in(place(dir.path().to_owned()), engine, 2).await;
        plane.open_replica(container(10), || false).await.unwrap();
        assert_eq!(
            Client::gateway(&plane).data(read_snapshot(10, 8, 64)),
            pattern(64, 1),
            "a reader needs no attach"
        );
        let (mut owner, info) = Client::attached(&plane, 10, attach_id(1, 2));
        owner.store(&catalogue, None);
        assert_eq!((info.rebuilt, owner.head(8, 64)), (false, pattern(64, 2)));

        catalogue.delete(ROOT);
        owner.store(&catalogue, None);
        let until = Instant::now() + Duration::from_secs(60);
        while area.exists() {
            assert!(Instant::now() < until, "the area was not removed");
            owner.done(Request::Ping);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(owner.head(8, 64), pattern(64, 2));
        assert_eq!(
            code(
                Client::gateway(&plane)
                    .ask(read_snapshot(10, 8, 1))
                    .unwrap()
            ),
            Code::Invalid
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relayed_writes_and_copies_keep_their_layer() {
    let from_dir = tempfile::tempdir().unwrap();
    let to_dir = tempfile::tempdir().unwrap();
    let from = start(from_dir.path(), EngineKind::Auto).await;
    let to = start(to_dir.path(), EngineKind::Auto).await;
    let (mut source, _) = with_snapshot(&from).await;
    to.create_replica(container(11)).await.unwrap();
    let (mut target, _) = Client::attached(&to, 11, attach_id(1, 2));
    target.take_snapshot();

    let data = pattern(1, 3);
    let header = Request::WriteHeader {
        block: BlockIndex(8),
        fua: false,
        sums: block_sums(&data),
    };
    let tag = source.send(&header.in_layer(HEAD));
    source.tag -= 1;
    source.send(&Request::Payload {
        replica: ReplicaId(id(10)),
        data: data.clone(),
        forward: Vec::new(),
    });
    assert_eq!(source.receive().unwrap(), (tag, Reply::Done(Kind::Write)));

    let to_target = CopyTarget {
        addr: to.addr().to_string(),
        replica: ReplicaId(id(11)),
        attach: attach_id(1, 2),
    };
    source.done(
        Request::CopyTo {
            block: BlockIndex(0),
            blocks: [1 << 8, 0, 0, 0],
            target: to_target,
        }
        .in_layer(HEAD),
    );
    assert_eq!([source.head(8, 1), target.head(8, 1)], [data.clone(), data]);
    assert_eq!(
        Client::gateway(&from).data(read_snapshot(10, 8, 1)),
        pattern(1, 1)
    );
    assert_eq!(
        Client::gateway(&to).data(read_snapshot(11, 8, 1)),
        vec![0; B]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_reaches_only_existing_replicas_of_its_volume() {
    let dir = tempfile::tempdir().unwrap();
    let plane = start(dir.path(), EngineKind::Auto).await;
    let _owner = with_snapshot(&plane).await;
    plane
        .create_replica(ReplicaSpec {
            volume: VolumeId(id(7)),
            ..container(12)
        })
        .await
        .unwrap();
    let unknown = Reply::Failed {
        kind: Kind::Read,
        code: Code::UnknownReplica,
        block: 0,
    };
    assert_eq!(
        Client::gateway(&plane)
            .ask(read_snapshot(12, 8, 1))
            .unwrap(),
        unknown
    );
    assert_eq!(
        code(
            Client::connect(&plane, PeerRole::Node)
                .ask(read_snapshot(10, 8, 1))
                .unwrap()
        ),
        Code::Invalid
    );
    assert!(
        !area_path(dir.path(), 12).exists(),
        "a replica without snapshots has no area"
    );

    plane
        .delete_replica(spec(10).volume, spec(10).replica, "p", true)
        .await
        .unwrap();
    assert!(!area_path(dir.path(), 10).exists());
    assert_eq!(
        Client::gateway(&plane)
            .ask(read_snapshot(10, 8, 1))
            .unwrap(),
        unknown
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_without_its_area_reports_the_loss_and_serves_no_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let plane = start(dir.path(), EngineKind::Auto).await;
    let _owner = with_snapshot(&plane).await;
    plane.shutdown().await;
    std::fs::remove_file(area_path(dir.path(), 10)).unwrap();

    let plane = start_in(
        PoolPlace::Directory(dir.path().to_owned()),
        EngineKind::Auto,
        2,
    )
    .await;
    plane.open_replica(container(10), || true).await.unwrap();
    assert_eq!(
        code(
            Client::gateway(&plane)
                .ask(read_snapshot(10, 8, 1))
                .unwrap()
        ),
        Code::NotAttached
    );
    assert!(Client::attached(&plane, 10, attach_id(1, 2)).1.rebuilt);
}
