//! What may stop: `maintenance`, the zones of a volume's gateways, and `rebalance`. Each server has
//! its own loopback address, so that md99 takes it for a host.

use std::net::SocketAddr;
use std::process::Child;

use bytes::Bytes;
use client::initiator::Options;
use client::iscsi::iqn;
use serde_json::{Value, json};

use crate::support::*;

const VOLUME: &str = "tank";

/// Servers with a node and a gateway each, and a witness at a site of its own.
struct Servers {
    cluster: TestCluster,
    first_port: u16,
    /// Each daemon, with its server's name.
    daemons: Vec<(&'static str, Child)>,
}

impl Servers {
    /// A server's name without its last character is its zone. The gateway has the server's name.
    fn start(names: &[&'static str]) -> Self {
        let mut servers = Self {
            cluster: TestCluster::empty(),
            first_port: free_ports(4),
            daemons: Vec::new(),
        };
        let mut init = vec!["init".to_owned()];
        let mut members = Vec::new();
        for (index, name) in names.iter().copied().chain(["third1"]).enumerate() {
            let control = servers.address(index, 0);
            let data = servers.address(index, 1);
            let dir = servers.cluster.home(name).join("state");
            let pool = servers.cluster.home(name).join("pool");
            std::fs::create_dir_all(&pool).expect("a new directory");
            let role = if index < names.len() {
                init.push(format!("--node={name}={control},{data}"));
                format!(
                    "role = 'node'\ndata_listen = '{data}'\npools = [{{name = 'a', path = {pool:?}, capacity = '1GiB'}}]"
                )
            } else {
                init.push(format!("--witness={name}={control}"));
                "role = 'witness'".to_owned()
            };
            let id = index + 1;
            let zone = &name[..name.len() - 1];
            let keys = format!(
                "id = {id}\nzone = '{zone}'\ndir = {dir:?}\ncontrol_listen = '{control}'\n{role}"
            );
            servers.spawn(name, "node", &keys);
            members.push(control.to_string());
        }
        let init: Vec<&str> = init.iter().map(String::as_str).collect();
        wait_until("init", || {
            let output = output(servers.cluster.command(&init));
            output
                .status
                .success()
                .then_some(())
                .ok_or_else(|| stderr(&output))
        });
        for (index, name) in names.iter().enumerate() {
            let listen = servers.address(index, 2);
            let portal = servers.address(index, 3);
            let keys = format!(
                "members = {members:?}\nlisten = '{listen}'\nportal = '{portal}'\nnvme_port = 0\nnvme_discovery_port = 0"
            );
            servers.spawn(name, "gateway", &keys);
        }
        servers.cluster.wait_status("every daemon", |status| {
            let count = |list: &Value| list.as_array().map_or(0, Vec::len);
            let zones = status["healing"]["zones"].as_object();
            status["health"] == "HEALTHY"
                && count(&status["gateways"]) == names.len()
                && count(&status["pools"]) == names.len()
                && zones.is_some_and(|zones| zones.len() > names.len())
        });
        servers
    }

    fn address(&self, index: usize, port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 11 + index as u8], self.first_port + port))
    }

    fn spawn(&mut self, name: &'static str, verb: &str, keys: &str) {
        let file = self.cluster.home(name).join(format!("{verb}.toml"));
        std::fs::write(&file, format!("name = '{name}'\ninsecure = true\n{keys}"))
            .expect("a new file");
        let log = std::fs::File::create(file.with_extension("log")).expect("a new file");
        let mut daemon = program(&[verb, "--config", file.to_str().expect("a plain path")]);
        self.daemons
            .push((name, daemon.stderr(log).spawn().expect("the daemon starts")));
    }

    fn kill(&mut self, is_meant: impl Fn(&str) -> bool) {
        for (_, daemon) in self.daemons.iter_mut().filter(|(name, _)| is_meant(name)) {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
    }

    /// The owner and the partner.
    fn gateways(&self) -> [Value; 2] {
        let volume = self.cluster.volume(VOLUME);
        ["export", "partner"].map(|key| volume[key].clone())
    }

    /// Waits until the risks of stopping a server contain `words`, or until there is none.
    fn wait_risk(&self, server: &str, words: Option<&str>) {
        wait_until("the verdict", || {
            let answer = self.cluster.json(&["maintenance", server, "--json"]);
            let risks = answer["risks"].to_string();
            let is_so =
                answer["safe_to_stop"] == words.is_none() && risks.contains(words.unwrap_or(""));
            is_so.then_some(()).ok_or(risks)
        });
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        self.kill(|_| true);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn maintenance_counts_gateways_and_hands_volumes_over() {
    let mut servers = Servers::start(&["east1", "west1"]);
    let cluster = &servers.cluster;
    cluster.ok(&[
        "create-volume",
        VOLUME,
        "--size=4MiB",
        "--stripes=1",
        "--replicas=2",
        "--gateway=east1",
    ]);
    servers.wait_risk("east1", None);
    let options = Options::new(iqn(VOLUME));
    let _first = wait_login(servers.address(0, 3), &options).await;
    servers.wait_risk("east1", Some("it has no other gateway"));
    says(
        &cluster.ok(&["maintenance", "east1"]),
        &["cannot be stopped", "export-volume tank --ha"],
    );
    servers.wait_risk("west1", None);

    cluster.ok(&["export-volume", VOLUME, "--ha"]);
    servers.wait_risk("east1", Some("has no path to it through west1"));
    let second = wait_login(servers.address(1, 3), &Options::new(iqn(VOLUME))).await;
    servers.wait_risk("east1", None);
    cluster.ok(&["maintenance", "east1", "on"]);
    assert_eq!(servers.gateways(), [json!("west1"), json!("east1")]);
    servers.wait_risk("east1", None);

    servers.kill(|name| name == "east1");
    let written = second.write(0, Bytes::from(vec![7; 4096]), true).await;
    written.expect("the volume is served without the server");
    servers.wait_risk("west1", Some("quorum"));
}

#[test]
fn gateways_span_two_sites_and_rebalance_mends_a_pair_in_one() {
    let servers = Servers::start(&["east1", "east2", "west1", "west2"]);
    let cluster = &servers.cluster;
    cluster.ok(&[
        "create-volume",
        VOLUME,
        "--size=4MiB",
        "--stripes=1",
        "--replicas=4",
        "--ha",
    ]);
    assert_eq!(servers.gateways(), [json!("east1"), json!("west1")]);
    cluster.wait_status_says("survives the loss of any one zone");
    assert!(!cluster.ok(&["status"]).contains("in one zone"));

    cluster.ok(&[
        "export-volume",
        VOLUME,
        "--gateway=east1",
        "--gateway=east2",
    ]);
    cluster.wait_status_says("loss of zone east (volume tank would stop)");
    cluster.wait_status_says("both gateways are in one zone (east)");
    let plan = cluster.json(&["rebalance", "--dry-run", "--json"]);
    assert_eq!(
        plan["partners"],
        json!([{"volume": VOLUME, "from": "east2", "to": "west1"}])
    );
    cluster.ok(&["rebalance"]);
    assert_eq!(servers.gateways(), [json!("east1"), json!("west1")]);
    cluster.wait_status_says("survives the loss of any one zone");
}

/// Every volume gets the default replicas and the cluster's choice of gateways.
async fn survive_the_loss_of(zone: &str) {
    const NAMES: [&str; 4] = ["east1", "east2", "west1", "west2"];
    let mut servers = Servers::start(&NAMES);
    let data = Bytes::from(vec![7; 4096]);
    let mut portals = Vec::new();
    for volume in ["a", "b", "c", "d"] {
        let create = [
            "create-volume",
            volume,
            "--size=4MiB",
            "--stripes=1",
            "--ha",
        ];
        servers.cluster.ok(&create);
        let shown = servers.cluster.volume(volume);
        let is_survivor = |name: &&str| {
            !name.starts_with(zone) && (shown["export"] == *name || shown["partner"] == *name)
        };
        let survivor = NAMES.iter().position(is_survivor);
        let portal = servers.address(survivor.expect("a gateway in each zone"), 3);
        let session = wait_login(portal, &Options::new(iqn(volume))).await;
        session.write(0, data.clone(), true).await.unwrap();
        portals.push((volume, portal));
    }
    let cluster = &servers.cluster;
    cluster.wait_status_says("survives the loss of any one zone");

    servers.kill(|name| name.starts_with(zone));
    for (volume, portal) in portals {
        wait_for("an owner in the other zone", || {
            let owner = servers.cluster.volume(volume)["export"].clone();
            (!owner.as_str()?.starts_with(zone)).then_some(())
        });
        let session = wait_login(portal, &Options::new(iqn(volume))).await;
        assert_eq!(session.read(0, 8).await.unwrap(), data);
        session.write(8, data.clone(), true).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_pair_survives_the_first_zone() {
    survive_the_loss_of("east").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_pair_survives_the_second_zone() {
    survive_the_loss_of("west").await;
}
