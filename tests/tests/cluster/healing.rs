//! Rebuilds and moves replicas under a verifying load.

use std::collections::BTreeMap;
use std::process::Child;
use std::time::Duration;

use cli::load::{Load, LoadSpec};
use node::control::{NodeConfig, identity};
use proto::cluster::{Applicant, NewMember, Role};
use serde_json::{Value, json};

use crate::support::*;

const VOLUME: &str = "tank";

async fn start(cluster: &TestCluster) -> Load {
    let spec = LoadSpec {
        depth: 2,
        area: Some(16 << 20),
        pause: Duration::from_millis(5),
        ..cluster.load_spec(VOLUME, 1)
    };
    let load = Load::start(spec)
        .await
        .unwrap_or_else(|error| panic!("{error}"));
    answered(&load, 200).await;
    load
}

fn replicas(cluster: &TestCluster, volume: &str) -> Vec<Value> {
    let mirrors = cluster.volume(volume)["mirrors"]
        .as_array()
        .cloned()
        .expect("mirrors");
    mirrors
        .iter()
        .flat_map(|mirror| mirror["replicas"].as_array().cloned().expect("replicas"))
        .collect()
}

/// The number of the volume's replicas on each node that has some, by the node's id.
fn counts(cluster: &TestCluster, volume: &str) -> BTreeMap<u64, usize> {
    let mut counts = BTreeMap::new();
    for it in replicas(cluster, volume).iter() {
        *counts
            .entry(it["node"].as_u64().expect("a node"))
            .or_default() += 1;
    }
    counts
}

/// The names of all files in a node's directory.
fn files(cluster: &TestCluster, node: &str) -> String {
    let mut find = std::process::Command::new("find");
    find.arg(cluster.home(node));
    stdout(&output(find))
}

/// A node that has joined a development cluster. Dropping it kills it.
struct Joined(Child);

impl Joined {
    /// `keys` are further lines of its configuration.
    async fn start(cluster: &TestCluster, name: &str, keys: &str) -> Self {
        let first = free_ports(2);
        let [control_addr, data_addr] = [first, first + 1].map(|port| format!("127.0.0.1:{port}"));
        let home = cluster.home(name);
        let addresses = format!("control_listen = {control_addr:?}\ndata_listen = {data_addr:?}");
        let members = vec![NewMember {
            name: name.into(),
            role: Role::Node,
            control_addr,
            data_addr,
        }];
        let control = cli::config::Cluster::find(Some(&cluster.home("cluster.toml")))
            .expect("the cluster file")
            .control;
        let view = control
            .add_members(Applicant {
                key: name.into(),
                host: None,
                members,
            })
            .await
            .expect("it joins");
        let id = view.joined(name)[0].id;
        let dir = home.join("state");
        let pool = home.join("pool");
        let text = format!(
            "id = {id}\nname = {name:?}\nrole = 'node'\ndir = {dir:?}\n{addresses}\n{keys}\npools = [{{name = 'a', path = {pool:?}, capacity = '1GiB'}}]"
        );
        std::fs::create_dir_all(pool).expect("a new directory");
        std::fs::write(home.join("config.toml"), &text).expect("a new file");
        identity::join(
            &NodeConfig::parse(&text).expect("a valid configuration"),
            &view.definition(),
        )
        .expect("an empty directory");
        let log = std::fs::File::create(home.join("log")).expect("a new file");
        let mut daemon = program(&[
            "node",
            "--config",
            home.join("config.toml").to_str().expect("a plain path"),
        ]);
        Self(daemon.stderr(log).spawn().expect("the daemon starts"))
    }
}

