//! Persistent reservations, COMPARE AND WRITE and the SCSI options of a volume, through two
//! gateways.

use bytes::Bytes;
use client::initiator::{Command, Error, Options, Session};
use client::iscsi::iqn;
use client::iscsi::pdu::request::Function;
use client::scsi::status;

use crate::support::*;

const VOLUME: &str = "tank";
const GATEWAYS: [&str; 2] = ["gateway-1", "gateway-2"];
const REGISTER: u8 = 0;
const RESERVE: u8 = 1;
const PREEMPT_AND_ABORT: u8 = 5;
/// Write exclusive, registrants only: the type that Windows and Pacemaker use.
const TYPE: u8 = 5;

/// Logs in to a gateway, and waits for it to serve the volume. A host always has the same ISID.
async fn log_in(cluster: &TestCluster, volume: &str, host: &str, gateway: &str) -> Session {
    let options = Options {
        initiator: format!("iqn.2026-11.io.md99:{host}"),
        ..Options::new(iqn(volume))
    };
    wait_login(cluster.portal(gateway), &options).await
}

async fn paths(cluster: &TestCluster, host: &str) -> [Session; 2] {
    [
        log_in(cluster, VOLUME, host, GATEWAYS[0]).await,
        log_in(cluster, VOLUME, host, GATEWAYS[1]).await,
    ]
}

async fn reserve_out(session: &Session, action: u8, key: u64, other: u64) {
    let list = [key, other, 0].map(u64::to_be_bytes).concat();
    session
        .checked(Command::new(&[0x5f, action, TYPE, 0, 0, 0, 0, 0, 24]).output(list.into()))
        .await
        .unwrap();
}

/// The registered keys, and the key of the reservation's holder.
async fn keys(session: &Session) -> (Vec<u64>, u64) {
    let read = async |action| {
        let data = session
            .checked(Command::new(&[0x5e, action, 0, 0, 0, 0, 0, 1, 0]).input(256))
            .await
            .unwrap()
            .data;
        data[8..]
            .as_chunks()
            .0
            .iter()
            .map(|key| u64::from_be_bytes(*key))
            .collect::<Vec<_>>()
    };
    (read(0).await, read(1).await[0])
}

fn sector(fill: u8) -> Bytes {
    vec![fill; 512].into()
}

async fn assert_fenced(session: &Session) {
    let written = session.write(0, sector(0xee), false).await;
    assert!(
        matches!(
            written,
            Err(Error::Status {
                status: status::RESERVATION_CONFLICT,
                ..
            })
        ),
        "{written:?}"
    );
}

