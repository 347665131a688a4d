//! Input as people type it: sizes, host names, an advertised portal and an IQN prefix.

use cli::dev::Dev;
use client::initiator::{Options, Session};

use crate::support::*;

const PREFIX: &str = "iqn.2026-01.com.example:lab";

#[tokio::test]
async fn sizes_host_names_and_an_iqn_prefix_work_in_one_cluster() {
    let cluster = TestCluster::one_node(&["--pool-size", "1g"]);
    let portal = cluster.portal("gateway-1");
    let member = Dev::open(cluster.dir()).unwrap().definition().members.remove(0);
    let name = cli::config::ClusterConfig::load(&cluster.home("cluster.toml")).unwrap().name;
    let node = format!("node-1={},{}", member.control_addr, member.data_addr);
    let init = |prefix| ["init", "--name", &name, "--node", &node, "--iqn-prefix", prefix];
    cluster.ok(&init(PREFIX));

    cluster.down();
    let edit = |file: &str, change: &dyn Fn(String) -> String| {
        let text = std::fs::read_to_string(cluster.home(file)).unwrap();
        std::fs::write(cluster.home(file), change(text.replace("127.0.0.1", "localhost"))).unwrap();
    };
    edit("node-1/node.toml", &|text| text.replace("1073741824", "'0.5G'"));
    edit("gateway-1/gateway.toml", &|text| text + "advertise = 'localhost'\n");
    cluster.start("node-1");
    cluster.start("gateway-1");
    wait_for("the new settings", || {
        let status = cluster.json(&["status", "--json"]);
        let is_advertised = status["gateways"][0]["portal"] == format!("localhost:{}", portal.port());
        (is_advertised && status["pools"][0]["capacity"] == 1 << 29).then_some(())
    });

    for (name, size, shown) in [("a", "16777216", "16 MiB,"), ("b", "10MB", "9.5 MiB (10002432 bytes)")] {
        let said = cluster.ok(&["create-volume", name, "--size", size, "--replicas", "1", "--chunk-size", "64k"]);
        let url = format!("iscsi://localhost:{}/{PREFIX}:{name}/0", portal.port());
        assert!(said.contains(shown) && said.contains(&url), "{said}");
    }
    let session = Session::connect(portal, &Options::new(format!("{PREFIX}:b"))).await.unwrap();
    assert_eq!(session.read_capacity16().await.unwrap().blocks * 512, 10_002_432);
    assert!(Session::connect(portal, &Options::new(client::iscsi::iqn("b"))).await.is_err());
    assert!(cluster.fails(&init("iqn.2026-01.com.example:other"), 1).contains("cannot change"));
    let too_large = ["create-volume", "c", "--size", "16T", "--stripes", "1", "--replicas", "1"];
    assert!(cluster.fails(&too_large, 1).contains("at most 16352 GiB"));
}
