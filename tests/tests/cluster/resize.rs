//! Growing a volume while it is served.

pub mod moves;

use bytes::Bytes;
use cli::load::{Load, LoadSpec};
use client::initiator::{Command, Options, Session};
use client::iscsi::iqn;

use crate::support::*;

const VOLUME: &str = "tank";
const MIB: u64 = 1 << 20;
/// UNIT ATTENTION, CAPACITY DATA HAS CHANGED.
const CAPACITY_CHANGED: (u8, u16) = (6, 0x2a09);

/// Checks that the session is told of the new size, and that its last block is empty and can be
/// written.
async fn use_new_size(session: &Session, bytes: u64) {
    assert_eq!(
        session
            .execute(Command::new(&[0; 6]))
            .await
            .unwrap()
            .sense_code(),
        CAPACITY_CHANGED
    );
    assert_eq!(session.read_capacity16().await.unwrap().blocks, bytes / 512);
    assert!(session.read(bytes / 512 - 8, 8).await.unwrap() == vec![0; 4096]);
    session
        .write(bytes / 512 - 8, Bytes::from(vec![7; 4096]), true)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_volume_grows_under_load_and_an_absent_replica_follows() {
    let cluster = TestCluster::up(&["--pools", "1"]);
    cluster.create(VOLUME, "65MiB");
    let load = Load::start(LoadSpec {
        depth: 4,
        pause: std::time::Duration::from_millis(5),
        ..cluster.load_spec(VOLUME, 1)
    })
    .await
    .unwrap();
    let mut options = Options::new(iqn(VOLUME));
    options.initiator = "iqn.2026-11.io.md99:other".into();
    let session = Session::connect(cluster.portal("gateway-1"), &options)
        .await
        .unwrap();
    session.test_unit_ready().await.unwrap();
    answered(&load, 100).await;

    assert!(
        cluster
            .ok(&["resize-volume", VOLUME, "--size", "100MiB"])
            .contains("grew from 65 MiB to 100 MiB")
    );
    use_new_size(&session, 100 * MIB).await;
    answered(&load, 100).await;
    assert!(
        !cluster.log("gateway-1").contains("faulted"),
        "no replica leaves the in-sync set"
    );

    // A grown replica is still guarded against the deletion of its file.
    let pool = std::fs::read_dir(cluster.home("node-1").join("pools/pool-1")).unwrap();
    let file = pool
        .map(|entry| entry.unwrap().path())
        .find(|path| path.extension() == Some("replica".as_ref()))
        .unwrap();
    std::fs::remove_file(&file).unwrap();
    wait_for("the file to return", || file.exists().then_some(()));
    cluster.wait_in_sync(VOLUME);

    cluster.kill("node-2");
    assert!(
        cluster
            .ok(&["resize-volume", VOLUME, "--size", "+100MiB"])
            .contains("node-2")
    );
    use_new_size(&session, 200 * MIB).await;
    cluster.start("node-2");
    cluster.wait_in_sync(VOLUME);

    // Only the replicas that missed the resize remain.
    cluster.kill("node-1");
    cluster.kill("node-3");
    for bytes in [100 * MIB, 200 * MIB] {
        assert!(session.read(bytes / 512 - 8, 8).await.unwrap() == vec![7; 4096]);
    }
    cluster.start("node-1");
    cluster.start("node-3");
    finish(load).await;
    cluster.wait_in_sync(VOLUME);
    cluster.verify(VOLUME);

    assert!(
        cluster
            .fails(&["resize-volume", VOLUME, "--size", "199MiB"], 1)
            .contains("cannot shrink")
    );
    assert!(
        cluster
            .fails(&["resize-volume", VOLUME, "--size", "40TiB"], 1)
            .contains("pool")
    );
    assert_eq!(cluster.volume(VOLUME)["size"], 200 * MIB);
}
