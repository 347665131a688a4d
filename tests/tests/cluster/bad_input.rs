//! Usage errors, damaged disks and malformed network input.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use cli::load::{Load, LoadSpec};
use node::store::container::{DATA_OFFSET, SUPERBLOCKS};
use proto::frame::{HEADER_LEN, Header, Kind};
use proto::id::AttachId;
use rustix::process::{Pid, Signal, kill_process};

use crate::support::*;

const VOLUME: &str = "tank";
const PAGE: usize = 4096;
const SEED: u64 = 1;

#[test]
fn usage_errors_exit_with_status_2_and_name_the_cause() {
    for (args, words) in [
        (&["status", "--bogus"][..], &["--bogus"][..]),
        (&["frobnicate"], &["frobnicate"]),
        (&["create-volume", "tank"], &["--size"]),
        (
            &[
                "create-share",
                "a",
                "--floating-ip=none",
                "--existing",
                "--replicas=2",
            ],
            &["--existing", "--replicas"],
        ),
        (
            &[
                "create-share",
                "a",
                "--floating-ip=none",
                "--size=1G",
                "--no-export",
            ],
            &["--no-export", "share"],
        ),
        (
            &["set-share", "a", "--allow=10.0.0/24"],
            &["--allow", "a network"],
        ),
        (
            &["set-share", "a", "--allow=10.1.0.5/24"],
            &["host bits", "10.1.0.0/24"],
        ),
        (
            &["create-volume", "tank", "--size", "0"],
            &["--size", "zero"],
        ),
        (
            &["create-volume", "tank", "--size", "0GiB"],
            &["--size", "zero"],
        ),
        (
            &["create-volume", "tank", "--size", "6KiB"],
            &["--size", "multiple", "4096"],
        ),
        (
            &["create-volume", "tank", "--size", "1,5GiB"],
            &["--size", "1.5T"],
        ),
        (
            &["create-volume", "tank", "--size", "2Gbit"],
            &["--size", "Gbit", "GiB"],
        ),
        (
            &["create-volume", "tank", "--size", "17"],
            &["--size", "unit"],
        ),
        (
            &[
                "create-volume",
                "tank",
                "--size",
                "1GiB",
                "--chunk-size",
                "12KiB",
            ],
            &["--chunk-size", "power of two"],
        ),
        (
            &["create-volume", "tank", "--size", "1GiB", "--replicas", "9"],
            &["--replicas", "9"],
        ),
        (&["create-volume", "../etc", "--size", "1GiB"], &["../etc"]),
        (
            &[
                "create-volume",
                "tank",
                "--size",
                "1GiB",
                "--replicas",
                "2",
                "--min-in-sync",
                "3",
            ],
            &["--min-in-sync 3"],
        ),
        (
            &[
                "dev", "kill", "node-1", "--signal", "NONE", "--dir", "/nowhere",
            ],
            &["--signal", "NONE"],
        ),
        (
            &["dev", "up", "--dir", "/nowhere", "--portal", "0.0.0.0:3260"],
            &["0.0.0.0:3260", "loopback"],
        ),
        (&["--log", "a=b=c", "status"], &["--log"]),
        (&["node"], &["--config"]),
    ] {
        says(&fails(program(args), 2), words);
    }
    for good in [
        &["--help"][..],
        &["--version"],
        &["create-volume", "--help"],
    ] {
        assert!(output(program(good)).status.success(), "{good:?}");
    }
}

#[test]
fn a_missing_or_invalid_configuration_is_named() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("cluster.toml");
    let with = |text: Option<&str>| {
        if let Some(text) = text {
            std::fs::write(&file, text).expect("a file");
        }
        let mut command = program(&["status"]);
        command.env("MD99_CONFIG", &file);
        fails(command, 1)
    };
    says(&with(None), &["cluster.toml", "MD99_CONFIG"]);
    says(&with(Some("name = 7")), &["cluster.toml"]);
    let id = uuid::Uuid::new_v4();
    says(
        &with(Some(&format!("name = \"x\"\nid = \"{id}\"\nmembers = []"))),
        &["no member"],
    );
    let port = free_ports(1);
    says(
        &with(Some(&format!(
            "name = \"x\"\nid = \"{id}\"\nmembers = [\"127.0.0.1:{port}\"]"
        ))),
        &["no member answered"],
    );
}

