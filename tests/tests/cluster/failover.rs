//! Kills and stops processes under a verifying load.

use std::time::Duration;

use bytes::Bytes;
use cli::load::{Load, LoadSpec, Rng};
use client::control::{ControlClient, ControlConfig};
use client::initiator::{Error, Options, Session};
use client::iscsi::iqn;
use client::iscsi::login::status;
use proto::cluster::{GatewayInfo, Role};
use rustix::process::Signal;

use crate::support::*;

const VOLUME: &str = "tank";
const SIX_DAEMONS: [&str; 6] = [
    "node-1",
    "node-2",
    "node-3",
    "witness-1",
    "witness-2",
    "gateway-1",
];
const FOUR_DAEMONS: [&str; 4] = ["node-1", "node-2", "node-3", "gateway-1"];
const SEED: u64 = 1;
/// Longer than a lease.
const LONG_STOP: Duration = Duration::from_secs(7);

/// Creates the volume, and starts a load on it.
async fn start(cluster: &TestCluster) -> Load {
    cluster.create(VOLUME, "40MiB");
    let spec = LoadSpec {
        depth: 4,
        pause: Duration::from_millis(5),
        ..cluster.load_spec(VOLUME, SEED)
    };
    Load::start(spec)
        .await
        .unwrap_or_else(|error| panic!("{error}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn every_process_can_be_killed_in_turn_under_load() {
    let cluster = TestCluster::up(&[]);
    let load = start(&cluster).await;
    answered(&load, 200).await;
    for part in SIX_DAEMONS {
        cluster.kill(part);
        if part == "gateway-1" {
            cluster.start(part);
        }
        answered(&load, 200).await;
        if part != "gateway-1" {
            cluster.start(part);
        }
        answered(&load, 100).await;
        cluster.wait_in_sync(VOLUME);
    }
    finish(load).await;
    cluster.verify(VOLUME);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn two_of_three_nodes_can_be_down_at_once() {
    let cluster = TestCluster::up(&["--pools", "1"]);
    let load = start(&cluster).await;
    answered(&load, 200).await;
    for (first, second) in [("node-1", "node-2"), ("node-3", "node-1")] {
        // Kill both as close together as possible.
        cluster.kill(first);
        cluster.kill(second);
        answered(&load, 200).await;
        cluster.wait_health("DEGRADED");
        cluster.start(first);
        answered(&load, 50).await;
        cluster.start(second);
        cluster.wait_in_sync(VOLUME);
    }
    finish(load).await;
    cluster.verify(VOLUME);
    cluster.wait_health("HEALTHY");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn all_processes_at_once_can_be_killed() {
    let cluster = TestCluster::three_nodes(&[]);
    let load = start(&cluster).await;
    for _ in 0..2 {
        answered(&load, 200).await;
        let killers: Vec<_> = FOUR_DAEMONS
            .iter()
            .map(|part| cluster.part(part)["pid"].as_i64().expect("it runs"))
            .collect();
        for pid in killers {
            let pid = rustix::process::Pid::from_raw(pid as i32).expect("a pid");
            rustix::process::kill_process(pid, Signal::KILL).expect("it runs");
        }
        for part in FOUR_DAEMONS.iter() {
            cluster.wait_down(part);
        }
        cluster.dev_up(&[]);
        answered(&load, 100).await;
        cluster.wait_in_sync(VOLUME);
    }
    finish(load).await;
    cluster.verify(VOLUME);
}

/// The gateway and the page caches survive, so commands wait and none fails, including flushes.
#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn all_nodes_at_once_can_be_killed() {
    let cluster = TestCluster::three_nodes(&[]);
    let load = start(&cluster).await;
    for _ in 0..2 {
        answered(&load, 200).await;
        let nodes = ["node-1", "node-2", "node-3"];
        for node in nodes.iter() {
            cluster.kill(node);
        }
        for node in nodes.iter() {
            cluster.start(node);
        }
        answered(&load, 200).await;
        cluster.wait_in_sync(VOLUME);
    }
    finish(load).await;
    cluster.verify(VOLUME);
}

/// Kills and restarts processes at random, within what three nodes and two witnesses tolerate.
#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn random_kills_lose_nothing() {
    let cluster = TestCluster::up(&["--pools", "1"]);
    let load = start(&cluster).await;
    let mut rng = Rng::new(SEED);
    for round in 0..5 {
        let mut victims = vec!["node-1", "node-2", "node-3"];
        victims.remove(rng.below(3) as usize);
        if rng.below(3) == 0 {
            victims[rng.below(2) as usize] = "witness-1";
        }
        if rng.below(2) == 0 {
            victims.push("gateway-1");
        }
        for at in (1..victims.len()).rev() {
            victims.swap(at, rng.below(at as u64 + 1) as usize);
        }
        println!("round {round}: {}", victims.join(", "));
        for part in &victims {
            tokio::time::sleep(Duration::from_millis(rng.below(500))).await;
            cluster.kill(part);
        }
        for part in &victims {
            tokio::time::sleep(Duration::from_millis(rng.below(800))).await;
            cluster.start(part);
        }
        answered(&load, 100).await;
        cluster.wait_in_sync(VOLUME);
    }
    finish(load).await;
    cluster.verify(VOLUME);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_stopped_node_is_evicted_and_rejoins() {
    let cluster = TestCluster::three_nodes(&[]);
    let load = start(&cluster).await;
    answered(&load, 200).await;
    cluster.signal("node-2", "STOP");
    // The replica ends its attach by its own clock (R1).
    tokio::join!(answered(&load, 500), tokio::time::sleep(LONG_STOP));
    assert_eq!(cluster.part("node-2")["state"], "stopped");
    cluster.signal("node-2", "CONT");
    cluster.wait_in_sync(VOLUME);
    finish(load).await;
    cluster.verify(VOLUME);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn the_leader_and_the_gateway_can_stop_for_longer_than_a_lease() {
    let cluster = TestCluster::up(&["--pools", "1"]);
    let load = start(&cluster).await;
    answered(&load, 200).await;
    let leader = cluster.json(&["status", "--json"])["leader"]
        .as_str()
        .expect("there is a leader")
        .to_owned();
    for part in [leader.as_str(), "gateway-1"] {
        cluster.signal(part, "STOP");
        tokio::time::sleep(LONG_STOP).await;
        cluster.signal(part, "CONT");
        answered(&load, 200).await;
        cluster.wait_in_sync(VOLUME);
    }
    finish(load).await;
    cluster.verify(VOLUME);
}

/// I/O therefore stalls only for one change of the in-sync set. `cluster drill` measures that
/// stall.
#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_killed_node_is_evicted_when_its_connection_closes_and_not_after_a_timeout() {
    let cluster = TestCluster::three_nodes(&[]);
    let load = start(&cluster).await;
    for node in ["node-1", "node-2", "node-3"] {
        answered(&load, 100).await;
        let begun = cluster.log("gateway-1").len();
        cluster.kill(node);
        answered(&load, 100).await;
        wait_for("the eviction", || {
            cluster.log("gateway-1")[begun..]
                .contains("faulted: connection lost")
                .then_some(())
        });
        cluster.start(node);
        cluster.wait_in_sync(VOLUME);
    }
    finish(load).await;
    cluster.verify(VOLUME);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn resync_copies_little_more_than_the_rewritten_data() {
    const REWRITTEN: u64 = 20 << 20;
    let cluster = TestCluster::three_nodes(&[]);
    cluster.create(VOLUME, "120MiB");
    let load = Load::idle(cluster.load_spec(VOLUME, SEED))
        .await
        .unwrap_or_else(|error| panic!("{error}"));
    load.write(0..60 << 20)
        .await
        .unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(
        cluster.copied(VOLUME).await,
        0,
        "a new volume needs no initial sync"
    );
    cluster.kill("node-2");
    load.write(20 << 20..(20 << 20) + REWRITTEN)
        .await
        .unwrap_or_else(|error| panic!("{error}"));
    let before = cluster.copied(VOLUME).await;
    cluster.start("node-2");
    cluster.wait_in_sync(VOLUME);
    let copied = cluster.copied(VOLUME).await - before;
    println!("{copied} bytes copied for {REWRITTEN} bytes rewritten");
    assert!(
        copied >= REWRITTEN,
        "{copied} bytes cannot be all of {REWRITTEN}"
    );
    assert!(
        copied * 10 <= REWRITTEN * 12,
        "{copied} bytes copied for {REWRITTEN}"
    );
    finish(load).await;
    cluster.verify(VOLUME);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_clean_restart_copies_nothing() {
    let cluster = TestCluster::three_nodes(&[]);
    let mut load = start(&cluster).await;
    answered(&load, 500).await;
    load.stop().await.unwrap_or_else(|error| panic!("{error}"));
    cluster.down();
    for part in FOUR_DAEMONS {
        assert_eq!(cluster.part(part)["state"], "down", "{part}");
        let log = cluster.log(part);
        assert!(!log.contains("panicked"), "{part}: {log}");
    }
    cluster.dev_up(&[]);
    let volume = cluster.wait_in_sync(VOLUME);
    for mirror in volume["report"]["mirrors"]
        .as_array()
        .expect("its owner reports")
    {
        assert_eq!(mirror["dirty_regions"], 0, "{mirror:#}");
    }
    for node in ["node-1", "node-2", "node-3"] {
        // The program's own pages do not count, because their number depends on the build.
        let pid = cluster.part(node)["pid"].as_i64().expect("it runs");
        let status = procfs::process::Process::new(pid as i32)
            .and_then(|process| process.status())
            .expect("it runs");
        let kib = status.rssanon.expect("Linux reports it");
        assert!(
            kib < 32 << 10,
            "{node} at rest has {kib} KiB of anonymous memory"
        );
    }
    load.read_back(None)
        .await
        .unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(cluster.copied(VOLUME).await, 0);
    load.log_out().await;
    cluster.verify(VOLUME);
}

#[test]
fn a_volume_can_be_deleted_after_its_gateway_is_killed() {
    let cluster = TestCluster::one_node(&[]);
    cluster.create(VOLUME, "8MiB");
    cluster.kill("gateway-1");
    let mut unexport = cluster
        .command(&["unexport-volume", VOLUME])
        .spawn()
        .expect("the command starts");
    wait_for("the gateway not to be wanted", || {
        cluster.volume(VOLUME)["export"].is_null().then_some(())
    });
    cluster.start("gateway-1");
    assert!(
        wait_child(&mut unexport, WAIT_TIMEOUT).success(),
        "the gateway closes what it never opened"
    );
    cluster.ok(&["delete-volume", VOLUME, "--yes"]);
    let sessions = cluster.log("gateway-1").matches("session opened").count();
    assert_eq!(sessions, 2, "opened once, and once more to be closed");
}

#[test]
fn a_permanently_lost_gateway_blocks_nothing() {
    let cluster = TestCluster::one_node(&["--gateways", "2"]);
    cluster.create(VOLUME, "64MiB");
    cluster.kill("gateway-1");
    cluster.wait_status("the gateway to be noticed", |status| {
        status["gateways"][0]["up"] == false
    });
    let said = cluster.fails(
        &[
            "create-volume",
            "more",
            "--size=64MiB",
            "--replicas=1",
            "--gateway",
            "gateway-1",
        ],
        1,
    );
    assert!(said.contains("gateway-1 is not up"), "{said}");
    let refused = cluster.fails(&["remove-gateway", "gateway-1"], 1);
    assert!(
        refused.contains(VOLUME) && refused.contains("export-volume"),
        "{refused}"
    );
    cluster.ok(&["export-volume", VOLUME]);
    assert_eq!(
        cluster.volume(VOLUME)["export"],
        "gateway-2",
        "the one that is up"
    );
    cluster.ok(&["remove-gateway", "gateway-1"]);
    cluster.wait_in_sync(VOLUME);
    assert_eq!(
        cluster.wait_health("HEALTHY")["gateways"]
            .as_array()
            .map(Vec::len),
        Some(1)
    );
    cluster.kill("gateway-2");
    cluster.ok(&["delete-volume", VOLUME, "--yes"]);
}

#[test]
fn a_replacement_server_gets_its_replicas_back() {
    let cluster = TestCluster::up(&["--pools", "1"]);
    cluster.create(VOLUME, "64MiB");
    let status = cluster.json(&["status", "--json"]);
    let members = status["members"]
        .as_array()
        .expect("a list")
        .iter()
        .map(|member| {
            let text = |key: &str| member[key].as_str().unwrap_or_default().to_owned();
            match text("role").as_str() {
                "node" => [
                    "--node".to_owned(),
                    format!(
                        "{}={},{}",
                        text("name"),
                        text("control_addr"),
                        text("data_addr")
                    ),
                ],
                _ => [
                    "--witness".to_owned(),
                    format!("{}={}", text("name"), text("control_addr")),
                ],
            }
        });
    let members: Vec<String> = members.flatten().collect();
    let init = |config: &str| {
        let mut args = vec![
            "--config",
            config,
            "init",
            "--name",
            status["name"].as_str().expect("a name"),
        ];
        args.extend(members.iter().map(String::as_str));
        cluster.command(&args)
    };
    cluster.kill("node-2");
    let pools: Vec<_> = std::fs::read_dir(cluster.home("node-2").join("pools"))
        .expect("its pools")
        .collect();
    std::fs::remove_dir_all(cluster.home("node-2").join("state")).expect("removed");
    for pool in pools.iter().flatten() {
        std::fs::remove_dir_all(pool.path()).expect("removed");
    }
    cluster.start("node-2");
    let elsewhere = cluster.dir().join("another.toml");
    let said = fails(init(elsewhere.to_str().expect("a plain path")), 1);
    assert!(
        said.contains("node-1") && said.contains("already") && !elsewhere.exists(),
        "{said}"
    );
    let own = cluster.dir().join("cluster.toml");
    let formed = output(init(own.to_str().expect("a plain path")));
    assert!(formed.status.success(), "{}", stderr(&formed));
    cluster.wait_log("node-2", "md99-pool is missing");
    for pool in pools.iter().flatten() {
        std::fs::write(pool.path().join("md99-pool"), "").expect("the mark is made");
    }
    cluster.wait_in_sync(VOLUME);
    cluster.verify(VOLUME);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn an_unexported_volume_serves_no_initiator_during_verification() {
    let cluster = TestCluster::one_node(&["--pool-size", "1TiB"]);
    cluster.create(VOLUME, "256GiB");
    let session = Session::connect(cluster.portal("gateway-1"), &Options::new(iqn(VOLUME)))
        .await
        .expect("a login");
    session
        .write_zeroes(0, 8, false)
        .await
        .expect("it is served");
    let refused = cluster.fails(&["delete-volume", VOLUME, "--yes"], 1);
    assert!(
        refused.contains("is logged in") && refused.contains("unexport-volume"),
        "{refused}"
    );
    // The volume's size makes the comparison outlast the test.
    let progress = cluster.dir().join("progress");
    let mut compare = cluster.command(&["verify-volume", VOLUME]);
    let mut comparing = compare
        .stderr(std::fs::File::create(&progress).expect("a file"))
        .spawn()
        .expect("it starts");
    wait_for("the comparison to begin", || {
        std::fs::read_to_string(&progress)
            .ok()
            .filter(|said| said.contains('%'))
    });
    cluster.ok(&["unexport-volume", VOLUME]);
    session
        .write_zeroes(0, 8, false)
        .await
        .expect_err("the volume is served no more");
    assert!(
        !wait_child(&mut comparing, WAIT_TIMEOUT).success(),
        "the comparison ends with the session"
    );
    cluster.ok(&["delete-volume", VOLUME, "--yes"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn initiators_that_boot_before_the_cluster_are_told_to_retry() {
    let cluster = TestCluster::one_node(&[]);
    cluster.create(VOLUME, "64MiB");
    let portal = cluster.portal("gateway-1");
    for part in ["node-1", "gateway-1"].iter() {
        cluster.kill(part);
    }
    // `start` blocks until the gateway answers, which needs the node.
    let dir = cluster.dir().to_str().expect("a plain path");
    let mut starting = program(&["dev", "start", "gateway-1", "--dir", dir])
        .spawn()
        .expect("the command starts");
    let options = Options::new(iqn(VOLUME));
    let until = std::time::Instant::now() + WAIT_TIMEOUT;
    let mut told = 0;
    loop {
        assert!(std::time::Instant::now() < until, "never logged in");
        match Session::connect(portal, &options).await {
            Ok(_) => break,
            Err(Error::Login {
                status: status::UNAVAILABLE,
            }) => {
                told += 1;
                if told == 1 {
                    cluster.start("node-1");
                }
            }
            Err(Error::Login { status }) => {
                panic!("{status:#06x} is final for an initiator's first login")
            }
            // The gateway does not listen yet.
            Err(_) => {}
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(told > 0);
    wait_child(&mut starting, WAIT_TIMEOUT);
}

/// Registers a gateway under other addresses, to imitate the view from another host.
async fn register(cluster: &TestCluster, known: GatewayInfo) {
    let status = cluster.json(&["status", "--json"]);
    let member = status["members"][0]["control_addr"]
        .as_str()
        .expect("an address")
        .to_owned();
    let control = ControlClient::new(ControlConfig::new([member]));
    // A gateway would register again if it lost its NVMe/TCP portal.
    let known = GatewayInfo {
        nvme_portal: Some(known.portal.clone()),
        ..known
    };
    control
        .register_gateway(known)
        .await
        .expect("it is made known");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_volume_in_use_is_not_deleted_when_its_gateway_is_unreachable() {
    let cluster = TestCluster::one_node(&["--gateways", "2"]);
    cluster.create(VOLUME, "64MiB");
    let portal = cluster.portal("gateway-1");
    let session = Session::connect(portal, &Options::new(iqn(VOLUME)))
        .await
        .expect("a login");
    // On another host, the gateway's loopback address reaches nothing, or a different gateway.
    let nobody = format!("127.0.0.1:{}", free_ports(1));
    let other = cluster.part("gateway-2")["control"]
        .as_str()
        .expect("an address")
        .to_owned();
    for control_addr in [nobody, other] {
        register(
            &cluster,
            GatewayInfo {
                name: "gateway-1".into(),
                control_addr,
                portal: portal.to_string(),
                nvme_portal: None,
            },
        )
        .await;
        let refused = cluster.fails(&["delete-volume", VOLUME, "--yes"], 1);
        assert!(
            refused.contains("gateway-1") && refused.contains("unexport-volume"),
            "{refused}"
        );
        session
            .write_zeroes(0, 8, false)
            .await
            .expect("it is still served");
    }
    cluster.ok(&["unexport-volume", VOLUME]);
    cluster.ok(&["delete-volume", VOLUME, "--yes"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn export_succeeds_when_another_target_answers_at_the_portal_address() {
    let cluster = TestCluster::one_node(&["--gateways", "2"]);
    cluster.create(VOLUME, "64MiB");
    // Imitate two gateways on 127.0.0.1:3260 of separate hosts, as seen from gateway-1's host.
    let control_addr = cluster.part("gateway-2")["control"]
        .as_str()
        .expect("an address")
        .to_owned();
    let portal = cluster.portal("gateway-1").to_string();
    register(
        &cluster,
        GatewayInfo {
            name: "gateway-2".into(),
            control_addr,
            portal,
            nvme_portal: None,
        },
    )
    .await;
    cluster.ok(&[
        "create-volume",
        "other",
        "--size",
        "64MiB",
        "--replicas",
        "1",
        "--gateway",
        "gateway-2",
    ]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn recovery_reports_an_unknown_loss_as_unknown() {
    let cluster = TestCluster::up(&["--pools", "1"]);
    cluster.create(VOLUME, "64MiB");
    let session = Session::connect(cluster.portal("gateway-1"), &Options::new(iqn(VOLUME)))
        .await
        .expect("a login");
    cluster.kill("node-2");
    cluster.kill("node-3");
    // Write one block in each mirror to node-1 only.
    for mirror in 0..5 {
        session
            .write(mirror * 512, Bytes::from(vec![7; 4096]), false)
            .await
            .expect("it is served");
    }
    session.sync_cache().await.expect("it is served");
    wait_for("the others to have left", || {
        let volume = cluster.volume(VOLUME);
        let alone = |mirror: &serde_json::Value| {
            mirror["in_sync"]["members"].as_array().map(Vec::len) == Some(1)
        };
        volume["mirrors"]
            .as_array()
            .expect("a list")
            .iter()
            .all(alone)
            .then_some(())
    });
    cluster.kill("gateway-1");
    cluster.kill("node-1");
    for part in ["node-2", "node-3", "gateway-1"].iter() {
        cluster.start(part);
    }
    let said = wait_for("its owner to say what it waits for", || {
        let said = stdout(&output(cluster.command(&["recover-volume", VOLUME])));
        said.contains("may be lost").then_some(said)
    });
    assert!(said.contains("node-1") && !said.contains("0 B"), "{said}");
}

#[test]
fn init_repeated_without_the_name_advises_keeping_the_cluster_file() {
    let cluster = TestCluster::up(&["--nodes", "2", "--pools", "1", "--gateways", "0"]);
    let members = cli::dev::Dev::open(cluster.dir())
        .expect("it is there")
        .definition()
        .members;
    let members = members.into_iter().flat_map(|member| match member.role {
        Role::Node => [
            "--node".to_owned(),
            format!(
                "{}={},{}",
                member.name, member.control_addr, member.data_addr
            ),
        ],
        Role::Witness => [
            "--witness".to_owned(),
            format!("{}={}", member.name, member.control_addr),
        ],
    });
    let mut init = cluster.command(&["init"]);
    init.args(members);
    let said = fails(init, 1);
    assert!(
        said.contains("--name dev") && !said.contains("remove"),
        "{said}"
    );
}

#[test]
fn a_volume_that_filled_the_pools_can_be_recreated_immediately() {
    let cluster = TestCluster::up(&["--pool-size", "256MiB", "--gateways", "0"]);
    cluster.wait_status("a witness to lead", |status| {
        status["leader"]
            .as_str()
            .is_some_and(|it| it.starts_with("witness"))
    });
    // Leave node-3 out, because requests to it would hang.
    let file = cluster.dir().join("witness.toml");
    let mut config = cli::config::ClusterConfig::load(&cluster.dir().join("cluster.toml"))
        .expect("dev wrote it");
    config.members = vec![
        cluster.part("witness-1")["control"]
            .as_str()
            .expect("an address")
            .to_owned(),
    ];
    config.save(&file).expect("a file");
    let file = file.to_str().expect("a plain path");
    let create = [
        "--config",
        file,
        "create-volume",
        VOLUME,
        "--size",
        "1GiB",
        "--no-export",
    ];
    cluster.ok(&create);
    // The node is slow to delete its replicas, but does not count as down. It is signalled
    // directly, because starting a command would lengthen the stop on a busy machine.
    let node =
        cli::dev::process::Identity::load(&cluster.home("node-3").join("pid")).expect("it runs");
    node.signal(Signal::STOP).expect("it runs");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            std::thread::sleep(Duration::from_secs(1));
            node.signal(Signal::CONT).expect("it runs");
        });
        cluster.ok(&["--config", file, "delete-volume", VOLUME, "--yes"]);
        cluster.ok(&create);
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_possibly_superseded_gateway_fails_the_path_check() {
    let cluster = TestCluster::one_node(&["--gateways", "2"]);
    cluster.create(VOLUME, "64MiB");
    let portal = cluster.portal("gateway-1");
    let options = Options::new(iqn(VOLUME));
    let session = Session::connect(portal, &options).await.expect("a login");
    session.test_unit_ready().await.expect("it is served");
    // To the gateway this looks like a network partition, in which gateway-2 may have taken over.
    cluster.signal("node-1", "STOP");
    // This is multipathd's path check.
    let until = std::time::Instant::now() + WAIT_TIMEOUT;
    while session.test_unit_ready().await.is_ok() {
        assert!(
            std::time::Instant::now() < until,
            "it says that it is ready, and answers no read or write"
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let again = Session::connect(portal, &options).await;
    assert!(
        matches!(
            again,
            Err(Error::Login {
                status: status::UNAVAILABLE
            })
        ),
        "{again:?}"
    );
    // No other gateway took over, so this one resumes.
    cluster.signal("node-1", "CONT");
    let session = wait_login(portal, &options).await;
    session
        .write_zeroes(0, 8, false)
        .await
        .expect("it is served");
}
