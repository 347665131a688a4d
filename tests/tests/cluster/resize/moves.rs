//! Resizes beside full pools. The scheduler's unit tests have the cases that need its timeouts.

use cli::load::Load;
use serde_json::Value;

use crate::snapshots::{Disk, MIB, assert_same, exported, run, run_json};
use crate::support::*;

/// Gives the node a pool `spare`.
pub fn add_spare_pool(cluster: &TestCluster, node: &str, capacity: &str) {
    let path = cluster.home(&format!("spare-of-{node}"));
    let path = path.to_str().unwrap();
    cluster.ok(&[
        "add-pool",
        node,
        path,
        "--name",
        "spare",
        "--capacity",
        capacity,
    ]);
}

fn refusal(cluster: &TestCluster, line: &str) -> String {
    cluster.fails(&Vec::from_iter(line.split(' ')), 1)
}

/// The sorted places of the first mirror's replicas, as `NODE/POOL`.
fn places(cluster: &TestCluster, volume: &str) -> Vec<String> {
    let volume = cluster.volume(volume);
    let place = |it: &Value| format!("node-{}/{}", it["node"], it["pool"].as_str().unwrap());
    let replicas = volume["mirrors"][0]["replicas"].as_array().unwrap();
    let mut places: Vec<String> = replicas.iter().map(place).collect();
    places.sort();
    places
}

/// Starts a resize of `tank` to 192 MiB, and returns during its first copy.
fn start_slowly(cluster: &TestCluster) {
    run(cluster, "set-cluster --rebuild-limit 1MiB");
    run(cluster, "resize-volume tank --size 192MiB --no-wait");
    wait_for("the first copy", || {
        (places(cluster, "tank").len() == 4).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volume_with_a_snapshot_moves_within_its_nodes_under_load_and_a_new_leader() {
    let cluster = TestCluster::three_nodes(&["--pool-size", "128MiB"]);
    run(&cluster, "create-volume tank --size 16MiB --stripes 1");
    let load = Load::start(light(cluster.load_spec("tank", 1)))
        .await
        .unwrap();
    answered(&load, 100).await;
    run(&cluster, "create-snapshot tank@before");
    let frozen = exported(&cluster, "tank@before");
    add_spare_pool(&cluster, "node-1", "256MiB");
    add_spare_pool(&cluster, "node-2", "256MiB");
    let resize = "resize-volume tank --size 192MiB";
    says(
        &refusal(&cluster, resize),
        &["largest size that fits is 128 MiB"],
    );
    add_spare_pool(&cluster, "node-3", "256MiB");
    says(
        &refusal(&cluster, &format!("{resize} --no-move")),
        &["has 112 MiB left"],
    );
    says(
        &run(&cluster, &format!("{resize} --dry-run")),
        &["node-3/pool-1", "node-3/spare"],
    );
    assert_eq!(run_json(&cluster, "list-jobs")["jobs"][0], Value::Null);
    assert_eq!(
        places(&cluster, "tank"),
        ["node-1/pool-1", "node-2/pool-1", "node-3/pool-1"]
    );

    start_slowly(&cluster);
    says(&run(&cluster, "list-jobs"), &["resize:tank", "to 192 MiB"]);
    let status = cluster.wait_status("a leader", |status| status["leader"].is_string());
    let leader = status["leader"].as_str().unwrap();
    cluster.kill(leader);
    run(&cluster, "set-cluster --rebuild-limit none");
    cluster.start(leader);
    cluster.wait_status("the new size", |status| {
        status["volumes"][0]["size"] == 192 * MIB
    });
    answered(&load, 50).await;
    finish(load).await;
    assert_eq!(
        places(&cluster, "tank"),
        ["node-1/spare", "node-2/spare", "node-3/spare"]
    );
    assert_same("the snapshot", &exported(&cluster, "tank@before"), &frozen);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_moves_under_load_to_a_fourth_node_that_is_killed_meanwhile() {
    let cluster = TestCluster::three_nodes(&["--nodes", "4", "--pool-size", "256MiB"]);
    run(&cluster, "drain-node node-4");
    run(&cluster, "create-volume tank --size 16MiB --stripes 1");
    run(
        &cluster,
        "create-volume other --size 128MiB --stripes 1 --replicas 1 --no-export",
    );
    run(&cluster, "drain-node node-4 --cancel");
    let full = places(&cluster, "other");
    let load = Load::start(light(cluster.load_spec("tank", 1)))
        .await
        .unwrap();
    answered(&load, 100).await;

    start_slowly(&cluster);
    cluster.kill("node-4");
    answered(&load, 50).await;
    cluster.start("node-4");
    run(&cluster, "set-cluster --rebuild-limit none");
    assert_eq!(
        run_json(&cluster, "resize-volume tank --size 192MiB")["size"],
        192 * MIB
    );
    finish(load).await;
    let moved = places(&cluster, "tank");
    assert!(moved.len() == 3 && !moved.contains(&full[0]), "{moved:?}");
    assert_eq!(places(&cluster, "other"), full);
    cluster.wait_in_sync("tank");
    cluster.verify("tank");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volume_outgrows_its_largest_pool_by_the_commands_in_the_refusal() {
    let cluster = TestCluster::one_node(&["--pool-size", "64MiB"]);
    run(
        &cluster,
        "create-volume db --size 8MiB --stripes 1 --replicas 1",
    );
    add_spare_pool(&cluster, "node-1", "64MiB");
    let mut disk = Disk::open(&cluster, "db", vec![0; 8 * MIB]).await;
    disk.write(1, MIB, 3 * MIB).await;
    let mut expected = disk.image.clone();
    expected.resize(80 * MIB, 0);

    let advice = refusal(&cluster, "resize-volume db --size 80MiB");
    says(&advice, &["largest size that fits is 64 MiB"]);
    let advice = advice
        .replace("NEW", "wide")
        .replace("N --size SIZE", "2 --size 80MiB");
    for command in advice
        .split('`')
        .filter_map(|it| it.strip_prefix("cluster "))
    {
        run(&cluster, command);
    }
    run(&cluster, "delete-snapshot db@wide");
    assert_same("the clone", &exported(&cluster, "wide"), &expected);
    says(
        &run(&cluster, "resize-volume wide --size 96MiB"),
        &["grew", "multipathd resize map"],
    );
}
