//! Hosts that join again with the pools of their earlier installation.

use std::fs;

use cli::load::{Load, LoadSpec};
use proto::pb::gateway_client::GatewayClient;
use proto::tls::{Dial, Expect, Tls};
use serde_json::Value;

use crate::join::Site;
use crate::support::*;

const MIB: u64 = 1 << 20;

/// Nodes `a` and `b`, of which only `a` votes, and gateway `g`. Each node has the only copy of half
/// of volume `lone`.
fn site_with_an_only_copy() -> Site {
    let mut site = Site::new();
    let first = site.start("a", "init POOL --node-name a");
    fs::copy(site.path("a/cluster.toml"), site.path("cluster.toml")).unwrap();
    site.start(
        "b",
        &format!(
            "join {} POOL --name b",
            first["node_token"].as_str().unwrap()
        ),
    );
    let client = first["client_token"].as_str().unwrap();
    site.start(
        "g",
        &format!(
            "join {client} --gateway --no-vote --name g --portal {}:3260",
            site.address
        ),
    );
    let count = |list: &Value| list.as_array().map_or(0, Vec::len);
    let is_ready = |s: &Value| {
        count(&s["pools"]) == 2 && count(&s["gateways"]) == 1 && s["health"] == "HEALTHY"
    };
    site.home.wait_status("two pools and a gateway", is_ready);

    fs::write(
        site.path("image"),
        Vec::from_iter((0..4 * MIB).map(|at| (at % 251) as u8)),
    )
    .unwrap();
    site.home.ok(&[
        "import-image",
        site.path("image").to_str().unwrap(),
        "lone",
        "--replicas",
        "1",
        "--stripes",
        "2",
    ]);
    site
}

fn assert_image_is_intact(site: &Site) {
    let copy = site.path("exported");
    site.home
        .ok(&["export-image", "lone", copy.to_str().unwrap()]);
    assert!(fs::read(copy).unwrap() == fs::read(site.path("image")).unwrap());
}

fn id_of(site: &Site, name: &str) -> Value {
    site.home.json(&["show-node", name, "--json"])["id"].clone()
}

/// The bytes that the gateway's sessions have copied between replicas.
async fn bytes_copied(site: &Site) -> u64 {
    let tls = Tls::open(site.path("a/admin")).unwrap();
    let config: toml::Table = fs::read_to_string(site.path("g/gateway.toml"))
        .unwrap()
        .parse()
        .unwrap();
    let addr = config["listen"].as_str().unwrap();
    let dial = Dial::new(WAIT_TIMEOUT, WAIT_TIMEOUT);
    let channel = tls
        .connect_channel(addr, Expect::Gateway(None), &dial)
        .await
        .unwrap();
    let stats = GatewayClient::new(channel)
        .stats(proto::pb::StatsRequest {})
        .await
        .unwrap()
        .into_inner();
    stats.volumes.iter().map(|volume| volume.resync_bytes).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reinstalled_host_takes_its_place_and_resyncs_only_what_changed() {
    let mut site = site_with_an_only_copy();
    site.home.ok(&[
        "create-volume",
        "tank",
        "--size",
        "16MiB",
        "--replicas",
        "2",
        "--stripes",
        "1",
    ]);
    site.home
        .ok(&["allow-initiator", "tank", "iqn.2026-11.io.md99:initiator"]);
    let portal = format!("{}:3260", site.address).parse().unwrap();
    let load = Load::idle(LoadSpec::new(portal, client::iscsi::iqn("tank"), 3))
        .await
        .unwrap();
    load.write(0..16 * MIB).await.unwrap();
    let id = id_of(&site, "b");
    let token = site.token("");

    // A copy of the disk is no reason to displace a node that runs.
    fs::create_dir(site.path("clone-pool")).unwrap();
    fs::copy(
        site.path("b-pool/md99-pool"),
        site.path("clone-pool/md99-pool"),
    )
    .unwrap();
    site.refuses(
        "clone",
        &format!("join {token} POOL --name b"),
        "which is running",
    );

    site.kill("b");
    load.write(0..MIB).await.unwrap();
    fs::rename(site.path("b"), site.path("old-system")).unwrap();
    // The disk is now mounted elsewhere, the node has other ports, and a new disk is given first.
    fs::rename(site.path("b-pool"), site.path("kept")).unwrap();
    let join = format!(
        "join {token} POOL --pool {} --port 7500",
        site.path("kept").display()
    );
    site.refuses("b", &format!("{join} --name other"), "--name b");
    site.interrupt("b", &format!("{join} --name b"), &["cluster"]);
    site.start("b", &format!("{join} --name b"));

    site.home.wait_in_sync("tank");
    assert_eq!(id_of(&site, "b"), id);
    wait_for("an event", || {
        site.home
            .ok(&["events"])
            .contains("b was reinstalled")
            .then_some(())
    });
    let copied = bytes_copied(&site).await;
    assert!(copied <= MIB, "{copied} bytes were copied");
    finish(load).await;
    site.home.verify("tank");
    assert_image_is_intact(&site);

    // The old system disk boots once more.
    let config = site.path("old-system/node.toml");
    let [new, old] = ["b/", "old-system/"].map(|name| site.path(name).display().to_string());
    fs::write(
        &config,
        fs::read_to_string(&config).unwrap().replace(&new, &old),
    )
    .unwrap();
    says(
        &fails(program(&["node", "--config", config.to_str().unwrap()]), 1),
        &["was removed"],
    );
}

#[test]
fn a_removed_node_joins_again_and_brings_back_the_only_copy() {
    let mut site = site_with_an_only_copy();
    let old_id = id_of(&site, "b");
    site.kill("b");
    site.home.ok(&["remove-node", "b", "--force", "--yes"]);

    // The manual's steps: delete the state directory, and join again.
    fs::remove_dir_all(site.path("b/node")).unwrap();
    site.refuses(
        "b",
        &format!("join {} POOL --name a", site.token("")),
        "already",
    );
    site.start("b", &format!("join {} POOL --name b", site.token("")));
    assert_ne!(id_of(&site, "b"), old_id);
    assert!(site.path("b/node.toml.old").exists());
    site.home.wait_health("HEALTHY");
    assert_image_is_intact(&site);
}
