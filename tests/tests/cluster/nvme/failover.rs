//! An encrypted volume with two gateways, through faults and moves.

use cli::load::{INITIATOR, Initiator, Load, LoadSpec};
use proto::cluster::Protocol;
use serde_json::json;

use super::pair::*;
use super::reservations::{ACQUIRE, REGISTER, WRITE_EXCLUSIVE, registrations, reserve};
use super::*;
use crate::encryption::shell;

/// The load uses the bytes below this offset.
const AREA: u64 = 8 << 20;
/// The first block that the test writes itself.
const LBA: u64 = AREA / 512;
const MARKER: &str = "plaintext-marker";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drill_loses_a_gateway() {
    let cluster = &TestCluster::three_nodes(&SECURE_PAIR);
    for gateway in GATEWAYS {
        portal(cluster, gateway).await;
    }
    cluster.wait_health("HEALTHY");
    let dir = cluster.dir().display();
    let listed = run_json(cluster, &format!("drill --list --dir {dir}"));
    let mut scenarios = listed["scenarios"].as_array().unwrap().iter();
    let lose_gateway = scenarios
        .find(|it| it["scenario"] == "lose-gateway")
        .unwrap();
    assert!(lose_gateway["refused"].is_null(), "{lose_gateway}");
    let results = run_json(
        cluster,
        &format!("drill lose-gateway --protocol nvme --yes --seconds 1 --size 8MiB --dir {dir}"),
    );
    assert_eq!(
        (&results["scenarios"][0]["data_correct"], &results["passed"]),
        (&json!(true), &json!(true))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn load_survives_moves_a_lost_node_and_a_killed_owner() {
    let cluster =
        &TestCluster::up(&[&["--witnesses", "0", "--pools", "2"][..], &SECURE_PAIR].concat());
    let portals = create_pair(cluster, 3).await;
    let host = &allow_host(cluster, &Keys::generate());
    let owner = attach(portals[0], host).await;
    let partner = wait_connect(portals[1], host).await;
    assert_eq!(
        (partner.namespace().ana, partner.namespace().nguid),
        (Ana::Inaccessible, owner.namespace().nguid)
    );
    assert_ne!(
        owner.identity().controller_id,
        partner.identity().controller_id
    );
    assert_eq!(
        code(partner.write(LBA, block(0xee), false).await),
        status::INACCESSIBLE
    );
    let marker = Bytes::from(MARKER.repeat(256));
    owner.write(LBA, marker.clone(), true).await.unwrap();
    assert_eq!(files_with(cluster, MARKER), "");

    let name = Initiator::name_in(Protocol::Nvme, INITIATOR);
    let spec = LoadSpec {
        chap: cli::volume::access::admit(&library(cluster), VOLUME, &name)
            .await
            .unwrap(),
        other_portals: vec![portals[1]],
        area: Some(AREA),
        depth: 4,
        pause: Duration::from_millis(20),
        ..LoadSpec::new(portals[0], nqn(VOLUME), 1)
    };
    let mut load = Load::start(spec).await.unwrap();
    answered(&load, 20).await;

    let view = view(cluster).await;
    let replica = &view.volume_named(VOLUME).unwrap().mirrors[0].replicas[0];
    let node = cli::status::name(&view, replica.node);
    let to = if replica.pool == "pool-1" {
        "pool-2"
    } else {
        "pool-1"
    };
    run(
        cluster,
        &format!(
            "move-replica {VOLUME} --from {node}/{} --to {node}/{to}",
            replica.pool
        ),
    );
    cluster.kill("node-3");
    answered(&load, 20).await;
    run(cluster, &format!("resize-volume {VOLUME} --size 20MiB"));
    for controller in [&owner, &partner] {
        in_time(
            "the notice",
            controller.wait_for(|namespace| namespace.blocks == 20 * 2048),
        )
        .await
        .unwrap();
    }

    // The partner's controller stays connected, and learns of the take-over from a notice.
    cluster.kill(GATEWAYS[0]);
    wait_optimized(&partner).await;
    assert_eq!(partner.read(LBA, 8).await.unwrap(), marker);
    answered(&load, 20).await;

    cluster.start("node-3");
    cluster.start(GATEWAYS[0]);
    shell(
        cluster,
        "cluster unlock-volume safe --key-file key --gateway gateway-1",
    );
    let returned = wait_connect(portals[0], host).await;
    assert_eq!(
        returned.namespace().ana,
        Ana::Inaccessible,
        "nothing fails back"
    );
    run(
        cluster,
        &format!("export-volume {VOLUME} --gateway {}", GATEWAYS[0]),
    );
    wait_optimized(&returned).await;
    assert!(
        partner.flush().await.unwrap_err().is_path_error(),
        "the former owner serves no I/O"
    );
    answered(&load, 20).await;

    load.stop().await.unwrap();
    load.read_back(Some(AREA)).await.unwrap();
    load.log_out().await;
    cluster.wait_in_sync(VOLUME);
    cluster.verify(VOLUME);
}

/// The host repeats a write on the other path at once, as Linux does, while the first copy waits in
/// the owner's socket.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_owner_lands_no_late_write() {
    let cluster = &TestCluster::three_nodes(&SECURE_PAIR);
    let portals = create_pair(cluster, 3).await;
    let host = &allow_host(cluster, &Keys::generate());
    let owner = attach(portals[0], host).await;
    let partner = wait_connect(portals[1], host).await;
    assert_eq!(reserve(&owner, REGISTER, 0, &[0, 0xa]).await, 0);
    assert_eq!(
        reserve(&owner, ACQUIRE, WRITE_EXCLUSIVE, &[0xa, 0]).await,
        0
    );
    cluster.wait_health("HEALTHY");

    cluster.signal(GATEWAYS[0], "STOP");
    let stalled = tokio::spawn(async move { owner.write(LBA, block(0xee), false).await });
    wait_optimized(&partner).await;
    assert_eq!(registrations(&partner).await, [(0xa, true)]);
    partner
        .write(LBA, block(2), false)
        .await
        .expect("the host holds its reservation on both paths");
    cluster.signal(GATEWAYS[0], "CONT");
    assert!(
        in_time("the former owner", stalled)
            .await
            .unwrap()
            .unwrap_err()
            .is_path_error()
    );
    assert_eq!(partner.read(LBA, 8).await.unwrap(), block(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bench_follows_a_change_of_owner() {
    let cluster = &TestCluster::one_node(&SECURE_PAIR);
    create_pair(cluster, 1).await;
    std::thread::scope(|scope| {
        let bench = scope.spawn(|| {
            output(cluster.command(&["bench", VOLUME, "--verify", "--yes", "--seconds=4"]))
        });
        wait_for("the benchmark to connect", || {
            let sessions = cluster.ok(&["list-sessions", "--json"]);
            (sessions.contains("bench") || bench.is_finished()).then_some(())
        });
        cluster.ok(&["export-volume", VOLUME, "--gateway", "gateway-2"]);
        let ended = bench.join().unwrap();
        says(
            &(stdout(&ended) + &stderr(&ended)),
            &["every byte is right"],
        );
    });
}
