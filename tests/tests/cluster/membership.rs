//! Members that join and leave, and pools that are added and removed. Each 127.0.0.N stands for a
//! host.

use std::collections::BTreeMap;
use std::process::Child;

use cli::load::{Load, LoadSpec};
use client::control::{ControlClient, ControlConfig};
use node::control::{NodeConfig, identity};
use proto::cluster::{Applicant, ClusterDefinition, Member, NewMember, Role};
use proto::id::{ClusterId, NodeId};
use serde_json::{Value, json};

use crate::support::*;

/// A cluster that starts from one node.
struct Growing {
    daemons: BTreeMap<String, Child>,
    control: ControlClient,
    home: TestCluster,
}

/// Two free addresses on one host.
fn free_addresses(host: u8) -> [String; 2] {
    let first = free_ports(2);
    [first, first + 1].map(|port| format!("127.0.0.{host}:{port}"))
}

impl Growing {
    fn found() -> Self {
        let [control_addr, data_addr] = free_addresses(11);
        let control = ControlClient::new(ControlConfig::new([&control_addr]));
        let mut cluster = Self {
            daemons: BTreeMap::new(),
            control,
            home: TestCluster::empty(),
        };
        let member = Member {
            id: NodeId(1),
            name: "n1".into(),
            role: Role::Node,
            control_addr,
            data_addr,
        };
        let id = ClusterId(uuid::Uuid::new_v4());
        let definition = ClusterDefinition {
            id,
            name: "grown".into(),
            members: vec![member.clone()],
        };
        identity::found(&cluster.configure(&member), &definition, None, Vec::new()).unwrap();
        cluster.list(&definition);
        cluster.start("n1");
        cluster
    }

    fn configure(&self, member: &Member) -> NodeConfig {
        let Member {
            id,
            name,
            role,
            control_addr,
            data_addr,
        } = member;
        let home = self.home.home(name);
        let mut text = format!(
            "id = {id}\nname = {name:?}\nrole = \"{role}\"\ncontrol_listen = {control_addr:?}\n"
        );
        text += &format!("dir = {:?}\n", home.join("state"));
        if *role == Role::Node {
            text += &format!(
                "data_listen = {data_addr:?}\npools = [{{name = 'a', path = {:?}}}]",
                home.join("a")
            );
        }
        std::fs::create_dir_all(home.join("a")).unwrap();
        std::fs::write(home.join("config.toml"), &text).unwrap();
        NodeConfig::parse(&text).unwrap()
    }

    /// Writes the cluster file, and returns the members' addresses.
    fn list(&self, definition: &ClusterDefinition) -> Vec<String> {
        let members: Vec<String> = definition
            .members
            .iter()
            .map(|member| member.control_addr.clone())
            .collect();
        let text = format!(
            "name = 'grown'\nid = '{}'\nmembers = {members:?}",
            definition.id
        );
        std::fs::write(self.home.home("cluster.toml"), text).unwrap();
        members
    }

    fn daemon(&self, name: &str) -> std::process::Command {
        let config = self.home.home(name).join("config.toml");
        program(&[
            if name == "gateway" { name } else { "node" },
            "--config",
            config.to_str().unwrap(),
        ])
    }

    fn start(&mut self, name: &str) {
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(self.home.home(name).join("log"))
            .unwrap();
        self.daemons
            .insert(name.into(), self.daemon(name).stderr(log).spawn().unwrap());
    }

    fn kill(&mut self, name: &str) {
        let mut daemon = self.daemons.remove(name).unwrap();
        daemon.kill().unwrap();
        daemon.wait().unwrap();
    }

    /// Offers members on one host, starts the accepted ones and returns their ids.
    async fn join(&mut self, host: u8, members: impl IntoIterator<Item = NewMember>) -> Vec<u64> {
        let key = format!("key-{host}");
        let applicant = Applicant {
            key: key.clone(),
            host: None,
            members: members.into_iter().collect(),
        };
        let view = self.control.add_members(applicant).await.unwrap();
        self.list(&view.definition());
        for member in view.joined(&key) {
            identity::join(&self.configure(member), &view.definition()).unwrap();
            self.start(&member.name);
        }
        view.joined(&key).iter().map(|member| member.id.0).collect()
    }

