//! Volumes that share their links to the nodes. The simulator covers the order of their frames, and
//! a disk that hangs.

use cli::load::{Load, LoadSpec};

use crate::support::*;

const VOLUMES: [&str; 3] = ["one", "two", "three"];
const CONNECTED: &str = "shared link connected";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volumes_share_links_while_one_is_deleted_and_a_node_is_killed() {
    let cluster = TestCluster::three_nodes(&["--tls"]);
    // Only the volumes of one thread share a link.
    cluster.down();
    for part in ["gateway-1", "node-1", "node-2", "node-3"] {
        let role = part.split('-').next().unwrap();
        let path = cluster.home(part).join(format!("{role}.toml"));
        let config = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, format!("threads = 1\n{config}")).unwrap();
    }
    cluster.dev_up(&[]);

    let mut loads = Vec::new();
    for (seed, name) in (1..).zip(VOLUMES) {
        cluster.create(name, "4MiB");
        cluster.ok(&["allow-initiator", name, cli::load::INITIATOR]);
        cluster.wait_in_sync(name);
        let spec = LoadSpec {
            depth: 2,
            ..cluster.load_spec(name, seed)
        };
        loads.push(Load::start(spec).await.unwrap());
    }
    let connections = || cluster.log("gateway-1").matches(CONNECTED).count();
    let await_connections = |count| {
        tokio::task::block_in_place(|| {
            wait_for("shared links", || (connections() >= count).then_some(()))
        })
    };
    await_connections(3);

    finish(loads.remove(0)).await;
    cluster.ok(&["delete-volume", VOLUMES[0], "--yes"]);
    for load in &loads {
        answered(load, 100).await;
    }

    let before = connections();
    cluster.kill("node-2");
    for load in &loads {
        answered(load, 100).await;
    }
    cluster.start("node-2");
    await_connections(before + 1);
    for (load, name) in loads.into_iter().zip(&VOLUMES[1..]) {
        answered(&load, 100).await;
        finish(load).await;
        cluster.wait_in_sync(name);
        cluster.verify(name);
    }
}
