//! Kills and stops processes under a verifying load.

use std::time::Duration;

use bytes::Bytes;
use cli::load::{Load, LoadSpec, Rng};
use client::control::{ControlClient, ControlConfig};
use client::initiator::{Error, Options, Session};
use client::iscsi::iqn;
use client::iscsi::login::status;
use proto::cluster::{GatewayInfo, Role};

use crate::support::*;

const VOLUME: &str = "tank";
const EVERYBODY: [&str; 6] = ["node-1", "node-2", "node-3", "witness-1", "witness-2", "gateway-1"];
/// The longest stall allowed after a kill, on a busy machine. The target for an idle machine is a median of 100 ms; the
/// test prints that figure without asserting it.
const KILL_STALL_MS: f64 = 1_000.0;
/// The longest stall allowed when a node hangs, on a busy machine. The target for an idle machine is 2.5 s.
const STOP_STALL_MS: f64 = 6_000.0;

async fn start(cluster: &TestCluster, seed: u64) -> Load {
    println!("seed {seed}");
    let spec = LoadSpec { depth: 4, area: Some(128 << 20), ..cluster.load_spec(VOLUME, seed) };
    Load::start(spec).await.unwrap_or_else(|error| panic!("{error}"))
}

fn seed() -> u64 {
    uuid::Uuid::new_v4().as_u64_pair().0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn every_process_can_be_killed_in_turn_under_load() {
    let cluster = TestCluster::up(&[]);
    cluster.create(VOLUME, "512MiB");
    let load = start(&cluster, seed()).await;
    answered(&load, 200).await;
    for part in EVERYBODY {
        load.take();
        cluster.kill(part);
        if part == "gateway-1" {
            cluster.start(part);
        }
        answered(&load, 300).await;
        println!("{part} killed: longest stall {:.0} ms", load.take().longest_ms);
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
    let cluster = TestCluster::up(&[]);
    cluster.create(VOLUME, "512MiB");
    let load = start(&cluster, seed()).await;
    answered(&load, 200).await;
    for (first, second) in [("node-1", "node-2"), ("node-3", "node-1")] {
        // Kill both as close together as possible.
        cluster.kill(first);
        cluster.kill(second);
        answered(&load, 300).await;
        // The owner's report is at most a second old.
        wait_for("the cluster to be degraded", || {
            (cluster.json(&["status", "--json"])["health"] == "DEGRADED").then_some(())
        });
        cluster.start(first);
        answered(&load, 50).await;
        cluster.start(second);
        cluster.wait_in_sync(VOLUME);
    }
    finish(load).await;
    cluster.verify(VOLUME);
    assert_eq!(cluster.json(&["status", "--json"])["health"], "HEALTHY");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn all_processes_at_once_can_be_killed() {
    let cluster = TestCluster::up(&[]);
    cluster.create(VOLUME, "256MiB");
    let load = start(&cluster, seed()).await;
    for _ in 0..2 {
        answered(&load, 300).await;
        let killers: Vec<_> =
            EVERYBODY.iter().map(|part| cluster.part(part)["pid"].as_i64().expect("it runs")).collect();
        for pid in killers {
            let pid = rustix::process::Pid::from_raw(pid as i32).expect("a pid");
            rustix::process::kill_process(pid, rustix::process::Signal::KILL).expect("it runs");
        }
        EVERYBODY.iter().for_each(|part| cluster.wait_down(part));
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
    let cluster = TestCluster::up(&[]);
    cluster.create(VOLUME, "256MiB");
    let load = start(&cluster, seed()).await;
    for _ in 0..2 {
        answered(&load, 300).await;
        let nodes = ["node-1", "node-2", "node-3"];
        nodes.iter().for_each(|node| cluster.kill(node));
        nodes.iter().for_each(|node| cluster.start(node));
        answered(&load, 300).await;
        cluster.wait_in_sync(VOLUME);
    }
    finish(load).await;
    cluster.verify(VOLUME);
}

/// Kills and restarts processes at random, within what three nodes and two witnesses tolerate.
#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn random_kills_lose_nothing() {
    let cluster = TestCluster::up(&[]);
    cluster.create(VOLUME, "256MiB");
    let seed = seed();
    let load = start(&cluster, seed).await;
    let mut rng = Rng::new(seed ^ 1);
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
    let cluster = TestCluster::up(&[]);
    cluster.create(VOLUME, "256MiB");
    let load = start(&cluster, seed()).await;
    answered(&load, 200).await;
    load.take();
    cluster.signal("node-2", "STOP");
    answered(&load, 500).await;
    let stalled = load.take().longest_ms;
    println!("node-2 stopped: longest stall {stalled:.0} ms");
    assert!(stalled < STOP_STALL_MS, "{stalled} ms");
    // Longer than a lease: the replica ends its attach by its own clock (R1).
    tokio::time::sleep(Duration::from_secs(8)).await;
    assert_eq!(cluster.part("node-2")["state"], "stopped");
    cluster.signal("node-2", "CONT");
    cluster.wait_in_sync(VOLUME);
    finish(load).await;
    cluster.verify(VOLUME);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn the_leader_and_the_gateway_can_stop_for_longer_than_a_lease() {
    let cluster = TestCluster::up(&[]);
    cluster.create(VOLUME, "256MiB");
    let load = start(&cluster, seed()).await;
    answered(&load, 200).await;
    let leader = cluster.json(&["status", "--json"])["leader"].as_str().expect("there is a leader").to_owned();
    for part in [leader.as_str(), "gateway-1"] {
        load.take();
        cluster.signal(part, "STOP");
        tokio::time::sleep(Duration::from_secs(8)).await;
        cluster.signal(part, "CONT");
        answered(&load, 300).await;
        println!("{part} stopped for 8 s: longest stall {:.0} ms", load.take().longest_ms);
        cluster.wait_in_sync(VOLUME);
    }
    finish(load).await;
    cluster.verify(VOLUME);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn killing_a_node_stalls_io_only_briefly() {
    let cluster = TestCluster::up(&[]);
    cluster.create(VOLUME, "256MiB");
    let spec = LoadSpec {
        depth: 2,
        area: Some(64 << 20),
        pause: Duration::from_millis(2),
        ..cluster.load_spec(VOLUME, seed())
    };
    let load = Load::start(spec).await.unwrap_or_else(|error| panic!("{error}"));
    answered(&load, 100).await;
    let mut stalls = Vec::new();
    for kill in 0..7 {
        let node = format!("node-{}", kill % 3 + 1);
        load.take();
        cluster.kill(&node);
        answered(&load, 100).await;
        stalls.push(load.take().longest_ms);
        cluster.start(&node);
        cluster.wait_in_sync(VOLUME);
    }
    stalls.sort_by(f64::total_cmp);
    println!("longest stalls of {} kills: {stalls:.0?} ms, median {:.0} ms", stalls.len(), stalls[stalls.len() / 2]);
    assert!(stalls[stalls.len() / 2] < KILL_STALL_MS, "{stalls:?}");
    finish(load).await;
    cluster.verify(VOLUME);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn resync_copies_little_more_than_the_rewritten_data() {
    const REWRITTEN: u64 = 64 << 20;
    let cluster = TestCluster::up(&[]);
    cluster.create(VOLUME, "2GiB");
    let load = Load::idle(cluster.load_spec(VOLUME, seed())).await.unwrap_or_else(|error| panic!("{error}"));
    load.write(0..256 << 20).await.unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(cluster.copied(VOLUME).await, 0, "a new volume needs no initial sync");
    cluster.kill("node-2");
    load.write(100 << 20..(100 << 20) + REWRITTEN).await.unwrap_or_else(|error| panic!("{error}"));
    let before = cluster.copied(VOLUME).await;
    cluster.start("node-2");
    cluster.wait_in_sync(VOLUME);
    let copied = cluster.copied(VOLUME).await - before;
    println!("{copied} bytes copied for {REWRITTEN} bytes rewritten");
    assert!(copied >= REWRITTEN, "{copied} bytes cannot be all of {REWRITTEN}");
    assert!(copied * 10 <= REWRITTEN * 12, "{copied} bytes copied for {REWRITTEN}");
    finish(load).await;
    cluster.verify(VOLUME);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_clean_restart_copies_nothing() {
    let cluster = TestCluster::up(&[]);
    cluster.create(VOLUME, "256MiB");
    let load = start(&cluster, seed()).await;
    answered(&load, 500).await;
    load.set_active(0);
    let mut load = load;
    load.stop().await.unwrap_or_else(|error| panic!("{error}"));
    cluster.down();
    for part in EVERYBODY {
        assert_eq!(cluster.part(part)["state"], "down", "{part}");
        let log = cluster.log(part);
        assert!(!log.contains("panicked"), "{part}: {log}");
    }
    cluster.dev_up(&[]);
    cluster.wait_in_sync(VOLUME);
    let volume = cluster.volume(VOLUME);
    for mirror in volume["report"]["mirrors"].as_array().expect("its owner reports") {
        assert_eq!(mirror["dirty_regions"], 0, "{mirror:#}");
    }
    for node in ["node-1", "node-2", "node-3"] {
        let resident = cluster.part(node)["resident_bytes"].as_u64().expect("it runs");
        assert!(resident < 40 << 20, "{node} at rest has {resident} bytes resident");
    }
    load.read_back(None).await.unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(cluster.copied(VOLUME).await, 0);
    load.log_out().await;
    cluster.verify(VOLUME);
}

#[test]
fn a_volume_can_be_deleted_after_its_gateway_is_killed() {
    let cluster = TestCluster::up(&[]);
    cluster.create(VOLUME, "256MiB");
    cluster.kill("gateway-1");
    let mut unexport = cluster.command(&["unexport-volume", VOLUME]).spawn().expect("the command starts");
    wait_for("the gateway not to be wanted", || cluster.volume(VOLUME)["export"].is_null().then_some(()));
    cluster.start("gateway-1");
    assert!(wait_child(&mut unexport, WAIT_TIMEOUT).success(), "the gateway closes what it never opened");
    cluster.ok(&["delete-volume", VOLUME, "--yes"]);
    let sessions = cluster.log("gateway-1").matches("session opened").count();
    assert_eq!(sessions, 2, "opened once, and once more to be closed");
}

#[test]
fn a_permanently_lost_gateway_blocks_nothing() {
    let cluster = TestCluster::up(&["--gateways", "2"]);
    cluster.create(VOLUME, "64MiB");
    cluster.kill("gateway-1");
    wait_for("the gateway to be noticed", || {
        let status = cluster.json(&["status", "--json"]);
        (status["gateways"][0]["up"] == false).then_some(())
    });
    let said = cluster.fails(&["create-volume", "more", "--size", "64MiB", "--gateway", "gateway-1"], 1);
    assert!(said.contains("gateway-1 is not up"), "{said}");
    let refused = cluster.fails(&["remove-gateway", "gateway-1"], 1);
    assert!(refused.contains(VOLUME) && refused.contains("export-volume"), "{refused}");
    cluster.ok(&["export-volume", VOLUME]);
    assert_eq!(cluster.volume(VOLUME)["export"], "gateway-2", "the one that is up");
    cluster.ok(&["remove-gateway", "gateway-1"]);
    cluster.wait_in_sync(VOLUME);
    let status = cluster.json(&["status", "--json"]);
    assert_eq!((&status["health"], status["gateways"].as_array().map(Vec::len)), (&"HEALTHY".into(), Some(1)));
    cluster.kill("gateway-2");
    cluster.ok(&["delete-volume", VOLUME, "--yes"]);
}

#[test]
fn a_replacement_server_gets_its_replicas_back() {
    let cluster = TestCluster::up(&[]);
    cluster.create(VOLUME, "64MiB");
    let status = cluster.json(&["status", "--json"]);
    let members = status["members"].as_array().expect("a list").iter().map(|member| {
        let text = |key: &str| member[key].as_str().unwrap_or_default().to_owned();
        match text("role").as_str() {
            "node" => ["--node".to_owned(), format!("{}={},{}", text("name"), text("control_addr"), text("data_addr"))],
            _ => ["--witness".to_owned(), format!("{}={}", text("name"), text("control_addr"))],
        }
    });
    let members: Vec<String> = members.flatten().collect();
    let init = |config: &str| {
        let mut args = vec!["--config", config, "init", "--name", status["name"].as_str().expect("a name")];
        args.extend(members.iter().map(String::as_str));
        cluster.command(&args)
    };
    cluster.kill("node-2");
    let pools: Vec<_> = std::fs::read_dir(cluster.home("node-2").join("pools")).expect("its pools").collect();
    std::fs::remove_dir_all(cluster.home("node-2").join("state")).expect("removed");
    for pool in pools.iter().flatten() {
        std::fs::remove_dir_all(pool.path()).expect("removed");
    }
    cluster.start("node-2");
    let elsewhere = cluster.dir().join("another.toml");
    let said = fails(init(elsewhere.to_str().expect("a plain path")), 1);
    assert!(said.contains("node-1") && said.contains("already") && !elsewhere.exists(), "{said}");
    let own = cluster.dir().join("cluster.toml");
    let formed = output(init(own.to_str().expect("a plain path")));
    assert!(formed.status.success(), "{}", stderr(&formed));
    wait_for("its pools to be looked at", || cluster.log("node-2").contains("md99-pool is missing").then_some(()));
    for pool in pools.iter().flatten() {
        std::fs::write(pool.path().join("md99-pool"), "").expect("the mark is made");
    }
    cluster.wait_in_sync(VOLUME);
    cluster.verify(VOLUME);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn an_unexported_volume_serves_no_initiator_during_verification() {
    let cluster = TestCluster::up(&[]);
    cluster.create(VOLUME, "4GiB");
    let session = Session::connect(cluster.portal("gateway-1"), &Options::new(iqn(VOLUME))).await.expect("a login");
    session.write_zeroes(0, 8, false).await.expect("it is served");
    let refused = cluster.fails(&["delete-volume", VOLUME, "--yes"], 1);
    assert!(refused.contains("is logged in") && refused.contains("unexport-volume"), "{refused}");
    // Several comparisons keep the volume open for long enough.
    let compare = |_| cluster.command(&["verify-volume", VOLUME]).spawn().expect("the command starts");
    let mut comparing: Vec<_> = (0..12).map(compare).collect();
    tokio::time::sleep(Duration::from_millis(500)).await;
    cluster.ok(&["unexport-volume", VOLUME]);
    session.write_zeroes(0, 8, false).await.expect_err("the volume is served no more");
    let succeeded =
        comparing.iter_mut().filter_map(|child| wait_child(child, WAIT_TIMEOUT).success().then_some(())).count();
    assert!(succeeded < comparing.len(), "compared too soon to show anything");
    cluster.ok(&["delete-volume", VOLUME, "--yes"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn initiators_that_boot_before_the_cluster_are_told_to_retry() {
    let cluster = TestCluster::up(&[]);
    cluster.create(VOLUME, "64MiB");
    let portal = cluster.portal("gateway-1");
    EVERYBODY.iter().for_each(|part| cluster.kill(part));
    // `start` blocks until the gateway answers, which needs the other processes.
    let dir = cluster.dir().to_str().expect("a plain path");
    let mut starting = program(&["dev", "start", "gateway-1", "--dir", dir]).spawn().expect("the command starts");
    let options = Options::new(iqn(VOLUME));
    let until = std::time::Instant::now() + WAIT_TIMEOUT;
    let mut told = 0;
    let mut others = EVERYBODY[..5].iter();
    loop {
        assert!(std::time::Instant::now() < until, "never logged in");
        match Session::connect(portal, &options).await {
            Ok(_) => break,
            Err(Error::Login { status: status::UNAVAILABLE }) => {
                told += 1;
                others.by_ref().for_each(|part| cluster.start(part));
            }
            Err(Error::Login { status }) => panic!("{status:#06x} is final for an initiator's first login"),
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
    let member = status["members"][0]["control_addr"].as_str().expect("an address").to_owned();
    let control = ControlClient::new(ControlConfig::new([member]));
    control.register_gateway(known).await.expect("it is made known");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_volume_in_use_is_not_deleted_when_its_gateway_is_unreachable() {
    let cluster = TestCluster::up(&["--gateways", "2"]);
    cluster.create(VOLUME, "64MiB");
    let portal = cluster.portal("gateway-1");
    let session = Session::connect(portal, &Options::new(iqn(VOLUME))).await.expect("a login");
    // On another host, the gateway's loopback address reaches nothing, or a different gateway.
    let nobody = format!("127.0.0.1:{}", cli::dev::ports::free_run(1).expect("a free port"));
    let other = cluster.part("gateway-2")["control"].as_str().expect("an address").to_owned();
    for control_addr in [nobody, other] {
        register(&cluster, GatewayInfo { name: "gateway-1".into(), control_addr, portal: portal.to_string() }).await;
        let refused = cluster.fails(&["delete-volume", VOLUME, "--yes"], 1);
        assert!(refused.contains("gateway-1") && refused.contains("unexport-volume"), "{refused}");
        session.write_zeroes(0, 8, false).await.expect("it is still served");
    }
    cluster.ok(&["unexport-volume", VOLUME]);
    cluster.ok(&["delete-volume", VOLUME, "--yes"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn export_succeeds_when_another_target_answers_at_the_portal_address() {
    let cluster = TestCluster::up(&["--gateways", "2"]);
    cluster.create(VOLUME, "64MiB");
    // Imitate two gateways on 127.0.0.1:3260 of separate hosts, as seen from gateway-1's host.
    let control_addr = cluster.part("gateway-2")["control"].as_str().expect("an address").to_owned();
    let portal = cluster.portal("gateway-1").to_string();
    register(&cluster, GatewayInfo { name: "gateway-2".into(), control_addr, portal }).await;
    cluster.ok(&["create-volume", "other", "--size", "64MiB", "--gateway", "gateway-2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn recovery_reports_an_unknown_loss_as_unknown() {
    let cluster = TestCluster::up(&[]);
    cluster.create(VOLUME, "64MiB");
    let session = Session::connect(cluster.portal("gateway-1"), &Options::new(iqn(VOLUME))).await.expect("a login");
    cluster.kill("node-2");
    cluster.kill("node-3");
    // Write one block in each mirror to node-1 only.
    for mirror in 0..5 {
        session.write(mirror * 512, Bytes::from(vec![7; 4096]), false).await.expect("it is served");
    }
    session.sync_cache().await.expect("it is served");
    wait_for("the others to have left", || {
        let volume = cluster.volume(VOLUME);
        let alone = |mirror: &serde_json::Value| mirror["in_sync"]["members"].as_array().map(Vec::len) == Some(1);
        volume["mirrors"].as_array().expect("a list").iter().all(alone).then_some(())
    });
    cluster.kill("gateway-1");
    cluster.kill("node-1");
    ["node-2", "node-3", "gateway-1"].iter().for_each(|part| cluster.start(part));
    let said = wait_for("its owner to say what it waits for", || {
        let said = stdout(&output(cluster.command(&["recover-volume", VOLUME])));
        said.contains("may be lost").then_some(said)
    });
    assert!(said.contains("node-1") && !said.contains("0 B"), "{said}");
}

#[test]
fn init_repeated_without_the_name_advises_keeping_the_cluster_file() {
    let cluster = TestCluster::up(&[]);
    let members = cli::dev::Dev::open(cluster.dir()).expect("it is there").definition().members;
    let members = members.into_iter().flat_map(|member| match member.role {
        Role::Node => ["--node".to_owned(), format!("{}={},{}", member.name, member.control_addr, member.data_addr)],
        Role::Witness => ["--witness".to_owned(), format!("{}={}", member.name, member.control_addr)],
    });
    let mut init = cluster.command(&["init"]);
    init.args(members);
    let said = fails(init, 1);
    assert!(said.contains("--name dev") && !said.contains("remove"), "{said}");
}

#[test]
fn a_volume_that_filled_the_pools_can_be_recreated_immediately() {
    let cluster = TestCluster::up(&["--pool-size", "256MiB"]);
    wait_for("a witness to lead", || {
        let status = cluster.json(&["status", "--json"]);
        status["leader"].as_str().is_some_and(|leader| leader.starts_with("witness")).then_some(())
    });
    // Leave node-3 out, because requests to it would hang.
    let file = cluster.dir().join("witness.toml");
    let mut config = cli::config::ClusterConfig::load(&cluster.dir().join("cluster.toml")).expect("dev wrote it");
    config.members = vec![cluster.part("witness-1")["control"].as_str().expect("an address").to_owned()];
    config.save(&file).expect("a file");
    let file = file.to_str().expect("a plain path");
    let create = ["--config", file, "create-volume", VOLUME, "--size", "1GiB", "--no-export"];
    cluster.ok(&create);
    // The node is slow to delete its replicas, but does not count as down.
    cluster.signal("node-3", "STOP");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            std::thread::sleep(Duration::from_secs(1));
            cluster.signal("node-3", "CONT");
        });
        cluster.ok(&["--config", file, "delete-volume", VOLUME, "--yes"]);
        cluster.ok(&create);
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_possibly_superseded_gateway_fails_the_path_check() {
    let cluster = TestCluster::up(&["--gateways", "2"]);
    cluster.create(VOLUME, "64MiB");
    let (portal, options) = (cluster.portal("gateway-1"), Options::new(iqn(VOLUME)));
    let session = Session::connect(portal, &options).await.expect("a login");
    session.test_unit_ready().await.expect("it is served");
    // To the gateway this looks like a network partition, in which gateway-2 may have taken over.
    EVERYBODY[..5].iter().for_each(|part| cluster.signal(part, "STOP"));
    // This is multipathd's path check.
    let until = std::time::Instant::now() + Duration::from_secs(30);
    while session.test_unit_ready().await.is_ok() {
        assert!(std::time::Instant::now() < until, "it says that it is ready, and answers no read or write");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let again = Session::connect(portal, &options).await;
    assert!(matches!(again, Err(Error::Login { status: status::UNAVAILABLE })), "{again:?}");
    // No other gateway took over, so this one resumes.
    EVERYBODY[..5].iter().for_each(|part| cluster.signal(part, "CONT"));
    let until = std::time::Instant::now() + Duration::from_secs(60);
    let session = loop {
        match Session::connect(portal, &options).await {
            Ok(session) => break session,
            Err(error) => assert!(std::time::Instant::now() < until, "not served again: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    session.write_zeroes(0, 8, false).await.expect("it is served");
}