impl Drop for Joined {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn healing(cluster: &TestCluster) -> Value {
    cluster.json(&["status", "--json"])["healing"].take()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_killed_for_good_is_healed_without_a_command() {
    let cluster = TestCluster::up(&["--nodes", "4", "--pools", "2", "--pool-size", "2TiB"]);
    cluster.create(VOLUME, "32MiB");
    cluster.ok(&[
        "create-volume",
        "idle",
        "--size",
        "1TiB",
        "--stripes",
        "1",
        "--no-export",
    ]);
    cluster.ok(&["set-cluster", "--rebuild-after", "2s"]);
    let load = start(&cluster).await;
    let id = *counts(&cluster, "idle").keys().next().expect("a node");
    let victim = format!("node-{id}");
    let lost: Vec<Value> = replicas(&cluster, VOLUME)
        .into_iter()
        .filter(|replica| replica["node"] == id)
        .collect();
    let is_safe = || cluster.json(&["maintenance", &victim, "--json"])["safe_to_stop"] == true;
    wait_for("the node to be safe to stop", || is_safe().then_some(()));

    cluster.kill(&victim);
    for volume in [VOLUME, "idle"] {
        wait_for("the rebuild", || {
            (!counts(&cluster, volume).contains_key(&id)).then_some(())
        });
    }
    cluster.wait_in_sync(VOLUME);
    answered(&load, 100).await;
    let totals = || {
        (
            replicas(&cluster, VOLUME).len(),
            replicas(&cluster, "idle").len(),
        )
    };
    wait_for("three replicas of every mirror", || {
        (totals() == (15, 3)).then_some(())
    });

    let is_stored =
        |replica: &Value| files(&cluster, &victim).contains(replica["id"].as_str().expect("an id"));
    assert!(!lost.is_empty() && lost.iter().all(is_stored));
    cluster.start(&victim);
    wait_for("the old replicas to be deleted", || {
        (!lost.iter().any(is_stored)).then_some(())
    });
    finish(load).await;
    cluster.verify(VOLUME);
    cluster.ok(&["delete-volume", "idle", "--yes"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_grows_from_three_nodes_to_five_rebalances_and_shrinks_again() {
    let cluster = TestCluster::up(&["--pools", "1", "--pool-size", "1GiB"]);
    cluster.create(VOLUME, "20MiB");
    let load = start(&cluster).await;
    let _joined = [
        Joined::start(&cluster, "n4", "").await,
        Joined::start(&cluster, "n5", "").await,
    ];
    wait_for("five pools", || {
        cluster.json(&["status", "--json"])["pools"][4]
            .is_object()
            .then_some(())
    });
    let spread = || counts(&cluster, VOLUME).into_values().collect::<Vec<_>>();

    assert_eq!(
        cluster.json(&["rebalance", "--dry-run", "--json"])["moves"]
            .as_array()
            .map(Vec::len),
        Some(6)
    );
    assert_eq!(spread(), [5, 5, 5]);
    cluster.ok(&["rebalance"]);
    assert_eq!(spread(), [3; 5]);
    for node in ["n4", "n5"] {
        assert!(
            cluster
                .fails(&["remove-node", node], 1)
                .contains("drain-node")
        );
        cluster.ok(&["drain-node", node]);
        cluster.ok(&["remove-node", node]);
    }
    assert_eq!(spread(), [5, 5, 5]);
    assert!(
        cluster
            .fails(&["drain-node", "node-3"], 1)
            .contains("add a node")
    );
    answered(&load, 100).await;
    finish(load).await;
    cluster.verify(VOLUME);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moves_survive_restarts_and_follow_the_settings() {
    let cluster = TestCluster::up(&["--nodes", "4", "--pools", "2"]);
    cluster.ok(&[
        "create-volume",
        VOLUME,
        "--size",
        "16MiB",
        "--stripes",
        "1",
        "--replicas",
        "2",
    ]);
    let load = start(&cluster).await;
    let place = |at: usize| {
        let replica = &replicas(&cluster, VOLUME)[at];
        (
            format!("node-{}", replica["node"]),
            replica["pool"].as_str().expect("a pool").to_owned(),
        )
    };
    let before = replicas(&cluster, VOLUME);
    let (node, pool) = place(0);
    let is_copying = || (replicas(&cluster, VOLUME).len() == 3).then_some(());

    // At this rate, the copy outlasts the commands that follow.
    cluster.ok(&["set-cluster", "--rebuild-limit", "1MiB"]);
    cluster.ok(&["drain-node", &node, "--no-wait"]);
    wait_for("the new replica", is_copying);
    cluster.ok(&["drain-node", &node, "--cancel"]);
    wait_for("the cancellation", || {
        (replicas(&cluster, VOLUME) == before).then_some(())
    });

    let drain = format!("drain:{node}");
    cluster.ok(&["drain-node", &node, "--no-wait"]);
    wait_for("the new replica", is_copying);
    assert_eq!(
        cluster.json(&["list-jobs", "--json"])["jobs"][0]["id"],
        drain
    );
    cluster.ok(&["cancel-job", &drain]);
    wait_for("the cancellation", || {
        (replicas(&cluster, VOLUME) == before).then_some(())
    });
    assert!(!cluster.ok(&["list-jobs"]).contains(&drain));
    assert!(
        cluster
            .fails(&["cancel-job", &drain], 1)
            .contains("list-jobs")
    );

    cluster.ok(&[
        "move-replica",
        VOLUME,
        "--from",
        &node,
        "--to",
        &node,
        "--no-wait",
    ]);
    wait_for("the new replica", is_copying);
    assert_eq!(
        healing(&cluster)["changes"][0]["from"],
        format!("{node}/{pool}")
    );
    for part in ["gateway-1", &node] {
        cluster.kill(part);
        cluster.start(part);
    }
    cluster.ok(&["set-cluster", "--rebuild-limit", "none"]);
    let settings = cluster.json(&["set-cluster", "--background-share", "60%", "--json"]);
    assert_eq!(settings["background_share"], 60);
    wait_for("the move", || {
        (healing(&cluster)["jobs"] == json!([])).then_some(())
    });
    assert!(
        place(1).0 == node && place(1).1 != pool,
        "{:?}",
        replicas(&cluster, VOLUME)
    );

    cluster.wait_in_sync(VOLUME);
    cluster.ok(&[
        "set-volume",
        VOLUME,
        "--resync-limit",
        "1GiB",
        "--min-in-sync",
        "2",
    ]);
    cluster.ok(&["set-volume", VOLUME, "--replicas", "4"]);
    assert!(
        cluster
            .fails(&["set-volume", VOLUME, "--replicas", "5"], 1)
            .contains("add a node")
    );
    assert!(
        cluster
            .fails(&["set-volume", VOLUME, "--replicas", "1"], 1)
            .contains("min-in-sync")
    );
    let volume = cluster.volume(VOLUME);
    assert_eq!(
        [&volume["min_in_sync"], &volume["resync_limit"]],
        [&json!(2), &json!(1 << 30)]
    );
    assert_eq!(counts(&cluster, VOLUME).len(), 4);
    finish(load).await;

    cluster.ok(&["unexport-volume", VOLUME]);
    cluster.ok(&["set-volume", VOLUME, "--replicas", "3"]);
    cluster.ok(&["set-cluster", "--scrub-every", "1s"]);
    let scrub = wait_for("a scrub", || {
        Some(healing(&cluster)["scrubs"][0]["last"].take()).filter(Value::is_object)
    });
    assert_eq!(
        [&scrub["regions"], &scrub["damaged"]],
        [&json!(16), &json!(0)]
    );
    cluster.ok(&["export-volume", VOLUME]);
    cluster.verify(VOLUME);

    let (victim, _) = place(0);
    cluster.kill(&victim);
    let effects =
        cluster.json(&["remove-node", &victim, "--force", "--json"])["effects"].to_string();
    assert!(effects.contains("no data is lost"), "{effects}");
    wait_for("the rebuild", || {
        let counts = counts(&cluster, VOLUME);
        (counts.len() == 3 && counts.keys().all(|id| format!("node-{id}") != victim)).then_some(())
    });
    cluster.wait_in_sync(VOLUME);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_spread_over_zones_and_a_node_is_replaced() {
    let cluster = TestCluster::up(&[
        "--nodes",
        "1",
        "--witnesses",
        "2",
        "--pools",
        "1",
        "--pool-size",
        "1GiB",
    ]);
    let pools = |count: usize| {
        let has_all = || {
            cluster.json(&["status", "--json"])["pools"]
                .as_array()
                .map(Vec::len)
                == Some(count)
        };
        wait_for("the new pools", || has_all().then_some(()));
    };
    let join = async |name, zone| Joined::start(&cluster, name, &format!("zone = '{zone}'")).await;
    let _first = [join("a1", "a").await, join("a2", "a").await];
    pools(3);
    wait_for("the zones", || {
        healing(&cluster)["zones"]
            .as_object()
            .filter(|zones| zones.len() == 2)
            .map(drop)
    });
    cluster.ok(&["create-volume", VOLUME, "--size", "16MiB", "--stripes", "1"]);
    let is_crowded = || {
        stdout(&output(cluster.command(&["status"]))).contains("several replicas in one zone (a)")
    };
    wait_for("the warning", || is_crowded().then_some(()));
    let load = start(&cluster).await;
    let holders = || {
        let members = cluster.json(&["status", "--json"])["members"].take();
        let counts = counts(&cluster, VOLUME);
        let holds = |member: &&Value| counts.contains_key(&member["id"].as_u64().expect("an id"));
        members
            .as_array()
            .expect("members")
            .iter()
            .filter(holds)
            .map(|it| it["name"].clone())
            .collect::<Vec<_>>()
    };

    let _second = join("b1", "b").await;
    pools(4);
    wait_for("the zone", || {
        healing(&cluster)["zones"]["b1"].is_string().then_some(())
    });
    cluster.ok(&["rebalance"]);
    assert!(
        !is_crowded() && holders().contains(&json!("b1")),
        "{:?}",
        holders()
    );
    finish(load).await;

    // The limit keeps the maintenance session busy until the library takes the volume from it.
    let _third = join("b2", "b").await;
    pools(5);
    cluster.ok(&["unexport-volume", VOLUME]);
    cluster.ok(&["set-cluster", "--rebuild-limit", "1MiB"]);
    cluster.ok(&["replace-node", "b1", "b2", "--no-wait"]);
    wait_for("the new replica", || {
        (replicas(&cluster, VOLUME).len() == 4).then_some(())
    });
    let client = client::Client::from_config_file(cluster.home("cluster.toml"))
        .await
        .unwrap();
    let volume = client.open(VOLUME).await.unwrap();
    volume.write(0, vec![7; 4096]).await.unwrap();
    volume.close().await.unwrap();
    cluster.ok(&["set-cluster", "--rebuild-limit", "none"]);
    cluster.ok(&["replace-node", "b1", "b2"]);
    assert!(
        holders().contains(&json!("b2")) && !holders().contains(&json!("b1")),
        "{:?}",
        holders()
    );
    cluster.ok(&["export-volume", VOLUME]);
    cluster.wait_in_sync(VOLUME);
    cluster.verify(VOLUME);
}

#[test]
fn a_volume_its_clone_and_a_restore_start_without_a_dead_node_which_fills_them_when_it_returns() {
    let cluster = TestCluster::three_nodes(&[]);
    let image = cluster.home("image");
    let data: Vec<u8> = (0..1u32 << 18).flat_map(u32::to_le_bytes).collect();
    std::fs::write(&image, &data).unwrap();
    let image = image.to_str().unwrap();
    let degraded = |args: &[&str]| {
        let ended = output(cluster.command(args));
        assert!(ended.status.success(), "{}", stderr(&ended));
        says(
            &stderr(&ended),
            &["is degraded", "2 of its 3 replicas", "node-3 is down"],
        );
    };

    // The leader has not noticed the loss yet.
    cluster.kill("node-3");
    degraded(&[
        "import-image",
        image,
        VOLUME,
        "--raw",
        "--stripes",
        "1",
        "--snapshot",
        "base",
    ]);
    degraded(&["clone-volume", "tank@base", "clone"]);
    cluster.ok(&[
        "add-repository",
        "local",
        cluster.home("repository").to_str().unwrap(),
        "--no-key",
    ]);
    cluster.ok(&[
        "backup-volume",
        VOLUME,
        "--to",
        "local",
        "--snapshot",
        "base",
    ]);
    degraded(&["restore-volume", "local/tank@latest", "restored"]);
    cluster.ok(&[
        "import-image",
        image,
        "clone",
        "--raw",
        "--yes",
        "--snapshot",
        "later",
    ]);
    cluster.ok(&["rollback-volume", "clone@later"]);
    cluster.ok(&["resize-volume", "clone", "--size", "2MiB"]);
    cluster.wait_status("the missing replicas to show", |status| {
        status.to_string().contains("too-few-replicas")
    });

    cluster.start("node-3");
    cluster.wait_health("HEALTHY");
    for volume in [VOLUME, "clone", "restored"] {
        wait_for("the third replica", || {
            (counts(&cluster, volume).len() == 3).then_some(())
        });
        cluster.wait_in_sync(volume);
        cluster.verify(volume);
        let copy = cluster.home(&format!("{volume}.img"));
        cluster.ok(&["export-image", volume, copy.to_str().unwrap()]);
        assert!(std::fs::read(&copy).unwrap().starts_with(&data), "{volume}");
    }
}