#[test]
fn refused_requests_name_the_cause_and_leave_nothing_behind() {
    let cluster = TestCluster::up(&["--pool-size", "64MiB"]);
    let create = |args: &[&str]| {
        let mut all = vec!["create-volume"];
        all.extend(args);
        cluster.fails(&all, 1)
    };
    says(
        &create(&["big", "--size", "1TiB"]),
        &["big", "64 MiB left", "needed there"],
    );
    says(
        &create(&["wide", "--size", "64MiB", "--replicas", "4"]),
        &["wide", "4 replicas", "3", "--replicas 3"],
    );
    says(
        &create(&["nowhere", "--size", "64MiB", "--gateway", "gateway-9"]),
        &["gateway-9", "list-gateways"],
    );
    cluster.create(VOLUME, "64MiB");
    says(&create(&[VOLUME, "--size", "64MiB"]), &[VOLUME, "already"]);
    says(
        &create(&[&VOLUME.to_uppercase(), "--size", "64MiB"]),
        &[VOLUME, "already"],
    );
    let volumes = cluster.json(&["list-volumes", "--json"]);
    assert_eq!(
        volumes["volumes"].as_array().map(Vec::len),
        Some(1),
        "{volumes:#}"
    );

    for args in [
        &["show-volume", "nothing"][..],
        &["delete-volume", "nothing", "--yes"],
        &["export-volume", "nothing"],
        &["unexport-volume", "nothing"],
        &["verify-volume", "nothing"],
        &["scrub-volume", "nothing"],
        &["recover-volume", "nothing", "--force"],
    ] {
        says(&cluster.fails(args, 1), &["nothing", "list-volumes"]);
    }
    says(
        &cluster.fails(&["show-node", "node-9"], 1),
        &["node-9", "list-nodes"],
    );
    says(
        &cluster.fails(&["delete-volume", VOLUME], 1),
        &[VOLUME, "--yes"],
    );
    says(
        &cluster.fails(&["recover-volume", VOLUME], 1),
        &[VOLUME, "--force"],
    );

    // With a node down, a volume that requires all of its replicas is refused or removed.
    cluster.kill("node-3");
    says(
        &create(&["half", "--size", "8MiB", "--require-all-replicas"]),
        &["half", "node-3 is down"],
    );
    let names = cluster.ok(&["list-volumes"]);
    assert!(
        !names
            .lines()
            .any(|line| line.starts_with("half") && !line.contains("deleting")),
        "{names}"
    );
    cluster.start("node-3");

    // With the gateway down, a new volume cannot be exported.
    cluster.kill("gateway-1");
    cluster.wait_status("the gateway to be noticed", |status| {
        status["gateways"][0]["up"] == false
    });
    says(
        &create(&["unserved", "--size", "8MiB"]),
        &["gateway", "--no-export"],
    );
    cluster.ok(&["create-volume", "unserved", "--size", "8MiB", "--no-export"]);
    says(
        &cluster.fails(&["verify-volume", VOLUME], 1),
        &[VOLUME, "gateway-1"],
    );
    cluster.start("gateway-1");
    cluster.wait_in_sync(VOLUME);
    cluster.ok(&["export-volume", "unserved"]);
    cluster.verify("unserved");
    cluster.ok(&["unexport-volume", "unserved"]);
    cluster.verify("unserved");
    cluster.ok(&["delete-volume", "unserved", "--yes"]);
    cluster.ok(&["delete-volume", VOLUME, "--yes"]);
    wait_for("the space to be free again", || {
        let left: Vec<PathBuf> = ["node-1", "node-2", "node-3"]
            .iter()
            .flat_map(|node| replica_files(&cluster, node))
            .collect();
        left.is_empty().then_some(())
    });
    // The name can be used again.
    cluster.create(VOLUME, "64MiB");
}

#[test]
fn without_a_quorum_status_reports_it_and_changes_fail() {
    let cluster = TestCluster::three_nodes(&[]);
    cluster.create(VOLUME, "8MiB");
    for part in ["node-2", "node-3"] {
        cluster.kill(part);
    }
    // Each command waits for its own timeout, so they run at once.
    std::thread::scope(|scope| {
        scope.spawn(|| assert_eq!(cluster.json(&["status", "--json"])["stale"], true));
        scope.spawn(|| {
            says(
                &cluster.fails(&["create-volume", "late", "--size", "8MiB"], 1),
                &["late", "cluster status"],
            )
        });
        let shown = cluster.ok(&["status"]);
        assert!(shown.starts_with("NO QUORUM"), "{shown}");
        says(&shown, &["stale, no quorum", VOLUME]);
    });
    for part in ["node-2", "node-3"] {
        cluster.start(part);
    }
    cluster.wait_in_sync(VOLUME);
}

