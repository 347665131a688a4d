//! `status` and the commands tell the truth, and replica files survive what other programs do to
//! them.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cli::load::Load;
use serde_json::{Value, json};

use crate::support::*;

const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];

fn pool(cluster: &TestCluster, node: &str) -> PathBuf {
    cluster.home(node).join("pools/pool-1")
}

fn replica_file(cluster: &TestCluster, node: &str) -> Option<PathBuf> {
    let mut files = fs::read_dir(pool(cluster, node))
        .ok()?
        .flatten()
        .map(|entry| entry.path());
    files.find(|path| {
        path.extension()
            .is_some_and(|extension| extension == "replica")
    })
}

/// Waits until `status` has this health and a finding with all of `words`. Every finding must name
/// a command.
fn await_finding(cluster: &TestCluster, health: &str, words: &[&str]) {
    wait_for(&format!("{health} with {words:?}"), || {
        let status = stdout(&output(cluster.command(&["status"])));
        let mut findings = status.lines().filter(|line| line.starts_with("  - "));
        assert!(findings.clone().all(|line| line.contains('`')), "{status}");
        (status.starts_with(health)
            && findings.any(|line| words.iter().all(|word| line.contains(word))))
        .then_some(())
    });
}

fn run(program: &str, args: &[&str], path: &Path) -> bool {
    Command::new(program)
        .args(args)
        .arg(path)
        .status()
        .is_ok_and(|status| status.success())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn replica_files_that_are_removed_or_replaced_under_running_nodes_are_restored() {
    let cluster = TestCluster::three_nodes(&[]);
    cluster.ok(&["create-volume", "tank", "--size", "16MiB", "--stripes", "1"]);
    let files = NODES.map(|node| replica_file(&cluster, node).unwrap());
    let [older, old] = ["older", "old"].map(|name| cluster.dir().join(name));
    fs::copy(&files[0], &older).unwrap();
    fs::copy(&files[1], &old).unwrap();
    // A new session leaves the two copies behind by an epoch.
    cluster.ok(&["unexport-volume", "tank"]);
    cluster.ok(&["export-volume", "tank"]);
    let load = Load::idle(cluster.load_spec("tank", 28)).await.unwrap();
    load.write(0..4 << 20).await.unwrap();

    // With every copy deleted, the open files are the only source.
    for node in NODES {
        // A node may put a file back between the removal of the last file and that of the
        // directory.
        if let Err(error) = fs::remove_dir_all(pool(&cluster, node)) {
            assert_eq!(
                error.kind(),
                std::io::ErrorKind::DirectoryNotEmpty,
                "{node}: {error}"
            );
        }
    }
    load.write(2 << 20..6 << 20).await.unwrap();
    wait_for("the files to return", || {
        files.iter().all(|file| file.exists()).then_some(())
    });
    await_finding(&cluster, "HEALTHY", &["node-1", "removed or replaced"]);
    assert!(
        files[0].metadata().unwrap().blocks() * 512 < 12 << 20,
        "the copy is sparse"
    );

    // An overwrite shows only until the next write of the superblock, so no clear or eviction may
    // be due.
    let is_clean = || {
        cluster.json(&["show-volume", "tank", "--json"])["report"]["mirrors"][0]["dirty_regions"]
            == 0
    };
    wait_for("clean replicas", || is_clean().then_some(()));
    fs::copy(&old, &files[1]).unwrap();
    await_finding(&cluster, "HEALTHY", &["node-2", "overwritten"]);
    fs::rename(&older, &files[0]).unwrap();
    wait_for("the impostor to be set aside", || {
        files[0]
            .with_added_extension("displaced")
            .exists()
            .then_some(())
    });
    // The last report may predate the closing of that replica, which is not compared until it is
    // back in sync.
    wait_for("every replica to be compared", || {
        let compared = output(cluster.command(&["verify-volume", "tank", "--json"]));
        let found: Value = serde_json::from_slice(&compared.stdout).ok()?;
        assert_eq!(found["differences"], 0, "{found:#}");
        (found["equal"] == true).then_some(())
    });

    // A directory that has moved may be an unmounted disk, so nothing is created in its place.
    let path = pool(&cluster, "node-3");
    let moved = cluster.dir().join("moved");
    fs::rename(&path, &moved).unwrap();
    await_finding(&cluster, "DEGRADED", &["node-3", "do not stop this node"]);
    assert!(!path.exists());
    fs::rename(&moved, &path).unwrap();

    assert!(load.flush().await.unwrap());
    for (node, file) in NODES.iter().zip(&files) {
        fs::remove_file(file).unwrap();
        cluster.terminate(node);
        assert!(file.exists(), "{node} stopped without restoring its file");
    }
    for node in NODES.iter() {
        cluster.start(node);
    }
    cluster.wait_in_sync("tank");
    finish(load).await;
    cluster.verify("tank");
}

/// Unmounts its path on drop.
struct Mount(PathBuf);

impl Drop for Mount {
    fn drop(&mut self) {
        run("umount", &["-l"], &self.0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn status_names_what_is_wrong_with_a_directory_pool() {
    let cluster = TestCluster::three_nodes(&[]);
    let [typo, required] = ["node-1", "node-2"].map(|node| pool(&cluster, node));
    for node in ["node-1", "node-2"] {
        cluster.kill(node);
        fs::remove_dir_all(pool(&cluster, node)).unwrap();
    }
    let config = cluster.home("node-2").join("node.toml");
    let text = fs::read_to_string(&config)
        .unwrap()
        .replace("[[pools]]\n", "[[pools]]\nrequire_mount = true\n");
    fs::write(config, text).unwrap();
    for node in ["node-1", "node-2"].iter() {
        cluster.start(node);
    }
    await_finding(&cluster, "DEGRADED", &["node-1", "did not exist"]);
    await_finding(&cluster, "DEGRADED", &["node-2", "not mounted"]);
    assert!(cluster.log("node-1").contains("did not exist") && !required.exists());
    assert!(
        cluster
            .fails(&["create-volume", "tank", "--size", "32MiB"], 1)
            .contains("not mounted")
    );
    fs::remove_file(typo.join("md99-created")).unwrap();

    fs::create_dir(&required).unwrap();
    if !can(
        run(
            "mount",
            &["-t", "tmpfs", "-o", "size=40m", "tmpfs"],
            &required,
        ),
        "to mount a tmpfs",
    ) {
        return;
    }
    let _mount = Mount(required.clone());
    wait_for("no findings", || {
        (cluster.json(&["status", "--json"])["why"] == json!([])).then_some(())
    });
    cluster.ok(&["create-volume", "tank", "--size", "32MiB", "--stripes", "1"]);
    fs::write(required.join("other"), vec![1; 32 << 20]).unwrap();
    let load = Load::idle(cluster.load_spec("tank", 29)).await.unwrap();
    load.write(0..8 << 20).await.unwrap();
    await_finding(&cluster, "DEGRADED", &["volume tank", "node-2", "is full"]);
    finish(load).await;

    cluster.kill("node-2");
    fs::remove_file(required.join("other")).unwrap();
    assert!(run("mount", &["-o", "remount,ro"], &required));
    cluster.start("node-2");
    await_finding(
        &cluster,
        "DEGRADED",
        &["volume tank", "node-2", "read-only"],
    );

    cluster.kill("node-3");
    fs::remove_file(replica_file(&cluster, "node-3").unwrap()).unwrap();
    fs::copy(
        typo.join("md99-pool"),
        pool(&cluster, "node-3").join("md99-pool"),
    )
    .unwrap();
    cluster.start("node-3");
    await_finding(&cluster, "DEGRADED", &["volume tank", "node-3", "swapped"]);
}

#[test]
fn status_and_commands_are_right_straight_after_a_change() {
    let cluster = TestCluster::three_nodes(&[]);
    let is = |health: &str| {
        // On a busy machine, a member may be silent for a moment.
        let all_up =
            || Some(cluster.ok(&["status"])).filter(|status| !status.contains("has been down for"));
        let status = wait_for("every member to be up", all_up);
        assert!(status.starts_with(health), "{status}");
    };
    cluster.create("tank", "16MiB");
    is("HEALTHY");
    cluster.ok(&["unexport-volume", "tank"]);
    is("HEALTHY");
    cluster.ok(&["export-volume", "tank"]);
    is("HEALTHY");
    assert!(cluster.ok(&["status", "--all"]).contains("node-3/pool-1"));

    for args in [
        &["status"][..],
        &["status", "--watch"],
        &["export-volume", "tank", "--json"],
        &["--version"],
    ] {
        let mut full = cluster.command(args);
        let full = full
            .stdout(fs::File::create("/dev/full").unwrap())
            .stderr(Stdio::piped())
            .output()
            .unwrap();
        assert!(
            full.status.code() == Some(1) && stderr(&full).contains("standard output"),
            "{args:?}: {full:?}"
        );
        let mut closed = Command::new("sh");
        closed
            .args(["-c", r#"exec "$0" "$@" >&-"#, PROGRAM])
            .args(args);
        closed.env("MD99_CONFIG", cluster.dir().join("cluster.toml"));
        assert!(
            fails(closed, 1).contains("standard output: it is closed"),
            "{args:?}"
        );
    }

    cluster.kill("gateway-1");
    assert!(
        cluster
            .fails(&["export-volume", "tank"], 1)
            .contains("no gateway is up")
    );
    is("WAITING");
    cluster.ok(&["delete-volume", "tank", "--yes"]);
    cluster.ok(&["remove-gateway", "gateway-1"]);
    await_finding(&cluster, "DEGRADED", &["no gateway"]);
}

/// The code and the volumes of each finding.
fn causes(status: &Value) -> Value {
    status["findings"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|it| json!([it["code"], it["volumes"]]))
        .collect()
}

#[test]
fn a_dead_node_is_one_finding_and_its_used_space_is_unknown() {
    let cluster = TestCluster::three_nodes(&[]);
    let names = ["tank", "vat"];
    for name in names.iter() {
        cluster.create(name, "8MiB");
    }
    for name in &names {
        cluster.wait_in_sync(name);
    }
    cluster.kill("node-2");
    let expected = [
        json!([["member-down", ["tank", "vat"]]]),
        json!([["member-down", ["vat", "tank"]]]),
    ];
    cluster.wait_status("one finding", |status| expected.contains(&causes(status)));
    wait_until("no figure for node-2", || {
        let iostat = cluster.json(&["iostat", "--only", "pools", "--json"]);
        let known: Vec<bool> = iostat["pools"]
            .as_array()
            .unwrap()
            .iter()
            .map(|it| it["space"]["used"].is_u64())
            .collect();
        if known == [true, false, true] {
            Ok(())
        } else {
            Err(iostat.to_string())
        }
    });
}

#[test]
fn every_daemon_reports_a_directory_in_which_it_cannot_renew_its_certificate() {
    let cluster = TestCluster::up(&["--tls", "--nodes", "1", "--pools", "1", "--witnesses", "2"]);
    let dirs = [
        "node-1/state/tls",
        "witness-1/state/tls",
        "witness-2/state/tls",
        "gateway-1/gateway.tls",
    ];
    let dirs = dirs.map(|dir| cluster.dir().join(dir));
    for dir in dirs.iter() {
        fs::rename(dir, dir.with_extension("away")).unwrap();
    }
    let expected: Value = dirs
        .iter()
        .map(|_| json!(["state-unwritable", []]))
        .collect();
    assert_eq!(
        cluster.wait_status("four findings", |status| causes(status) == expected)["health"],
        "DEGRADED"
    );
    for dir in dirs.iter() {
        fs::rename(dir.with_extension("away"), dir).unwrap();
    }
    cluster.wait_health("HEALTHY");
}

#[test]
fn the_end_of_a_move_costs_no_redundancy() {
    let cluster = TestCluster::up(&["--nodes", "1", "--pools", "2", "--witnesses", "0"]);
    cluster.ok(&[
        "create-volume",
        "tank",
        "--size",
        "8MiB",
        "--stripes",
        "1",
        "--replicas",
        "1",
    ]);
    for _ in 0..3 {
        let from = cluster.volume("tank")["mirrors"][0]["replicas"][0]["pool"]
            .as_str()
            .unwrap()
            .to_owned();
        let to = if from == "pool-1" {
            "node-1/pool-2"
        } else {
            "node-1/pool-1"
        };
        cluster.ok(&[
            "move-replica",
            "tank",
            "--from",
            &format!("node-1/{from}"),
            "--to",
            to,
        ]);
        let status = cluster.json(&["status", "--json"]);
        assert!(
            !status["why"].to_string().contains("replicas"),
            "{}",
            status["why"]
        );
    }
}