    async fn join_node(&mut self, number: u8) -> Vec<u64> {
        let [control_addr, data_addr] = free_addresses(10 + number);
        let node = NewMember {
            name: format!("n{number}"),
            role: Role::Node,
            control_addr,
            data_addr,
        };
        self.join(10 + number, [node]).await
    }

    async fn join_witnesses(&mut self, host: u8) -> Vec<u64> {
        let witnesses = (1..)
            .zip(free_addresses(host))
            .map(|(n, control_addr)| NewMember {
                name: format!("w{host}-{n}"),
                role: Role::Witness,
                control_addr,
                data_addr: String::new(),
            });
        self.join(host, witnesses).await
    }

    /// Starts the gateway, and returns its portal.
    async fn start_gateway(&mut self) -> std::net::SocketAddr {
        let members = self.list(&self.control.status(false).await.unwrap().view.definition());
        let [control, portal] = free_addresses(21);
        let text = format!(
            "name = 'gateway'\nmembers = {members:?}\nlisten = {control:?}\nportal = {portal:?}"
        );
        std::fs::create_dir(self.home.home("gateway")).unwrap();
        std::fs::write(self.home.home("gateway").join("config.toml"), text).unwrap();
        self.start("gateway");
        portal.parse().unwrap()
    }

    fn await_status(&self, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
        let status = || {
            serde_json::from_slice(&output(self.home.command(&["status", "--json"])).stdout).ok()
        };
        wait_for(what, || status().filter(&holds))
    }
}