#[test]
fn dev_refuses_ports_in_use_and_foreign_directories() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = |name: &str| dir.path().join(name).display().to_string();
    let (_taken, port) = taken_port();
    let portal = format!("127.0.0.1:{port}");
    let said = fails(
        program(&[
            "dev",
            "up",
            "--dir",
            &path("a"),
            "--base-port",
            "0",
            "--portal",
            &portal,
        ]),
        1,
    );
    says(&said, &[&port.to_string(), "in use", "portal of gateway-1"]);
    let said = fails(
        program(&[
            "dev",
            "up",
            "--dir",
            &path("a"),
            "--base-port",
            &port.to_string(),
            "--portal",
            "127.0.0.1:0",
        ]),
        1,
    );
    says(&said, &[&port.to_string(), "in use", "node-1"]);

    std::fs::create_dir(path("letters")).expect("a directory");
    std::fs::write(dir.path().join("letters/dear.txt"), "x").expect("a file");
    says(
        &fails(program(&["dev", "up", "--dir", &path("letters")]), 1),
        &["letters", "dear.txt"],
    );
    for verb in [
        &["dev", "ps"][..],
        &["dev", "down"],
        &["dev", "start", "node-1"],
        &["dev", "kill", "node-1"],
    ] {
        let mut all = verb.to_vec();
        let letters = path("letters");
        all.extend(["--dir", &letters]);
        says(
            &fails(program(&all), 1),
            &["letters", "not a dev directory"],
        );
    }

    let cluster = TestCluster::one_node(&[]);
    let own = cluster.dir().to_str().expect("a plain path");
    says(
        &fails(program(&["dev", "up", "--dir", own]), 1),
        &["is running", "node-1", "dev down"],
    );
    says(
        &fails(program(&["dev", "start", "node-1", "--dir", own]), 1),
        &["node-1", "running already"],
    );
    says(
        &fails(program(&["dev", "kill", "node-7", "--dir", own]), 1),
        &["node-7", "gateway-1"],
    );
    cluster.down();
    cluster.down();
    says(
        &fails(program(&["dev", "kill", "node-1", "--dir", own]), 1),
        &["node-1", "is down"],
    );
    says(
        &fails(program(&["dev", "up", "--dir", own, "--nodes", "3"]), 1),
        &["--nodes", "1", "3"],
    );
    let _in_the_way = TcpListener::bind(cluster.portal("gateway-1")).expect("it is free");
    says(
        &fails(program(&["dev", "up", "--dir", own]), 1),
        &["in use", "portal of gateway-1"],
    );
}

#[test]
fn dev_commands_give_a_result_or_a_coded_error_as_json() {
    let cluster = TestCluster::one_node(&["--gateways", "0"]);
    let dev = |args: &[&str]| {
        let mut command = program(&[&["dev"], args, &["--json", "--dir"]].concat());
        command.arg(cluster.dir());
        serde_json::from_slice::<serde_json::Value>(&output(command).stdout)
            .expect("one JSON document")
    };
    for (args, code) in [
        (&["up"][..], "wrong-state"),
        (&["start", "node-1"], "wrong-state"),
        (&["kill", "x"], "not-found"),
    ] {
        assert_eq!(dev(args)["error"]["code"], code, "{args:?}");
    }
    for (args, state) in [
        (&["kill", "node-1"][..], "down"),
        (&["start", "node-1"], "running"),
        (&["down"], "down"),
        (&["up"], "running"),
    ] {
        let result = dev(args);
        assert_eq!(
            result["processes"][0]["state"], state,
            "{args:?}: {result:#}"
        );
        assert_eq!(
            result["config"].as_str(),
            cluster.home("cluster.toml").to_str()
        );
    }
}

/// A command that runs a daemon outside `cluster dev`.
fn daemon(role: &str, config: &Path, args: &[&str]) -> Command {
    let mut command = program(&[role, "--config", config.to_str().expect("a plain path")]);
    command.args(args);
    command
}