/// Adds one to the counter in sector 9 with COMPARE AND WRITE, `times` times.
async fn count(session: Session, times: u8) {
    for _ in 0..times {
        // Each failure is due to another session's success, and those are fewer than 256.
        for attempt in 0.. {
            assert!(attempt < 256, "COMPARE AND WRITE never succeeds");
            let old = session.read(9, 1).await.unwrap();
            let data = [&old[..], &sector(old[0] + 1)].concat().into();
            match session
                .checked(Command::new(&[0x89, 0, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 1]).output(data))
                .await
            {
                Ok(_) => break,
                Err(Error::Status { key: 0xe, .. }) => {}
                Err(error) => panic!("{error}"),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reservations_survive_the_owner_and_two_nodes_and_fence_both_paths() {
    let cluster = TestCluster::up(&["--gateways", "2"]);
    cluster.ok(&[
        "create-volume",
        VOLUME,
        "--size",
        "64MiB",
        "--gateway",
        GATEWAYS[0],
        "--gateway",
        GATEWAYS[1],
    ]);
    let a = paths(&cluster, "a").await;
    let b = paths(&cluster, "b").await;

    let counting: Vec<_> = a
        .iter()
        .chain(&b)
        .map(|path| tokio::spawn(count(path.clone(), 25)))
        .collect();
    for task in counting {
        task.await.unwrap();
    }
    assert_eq!(
        a[0].read(9, 1).await.unwrap(),
        sector(100),
        "an update was lost"
    );

    reserve_out(&a[0], REGISTER, 0, 0xa).await;
    reserve_out(&a[0], RESERVE, 0xa, 0).await;
    // The same name and ISID at the other portal group is another nexus.
    assert_fenced(&a[1]).await;
    reserve_out(&a[1], REGISTER, 0, 0xa).await;
    for path in &b {
        reserve_out(path, REGISTER, 0, 0xb).await;
    }
    a[1].write(0, sector(1), true).await.unwrap();
    reserve_out(&b[1], PREEMPT_AND_ABORT, 0xb, 0xa).await;
    for path in &a {
        assert_fenced(path).await;
    }
    let shown = cluster.ok(&["show-volume", VOLUME]);
    assert!(
        shown.contains("write exclusive, registrants only") && shown.contains("key 0xb: holder"),
        "{shown}"
    );

    for part in ["node-1", "node-2", GATEWAYS[0]] {
        cluster.kill(part);
    }
    // The partner's sessions continue.
    assert_eq!(keys(&b[1]).await, (vec![0xb, 0xb], 0xb));
    assert_fenced(&a[1]).await;
    b[1].write(1, sector(2), true).await.unwrap();

    // The former owner returns as the partner, with its portal group tag.
    cluster.start(GATEWAYS[0]);
    let a = log_in(&cluster, VOLUME, "a", GATEWAYS[0]).await;
    let b = log_in(&cluster, VOLUME, "b", GATEWAYS[0]).await;
    assert_fenced(&a).await;
    b.write(2, sector(3), true).await.unwrap();
    assert_eq!(
        a.read(0, 3).await.unwrap(),
        [sector(1), sector(2), sector(3)].concat()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volume_has_4096_byte_blocks_and_becomes_read_only_under_a_session() {
    let cluster = TestCluster::one_node(&[]);
    let refused = cluster.fails(
        &[
            "create-volume",
            VOLUME,
            "--size",
            "64MiB",
            "--block-size",
            "1024",
        ],
        2,
    );
    assert!(refused.contains("512 or 4096"), "{refused}");
    cluster.ok(&[
        "create-volume",
        VOLUME,
        "--size",
        "64MiB",
        "--replicas",
        "1",
        "--block-size",
        "4096",
    ]);
    let session = log_in(&cluster, VOLUME, "a", GATEWAYS[0]).await;
    let capacity = session.read_capacity16().await.unwrap();
    assert_eq!((capacity.blocks, capacity.block_len), (16_384, 4096));

    let last_block = |opcode| Command::new(&[opcode, 0, 0, 0, 0x3f, 0xff, 0, 0, 1]);
    let write = || session.checked(last_block(0x2a).output(vec![7; 4096].into()));
    write().await.unwrap();
    cluster.ok(&["export-volume", VOLUME, "--read-only"]);
    let until = std::time::Instant::now() + WAIT_TIMEOUT;
    while !matches!(
        write().await,
        Err(Error::Status {
            key: 7,
            code: 0x2700,
            ..
        })
    ) {
        assert!(
            std::time::Instant::now() < until,
            "the volume stays writable"
        );
    }
    assert_eq!(
        session
            .checked(last_block(0x28).input(4096))
            .await
            .unwrap()
            .data,
        vec![7; 4096]
    );
    cluster.ok(&["set-volume", VOLUME, "--read-write"]);
    while let Err(error) = write().await {
        assert!(std::time::Instant::now() < until, "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sanitize_continues_through_resets_and_a_logout() {
    const IN_PROGRESS: (u8, u16) = (2, 0x041b);
    let cluster = TestCluster::one_node(&[]);
    // Under this limit the overwrite would take an hour.
    cluster.ok(&[
        "create-volume",
        VOLUME,
        "--size",
        "16MiB",
        "--replicas",
        "1",
        "--bandwidth-limit",
        "4KiB",
    ]);
    let session = log_in(&cluster, VOLUME, "a", GATEWAYS[0]).await;
    let observer = log_in(&cluster, VOLUME, "b", GATEWAYS[0]).await;
    // OVERWRITE with IMMED: one pass of the byte 5Ah.
    let overwrite =
        Command::new(&[0x48, 0x81, 0, 0, 0, 0, 0, 0, 5]).output(vec![1, 0, 0, 1, 0x5a].into());
    session.checked(overwrite).await.unwrap();
    for function in [
        Function::AbortTaskSet,
        Function::LunReset,
        Function::TargetWarmReset,
    ] {
        assert_eq!(
            session.manage(function, u32::MAX).await.unwrap(),
            0,
            "{function:?}"
        );
    }
    session.logout().await.unwrap();

    let test_unit_ready = async || {
        observer
            .execute(Command::new(&[0]))
            .await
            .unwrap()
            .sense_code()
    };
    // The unit attentions of the two resets come first.
    let answers = [
        test_unit_ready().await,
        test_unit_ready().await,
        test_unit_ready().await,
    ];
    assert_eq!((answers[0].0, answers[2]), (6, IN_PROGRESS), "{answers:x?}");
    cluster.ok(&["set-volume", VOLUME, "--bandwidth-limit", "none"]);
    let until = std::time::Instant::now() + WAIT_TIMEOUT;
    while test_unit_ready().await == IN_PROGRESS {
        assert!(
            std::time::Instant::now() < until,
            "the overwrite does not finish"
        );
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    assert_eq!(
        observer.read((16 << 20) / 512 - 1, 1).await.unwrap(),
        sector(0x5a)
    );
}