impl Drop for Growing {
    fn drop(&mut self) {
        for daemon in self.daemons.values_mut() {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
    }
}

fn count(list: &Value) -> usize {
    list.as_array().map_or(0, Vec::len)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_cluster_grows_from_one_node_to_seven_and_shrinks_under_load() {
    let mut cluster = Growing::found();
    cluster.join_node(2).await;
    cluster.join_node(3).await;
    assert_eq!(cluster.join_witnesses(21).await, [4, 5]);
    let portal = cluster.start_gateway().await;
    let is_ready = |s: &Value| [&s["voters"], &s["pools"], &s["gateways"]].map(count) == [5, 3, 1];
    cluster.await_status("five voters", is_ready);
    cluster
        .home
        .ok(&["create-volume", "tank", "--size", "16MiB"]);
    let survives =
        |s: &Value| s["host_failures_survived"] == 1 && s["storage_host_failures_survived"] == 2;
    cluster.await_status("the count of failures", survives);
    let load = Load::start(light(LoadSpec::new(portal, client::iscsi::iqn("tank"), 29)))
        .await
        .unwrap();
    answered(&load, 100).await;

    // Two servers fail at once. The founder also loses its log, and must not form a cluster of its
    // own.
    cluster.kill("n1");
    cluster.kill("n2");
    answered(&load, 100).await;
    std::fs::remove_file(cluster.home.home("n1").join("state/raft.redb")).unwrap();
    cluster.start("n1");
    cluster.start("n2");
    cluster.home.wait_in_sync("tank");

    for number in 4..=7 {
        cluster.join_node(number).await;
    }
    let only_nodes = |s: &Value| count(&s["voters"]) == 5 && !s["voters"].to_string().contains('w');
    let status = cluster.await_status("five nodes to vote", |s| {
        only_nodes(s) && count(&s["pools"]) == 7
    });
    assert!(cluster.join_witnesses(22).await.is_empty());

    assert!(
        cluster
            .home
            .fails(&["remove-node", "n1"], 1)
            .contains("holds replicas of tank")
    );
    let voter = status["voters"][4].as_str().unwrap();
    cluster.home.ok(&["remove-node", voter]);
    assert_eq!(
        wait_child(cluster.daemons.get_mut(voter).unwrap(), WAIT_TIMEOUT).code(),
        Some(1)
    );
    cluster.kill("w21-2");
    cluster.home.ok(&["remove-node", "w21-2"]);
    for name in [voter, "w21-2"] {
        assert!(fails(cluster.daemon(name), 1).contains("was removed from cluster grown"));
    }
    assert_eq!(cluster.join_node(8).await, [10]);
    cluster.await_status("two failures to be survived", |s| {
        only_nodes(s) && s["host_failures_survived"] == 2
    });
    answered(&load, 100).await;
    finish(load).await;
    cluster.home.verify("tank");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_sole_voter_hands_the_cluster_to_a_learner() {
    let mut cluster = Growing::found();
    assert!(
        cluster
            .home
            .fails(&["remove-node", "n1"], 1)
            .contains("last storage node")
    );
    cluster.join_node(2).await;
    cluster.home.ok(&["remove-node", "n1"]);
    cluster.kill("n1");
    cluster.kill("n2");
    cluster.start("n2");
    cluster.await_status("n2 to lead", |s| {
        s["leader"] == "n2" && s["stale"] == false && s["voters"] == json!(["n2"])
    });
}

#[test]
fn pools_change_on_a_running_node_of_a_fixed_cluster_and_survive_its_restart() {
    let cluster = TestCluster::up(&["--nodes", "1", "--witnesses", "2", "--pools", "1"]);
    let dir = cluster.home("added");
    let file = cluster.home("cluster.toml/pool");
    let pools = || {
        let node = cluster.json(&["show-node", "node-1", "--json"]);
        node["pools"]
            .as_array()
            .unwrap()
            .iter()
            .map(|pool| pool["name"].clone())
            .collect::<Value>()
    };
    assert!(
        cluster
            .fails(&["add-pool", "node-1", file.to_str().unwrap()], 1)
            .contains("was not added")
    );
    cluster.ok(&[
        "add-pool",
        "node-1",
        dir.to_str().unwrap(),
        "--name",
        "new",
        "--capacity",
        "1GiB",
    ]);
    cluster.ok(&["remove-pool", "node-1", "pool-1"]);
    cluster.ok(&["create-volume", "tank", "--size", "8MiB", "--replicas", "1"]);
    assert!(
        cluster
            .fails(&["remove-pool", "node-1", "new"], 1)
            .contains("holds replicas of tank")
    );
    cluster.ok(&["remove-node", "witness-1"]);
    cluster.wait_down("witness-1");

    cluster.down();
    cluster.dev_up(&[]);
    cluster.wait_in_sync("tank");
    assert_eq!(pools(), json!(["new"]));
    cluster.ok(&["delete-volume", "tank", "--yes"]);
    cluster.ok(&["remove-pool", "node-1", "new"]);
    assert_eq!(pools(), json!([]));
}

#[test]
fn a_copy_of_a_node_is_reported_while_it_runs() {
    let cluster = TestCluster::three_nodes(&[]);
    let original = cluster.home("node-2");
    let copy = cluster.home("copy");
    cluster.terminate("node-2");
    assert!(
        std::process::Command::new("cp")
            .arg("-a")
            .args([&original, &copy])
            .status()
            .unwrap()
            .success()
    );
    cluster.start("node-2");
    cluster.wait_health("HEALTHY");

    let path = copy.join("node.toml");
    let text = std::fs::read_to_string(&path)
        .unwrap()
        .replace(original.to_str().unwrap(), copy.to_str().unwrap());
    let mut config: toml::Table = text.parse().unwrap();
    let [control, data] = free_addresses(1);
    config.extend([
        ("control_listen".into(), control.as_str().into()),
        ("data_listen".into(), data.into()),
    ]);
    config.remove("metrics_listen");
    std::fs::write(&path, config.to_string()).unwrap();
    let log = std::fs::File::create(copy.join("log")).unwrap();
    let daemon = KillOnDrop(
        program(&["node", "--config", path.to_str().unwrap()])
            .stderr(log)
            .spawn()
            .unwrap(),
    );
    cluster.wait_status_says("node-2 runs twice");
    cluster.wait_status_says(&control);
    wait_for("an event", || {
        cluster
            .ok(&["events"])
            .contains("node-2 runs twice")
            .then_some(())
    });
    drop(daemon);
    cluster.wait_health("HEALTHY");
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