#[test]
fn daemons_refuse_conflicting_or_unsafe_configurations() {
    let cluster = TestCluster::one_node(&[]);
    let dir = tempfile::tempdir().expect("a directory");
    let write = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).expect("a file");
        path
    };
    let node = std::fs::read_to_string(cluster.home("node-1").join("node.toml"))
        .expect("its configuration");
    let gateway = std::fs::read_to_string(cluster.home("gateway-1").join("gateway.toml"))
        .expect("its configuration");

    // The directory is in use.
    says(
        &fails(
            daemon("node", &cluster.home("node-1").join("node.toml"), &[]),
            1,
        ),
        &["node-1", "in use"],
    );
    // So is the address.
    let elsewhere = dir.path().join("state").display().to_string();
    let state = cluster.home("node-1").join("state").display().to_string();
    let path = write("same-port.toml", &node.replace(&state, &elsewhere));
    says(
        &fails(daemon("node", &path, &[]), 1),
        &["cannot listen on", "127.0.0.1"],
    );
    says(
        &fails(
            daemon(
                "gateway",
                &cluster.home("gateway-1").join("gateway.toml"),
                &[],
            ),
            1,
        ),
        &["cannot listen on"],
    );

    // A non-loopback address needs --insecure.
    let open = write(
        "open-node.toml",
        &node
            .replace(&state, &elsewhere)
            .replace("127.0.0.1:", "0.0.0.0:"),
    );
    says(
        &fails(daemon("node", &open, &[]), 1),
        &["0.0.0.0", "--insecure"],
    );
    let open = write(
        "open-gateway.toml",
        &gateway.replacen("portal = \"127.0.0.1:", "portal = \"0.0.0.0:", 1),
    );
    says(
        &fails(daemon("gateway", &open, &[]), 1),
        &["0.0.0.0", "--insecure"],
    );

    // Unknown keys, the wrong role, invalid syntax.
    let path = write("unknown.toml", &format!("speed = 9\n{node}"));
    says(
        &fails(daemon("node", &path, &[]), 1),
        &["unknown.toml", "speed"],
    );
    says(&fails(daemon("gateway", &path, &[]), 1), &["unknown.toml"]);
    says(
        &fails(daemon("node", &dir.path().join("missing.toml"), &[]), 1),
        &["missing.toml"],
    );

    cluster.down();
    // The directory of another cluster.
    let other = uuid::Uuid::new_v4();
    let member = cluster.home("node-1").join("state").join("member.json");
    let text = std::fs::read_to_string(&member).expect("its identity");
    let own = cluster.json_id();
    let definition = format!(
        "\n[cluster]\nid = \"{other}\"\nname = \"other\"\n[[cluster.members]]\nid = 1\nname = \"node-1\"\nrole = \"node\"\n\
         control_addr = \"127.0.0.1:1\"\ndata_addr = \"127.0.0.1:2\"\n"
    );
    assert!(text.contains(&own));
    let path = write("other-cluster.toml", &format!("{node}{definition}"));
    says(
        &fails(daemon("node", &path, &[]), 1),
        &[&own, &other.to_string(), "another directory"],
    );
}

impl TestCluster {
    /// The cluster's id, from `cluster.toml`.
    fn json_id(&self) -> String {
        let config = cli::config::ClusterConfig::load(&self.dir().join("cluster.toml"))
            .expect("dev wrote it");
        config.id.to_string()
    }
}

#[test]
fn the_file_of_another_cluster_is_rejected_before_any_change() {
    let cluster = TestCluster::one_node(&[]);
    let file = cluster.dir().join("other.toml");
    let own = cluster.json_id();
    let text = std::fs::read_to_string(cluster.dir().join("cluster.toml")).expect("dev wrote it");
    let other = uuid::Uuid::new_v4().to_string();
    std::fs::write(&file, text.replace(&own, &other)).expect("a file");
    let file = file.display().to_string();
    let said = cluster.fails(
        &[
            "--config",
            &file,
            "create-volume",
            "v",
            "--size",
            "8MiB",
            "--replicas",
            "1",
        ],
        1,
    );
    says(&said, &["other.toml", &own, &other]);
}

#[test]
fn daemons_shut_down_cleanly_whenever_a_signal_arrives() {
    let cluster = TestCluster::up(&["--witnesses", "0", "--nodes", "1", "--pools", "2"]);
    cluster.ok(&[
        "create-volume",
        VOLUME,
        "--size",
        "64MiB",
        "--replicas",
        "1",
        "--stripes",
        "2",
    ]);
    cluster.down();
    for part in ["node-1", "gateway-1"] {
        let role = part.trim_end_matches("-1");
        let config = cluster.home(part).join(format!("{role}.toml"));
        for (delay_ms, signal) in [
            (20, Signal::TERM),
            (60, Signal::INT),
            (150, Signal::TERM),
            (400, Signal::INT),
            (1200, Signal::TERM),
        ] {
            let mut child = daemon(role, &config, &[])
                .stderr(Stdio::piped())
                .spawn()
                .expect("it starts");
            std::thread::sleep(Duration::from_millis(delay_ms));
            kill_process(Pid::from_raw(child.id() as i32).expect("a pid"), signal)
                .expect("it runs");
            let status = wait_child(&mut child, Duration::from_secs(30));
            let mut said = String::new();
            child
                .stderr
                .take()
                .expect("piped")
                .read_to_string(&mut said)
                .expect("text");
            // The signal may arrive before the handler is installed. Only a start-up warning can be
            // logged by then.
            let unborn = status.code().is_none() && !said.contains(" INFO ");
            assert!(
                status.success() || unborn,
                "{part} after {delay_ms} ms: {status}: {said}"
            );
            assert!(
                !said.contains("panicked"),
                "{part} after {delay_ms} ms: {said}"
            );
        }
    }
    cluster.dev_up(&[]);
    cluster.wait_in_sync(VOLUME);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn every_process_restarts_cleanly_under_load() {
    let cluster = TestCluster::up(&["--pools", "1"]);
    cluster.create(VOLUME, "32MiB");
    let spec = LoadSpec {
        depth: 4,
        ..cluster.load_spec(VOLUME, SEED)
    };
    let load = Load::start(spec)
        .await
        .unwrap_or_else(|error| panic!("{error}"));
    for (part, signal) in [
        ("node-1", "TERM"),
        ("witness-1", "INT"),
        ("gateway-1", "TERM"),
        ("gateway-1", "INT"),
    ] {
        answered(&load, 100).await;
        cluster.signal(part, signal);
        cluster.wait_down(part);
        cluster.start(part);
        answered(&load, 100).await;
        cluster.wait_in_sync(VOLUME);
        assert!(
            !cluster.log(part).contains("panicked"),
            "{part}: {}",
            cluster.log(part)
        );
    }
    finish(load).await;
    cluster.verify(VOLUME);
}

/// The paths of a node's replica files.
fn replica_files(cluster: &TestCluster, node: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for pool in std::fs::read_dir(cluster.home(node).join("pools"))
        .into_iter()
        .flatten()
        .flatten()
    {
        for entry in std::fs::read_dir(pool.path())
            .into_iter()
            .flatten()
            .flatten()
        {
            found.push(entry.path());
        }
    }
    found.sort();
    found.retain(|path| {
        path.extension()
            .is_some_and(|extension| extension == "replica")
    });
    found
}

fn flip(path: &Path, at: u64) {
    let file = std::fs::File::options()
        .read(true)
        .write(true)
        .open(path)
        .expect("a replica's file");
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).expect("it is that long");
    byte[0] ^= 0x10;
    file.write_all_at(&byte, at).expect("room for it");
}

fn superblock(path: &Path, copy: usize) -> Vec<u8> {
    let mut page = vec![0; PAGE];
    let file = std::fs::File::open(path).expect("a replica's file");
    file.read_exact_at(&mut page, SUPERBLOCKS[copy])
        .expect("it is that long");
    page
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn damaged_replica_files_are_repaired_or_refused_named_and_resynchronised() {
    let cluster = TestCluster::three_nodes(&[]);
    cluster.create(VOLUME, "32MiB");
    let load = Load::idle(cluster.load_spec(VOLUME, SEED))
        .await
        .unwrap_or_else(|error| panic!("{error}"));
    load.write(0..16 << 20)
        .await
        .unwrap_or_else(|error| panic!("{error}"));
    let files = replica_files(&cluster, "node-2");
    assert_eq!(files.len(), 5);
    let replica = |path: &Path| {
        path.file_stem()
            .expect("a name")
            .to_string_lossy()
            .into_owned()
    };
    cluster.terminate("node-2");

    // One of the two copies is damaged: the node uses the other and repairs it.
    flip(&files[0], SUPERBLOCKS[0] + 100);
    flip(&files[1], SUPERBLOCKS[1] + 100);
    // Both copies are damaged: the replica is refused, logged and resynchronised.
    flip(&files[2], SUPERBLOCKS[0] + 100);
    flip(&files[2], SUPERBLOCKS[1] + 100);
    // Truncated.
    std::fs::File::options()
        .write(true)
        .open(&files[3])
        .expect("a file")
        .set_len(DATA_OFFSET + 3 * PAGE as u64)
        .expect("it shrinks");
    cluster.start("node-2");
    cluster.wait_in_sync(VOLUME);
    for path in &files[..2] {
        wait_for("both copies to be good again", || {
            (superblock(path, 0) == superblock(path, 1)).then_some(())
        });
    }
    for path in &files[..4] {
        let named = |line: &str| {
            (line.contains("WARN") || line.contains("ERROR")) && line.contains(&replica(path))
        };
        wait_for("the damaged replica to be named", || {
            cluster.log("node-2").lines().any(named).then_some(())
        });
    }
    load.read_back(None)
        .await
        .unwrap_or_else(|error| panic!("{error}"));
    cluster.verify(VOLUME);

    // Another replica's file has this replica's name. The node refuses and logs it, and never reads
    // from it. The volume runs without the replica until the right file is back.
    cluster.terminate("node-2");
    let foreign = files[4].clone();
    let kept = foreign.with_extension("kept");
    std::fs::rename(&foreign, &kept).expect("a file");
    std::fs::copy(&files[0], &foreign).expect("a file");
    let begun = cluster.log("node-2").len();
    cluster.start("node-2");
    wait_for("the foreign file to be named", || {
        let log = cluster.log("node-2");
        let named =
            |line: &str| line.contains("can't be opened") && line.contains(&replica(&foreign));
        log[begun..].lines().any(named).then_some(())
    });
    load.write(0..8 << 20)
        .await
        .unwrap_or_else(|error| panic!("{error}"));
    load.read_back(None)
        .await
        .unwrap_or_else(|error| panic!("{error}"));
    cluster.wait_health("DEGRADED");
    cluster.terminate("node-2");
    std::fs::rename(&kept, &foreign).expect("a file");
    cluster.start("node-2");
    cluster.wait_in_sync(VOLUME);
    finish(load).await;
    cluster.verify(VOLUME);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn lost_or_corrupt_replica_data_is_never_returned() {
    let cluster = TestCluster::three_nodes(&[]);
    cluster.create(VOLUME, "16MiB");
    let load = Load::idle(cluster.load_spec(VOLUME, SEED))
        .await
        .unwrap_or_else(|error| panic!("{error}"));
    load.write(0..8 << 20)
        .await
        .unwrap_or_else(|error| panic!("{error}"));
    let data = replica_files(&cluster, "node-1");
    // Corrupt one byte in each replica of a stopped node.
    cluster.terminate("node-1");
    for path in &data {
        flip(path, DATA_OFFSET + 5 * PAGE as u64 + 7);
    }
    cluster.start("node-1");
    cluster.wait_in_sync(VOLUME);
    load.read_back(None)
        .await
        .unwrap_or_else(|error| panic!("{error}"));
    // Verification reports the damage that reads did not find, and a scrub repairs it.
    let found = output(cluster.command(&["verify-volume", VOLUME]));
    if !found.status.success() {
        let said = stdout(&found);
        says(&said, &["mirror", "block 5", "volume byte", "node-1/pool-"]);
        let scrubbed = output(cluster.command(&["scrub-volume", VOLUME]));
        assert!(
            scrubbed.status.success(),
            "{}{}",
            stdout(&scrubbed),
            stderr(&scrubbed)
        );
    }
    cluster.verify(VOLUME);
    // Corrupt unread data under a running node.
    flip(&data[0], DATA_OFFSET + 9 * PAGE as u64 + 7);
    let found = output(cluster.command(&["verify-volume", VOLUME]));
    assert_eq!(
        found.status.code(),
        Some(1),
        "{}{}",
        stdout(&found),
        stderr(&found)
    );
    says(&stdout(&found), &["block 9", "node-1/pool-"]);
    cluster.ok(&["scrub-volume", VOLUME]);
    cluster.verify(VOLUME);
    finish(load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_full_disk_affects_only_its_own_replica() {
    if !have_root() {
        return;
    }
    let cluster = TestCluster::up(&["--witnesses", "0", "--pool-size", "256MiB"]);
    cluster.terminate("node-2");
    let pool = cluster.home("node-2").join("pools").join("pool-1");
    let mounted = Mounted::tmpfs(&pool, "12m");
    if !can(mounted.is_some(), "to mount a tmpfs") {
        return;
    }
    cluster.start("node-2");
    cluster.wait_status("node-2 to be up", |status| {
        status["members"][1]["up"] == true
    });
    cluster.create(VOLUME, "100MiB");
    let load = Load::idle(cluster.load_spec(VOLUME, SEED))
        .await
        .unwrap_or_else(|error| panic!("{error}"));
    load.write(0..80 << 20)
        .await
        .unwrap_or_else(|error| panic!("{error}"));
    wait_for("only the full replica to leave", || {
        let volume = cluster.volume(VOLUME);
        let mirrors = volume["mirrors"].as_array().expect("mirrors");
        let sizes: Vec<usize> = mirrors
            .iter()
            .filter_map(|m| m["in_sync"]["members"].as_array().map(Vec::len))
            .collect();
        (sizes.iter().sum::<usize>() == 14).then_some(())
    });
    load.write(64 << 20..72 << 20)
        .await
        .unwrap_or_else(|error| panic!("{error}"));
    finish(load).await;
    cluster.wait_health("DEGRADED");
    cluster.down();
    drop(mounted);
}

/// A small file system that is unmounted on drop.
struct Mounted(PathBuf);

impl Mounted {
    fn tmpfs(path: &Path, size: &str) -> Option<Self> {
        let options = format!("size={size}");
        let mount = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &options, "tmpfs"])
            .arg(path)
            .status();
        mount
            .is_ok_and(|status| status.success())
            .then(|| Self(path.to_owned()))
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

fn frame(change: impl FnOnce(&mut [u8; HEADER_LEN]), tail: &[u8]) -> Vec<u8> {
    let header = Header {
        kind: Kind::Hello,
        is_reply: false,
        flags: 0,
        channel: 0,
        code: 0,
        tag: 1,
        attach: AttachId::default(),
        block: 0,
        count: 0,
        body_len: 0,
        payload_len: 0,
    };
    let mut bytes = header.encode();
    change(&mut bytes);
    let mut all = bytes.to_vec();
    all.extend(tail);
    all
}

fn with_sum(bytes: &mut [u8; HEADER_LEN]) {
    let sum = crc32fast::hash(&bytes[..60]);
    bytes[60..].copy_from_slice(&sum.to_le_bytes());
}

/// Sends bytes and waits until the peer closes the connection.
fn closes(addr: SocketAddr, bytes: &[u8], what: &str) {
    let mut stream = TcpStream::connect(addr).expect("it listens");
    stream
        .set_read_timeout(Some(Duration::from_secs(30)))
        .expect("a time-out");
    // The peer may close before it has read everything.
    let _ = stream.write_all(bytes);
    let mut rest = Vec::new();
    match stream.read_to_end(&mut rest) {
        Ok(_) => {}
        Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => {}
        Err(error) => panic!("{what}: the connection is still open: {error}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn malformed_input_closes_only_its_own_connection() {
    let cluster = TestCluster::one_node(&[]);
    cluster.create(VOLUME, "16MiB");
    let spec = LoadSpec {
        depth: 2,
        pause: Duration::from_millis(2),
        ..cluster.load_spec(VOLUME, SEED)
    };
    let load = Load::start(spec)
        .await
        .unwrap_or_else(|error| panic!("{error}"));
    answered(&load, 50).await;
    load.take();

    let data: SocketAddr = cluster.part("node-1")["data"]
        .as_str()
        .expect("a data address")
        .parse()
        .expect("an address");
    let portal = cluster.portal("gateway-1");
    let control: SocketAddr = cluster.part("node-1")["control"]
        .as_str()
        .expect("an address")
        .parse()
        .expect("an address");
    let before = (cluster.log("node-1").len(), cluster.log("gateway-1").len());
    let hostile = tokio::task::spawn_blocking(move || {
        let mut noise = cli::load::Rng::new(7);
        let noise: Vec<u8> = (0..8192).map(|_| noise.draw() as u8).collect();
        for (what, bytes) in [
            ("noise", noise.clone()),
            (
                "another protocol",
                b"GET / HTTP/1.1\r\nHost: x\r\n\r\n".repeat(8),
            ),
            ("a bad header checksum", frame(|b| b[60] ^= 1, &[])),
            (
                "a bad version",
                frame(
                    |b| {
                        b[4] = 9;
                        with_sum(b)
                    },
                    &[],
                ),
            ),
            (
                "an unknown kind",
                frame(
                    |b| {
                        b[5] = 0x7e;
                        with_sum(b)
                    },
                    &[],
                ),
            ),
            (
                "a body without end",
                frame(
                    |b| {
                        b[52..56].fill(0xff);
                        with_sum(b)
                    },
                    &[],
                ),
            ),
            (
                "a payload without end",
                frame(
                    |b| {
                        b[56..60].fill(0xff);
                        with_sum(b)
                    },
                    &[],
                ),
            ),
            (
                "a bad body",
                frame(
                    |b| {
                        b[52] = 64;
                        with_sum(b)
                    },
                    &[0xaa; 64],
                ),
            ),
            (
                "a request before the handshake",
                frame(
                    |b| {
                        b[5] = Kind::Read as u8;
                        with_sum(b)
                    },
                    &[],
                ),
            ),
        ] {
            closes(data, &bytes, what);
        }
        let login = |change: fn(&mut [u8; 48]), tail: &[u8]| {
            // An immediate login request.
            let mut bhs = [0u8; 48];
            bhs[0] = 0x43;
            bhs[1] = 0x87;
            bhs[8] = 0x80;
            change(&mut bhs);
            let mut all = bhs.to_vec();
            all.extend(tail);
            all
        };
        for (what, bytes) in [
            ("noise", noise),
            ("an unknown opcode", login(|b| b[0] = 0x3f, &[])),
            (
                "a data segment of 16 MiB",
                login(|b| b[5..8].fill(0xff), &[0; 4096]),
            ),
            (
                "additional headers without end",
                login(|b| b[4] = 0xff, &[0; 2048]),
            ),
            (
                "text that is none",
                login(|b| b[7] = 8, b"\xff\xff\xff\xff\xff\xff\xff\xff"),
            ),
            ("a command before the login", login(|b| b[0] = 0x01, &[])),
        ] {
            closes(portal, &bytes, what);
        }
        // HTTP/2 defines the response to noise, so the control service only has to survive.
        let mut stream = TcpStream::connect(control).expect("it listens");
        let _ = stream.write_all(&[0xff; 4096]);
    });
    hostile.await.expect("every connection is closed");

    answered(&load, 50).await;
    assert_eq!(
        load.take().reconnects,
        0,
        "the initiator's own connection is not touched"
    );
    for part in ["node-1", "gateway-1"] {
        assert_eq!(cluster.part(part)["state"], "running", "{part}");
        assert!(!cluster.log(part).contains("panicked"), "{part}");
    }
    wait_for("both daemons to log it", || {
        (cluster.log("node-1").len() > before.0 && cluster.log("gateway-1").len() > before.1)
            .then_some(())
    });
    finish(load).await;
    cluster.wait_in_sync(VOLUME);
    cluster.verify(VOLUME);
}

#[test]
fn a_gateway_started_before_its_network_registers_a_reachable_address() {
    if !have_root() || !have("unshare") || !have("ip") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let alone = |script: &str| {
        let mut command = Command::new("unshare");
        command.args([
            "--net",
            "--mount",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
            "sh",
            "-ec",
            script,
        ]);
        command.arg(PROGRAM).arg(dir.path().join("dev"));
        command
            .env_remove("MD99_CONFIG")
            .env_remove("MD99_LOG")
            .stdin(Stdio::null());
        output(command)
    };
    if !can(
        alone("ip link set lo up").status.success(),
        "a network namespace",
    ) {
        return;
    }
    // Its child processes exit with it.
    let done = alone(
        r#"
        ip link set lo up
        "$0" dev up --dir "$1" --nodes 1 --witnesses 0 --pools 1 --base-port 0 --portal 127.0.0.1:0
        "$0" dev kill gateway-1 --dir "$1"
        sed -i 's/^\(listen\|portal\) = "127.0.0.1:/\1 = "0.0.0.0:/' "$1/gateway-1/gateway.toml"
        ip addr del 127.0.0.1/8 dev lo
        "$0" gateway --config "$1/gateway-1/gateway.toml" --insecure 2> "$1/late" &
        sleep 2
        ip addr add 127.0.0.1/8 dev lo
        for i in $(seq 300); do grep -q serving "$1/late" && break; sleep 0.1; done
        "$0" --config "$1/cluster.toml" list-gateways
        kill -TERM $!
        wait $!
        "#,
    );
    let said = stdout(&done);
    assert!(done.status.success(), "{said}{}", stderr(&done));
    assert!(
        said.contains("gateway-1") && said.contains("127.0.0.1:") && !said.contains("0.0.0.0"),
        "{said}"
    );
}

#[test]
fn a_volume_is_not_served_from_rolled_back_metadata() {
    let cluster = TestCluster::one_node(&[]);
    cluster.ok(&[
        "create-volume",
        VOLUME,
        "--size",
        "8MiB",
        "--replicas",
        "1",
        "--stripes",
        "1",
    ]);
    cluster.down();
    // With its promise rolled back too, only the replica can reveal that the log is old.
    let backup = ["state/raft.redb", "state/raft.promise"].map(|name| {
        let path = cluster.home("node-1").join(name);
        (std::fs::read(&path).expect("its raft state"), path)
    });
    cluster.dev_up(&[]);
    // Its owner has attached to the replica.
    cluster.verify(VOLUME);
    cluster.down();
    for (image, path) in backup {
        std::fs::write(path, image).expect("the backup is restored");
    }
    cluster.dev_up(&[]);
    cluster.wait_log("gateway-1", "volume not served");
}

#[test]
fn a_comparison_that_skips_replicas_reports_them_and_fails() {
    let cluster = TestCluster::three_nodes(&[]);
    cluster.create(VOLUME, "8MiB");
    cluster.kill("node-2");
    says(
        &cluster.fails(&["verify-volume", VOLUME], 1),
        &[VOLUME, "5 of its replicas could not be"],
    );
}

#[test]
fn two_gateways_with_one_name_do_not_fight_over_a_volume_forever() {
    let cluster = TestCluster::one_node(&[]);
    cluster.ok(&[
        "create-volume",
        VOLUME,
        "--size",
        "8MiB",
        "--replicas",
        "1",
        "--stripes",
        "1",
    ]);
    let text = std::fs::read_to_string(cluster.home("gateway-1").join("gateway.toml"))
        .expect("its configuration");
    let control = cluster.part("gateway-1")["control"]
        .as_str()
        .expect("an address")
        .to_owned();
    let port = free_ports(3);
    let nvme_port = text
        .lines()
        .find(|line| line.starts_with("nvme_port"))
        .expect("its NVMe/TCP port");
    let text = text
        .replace(nvme_port, &format!("nvme_port = {}", port + 2))
        .replace(&format!("\"{control}\""), &format!("\"127.0.0.1:{port}\""))
        .replace(
            &format!("\"{}\"", cluster.portal("gateway-1")),
            &format!("\"127.0.0.1:{}\"", port + 1),
        );
    let path = cluster.dir().join("twin.toml");
    std::fs::write(&path, text).expect("a file");
    let mut twin = daemon("gateway", &path, &[])
        .stderr(Stdio::null())
        .spawn()
        .expect("it starts");
    cluster.wait_log("gateway-1", "another gateway of the same name");
    // Without its delay, the gateway would reopen the volume at once, and succeed after one lease.
    std::thread::sleep(Duration::from_secs(8));
    twin.kill().expect("it runs");
    twin.wait().expect("a child of ours");
    let log = cluster.log("gateway-1");
    assert_eq!(
        log.matches("session opened").count(),
        1,
        "it takes the volume back: {log}"
    );
}
