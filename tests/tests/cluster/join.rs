//! `cluster init --pool` and `cluster join`: growth under load, refusals, and interruptions.

use std::path::PathBuf;
use std::process::{Child, Command};

use cli::load::{Load, LoadSpec};
use serde_json::Value;

use crate::hosts::{Hosts, tokens};
use crate::support::*;

#[test]
fn five_commands_make_a_cluster_that_grows_to_seven_nodes_under_load() {
    let Some(hosts) = Hosts::boot(7) else { return };
    let wait_healthy = |host: &str, list: &str, count: usize| {
        wait_until("a healthy cluster", || {
            let text = stdout(&hosts.run(host, "cluster status --json"));
            let status: Value = serde_json::from_str(&text).unwrap_or_default();
            let is_complete = status[list]
                .as_array()
                .is_some_and(|list| list.len() == count);
            if is_complete && status["health"] == "HEALTHY" {
                Ok(())
            } else {
                Err(text)
            }
        });
    };
    let printed = hosts.ok("server1", "umask 077; cluster init --pool /run/pool");
    let [node, client] = &printed
        .lines()
        .filter(|line| line.starts_with("cluster join"))
        .collect::<Vec<_>>()[..]
    else {
        panic!("init prints two commands: {printed}")
    };
    hosts.ok("server2", node);
    hosts.ok("server3", node);
    hosts.ok("client", &format!("umask 077; {client}"));
    wait_healthy("server3", "members", 5);
    hosts.ok(
        "client",
        "cluster create-volume tank --size 64M --stripes 5 --chunk-size 256KiB",
    );

    let denied = hosts.run(
        "client",
        "setpriv --reuid=65534 --regid=65534 --clear-groups cluster delete-volume tank --yes",
    );
    assert!(
        stderr(&denied).contains("permission denied"),
        "the gateway's user is no admin: {}",
        stderr(&denied)
    );
    assert!(
        !hosts
            .run("server2", "cluster delete-volume tank --yes")
            .status
            .success(),
        "a node is no admin"
    );

    hosts.ok(
        "client",
        "cluster allow-initiator tank iqn.2026-11.io.md99:initiator",
    );
    // The runtime's threads inherit the client's network, so it cannot start earlier.
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let spec = LoadSpec::new(
            "127.0.0.1:3260".parse().unwrap(),
            client::iscsi::iqn("tank"),
            1,
        );
        let load = Load::start(light(spec)).await.unwrap();
        for n in 4..=7 {
            answered(&load, 50).await;
            let token = &tokens(&hosts.ok("client", "cluster create-token"))[0];
            hosts.ok(
                &format!("server{n}"),
                &format!("echo {token} | cluster join --token-file - --pool /run/pool"),
            );
        }
        answered(&load, 50).await;
        finish(load).await;
    });
    wait_healthy("client", "pools", 7);
    hosts.ok(
        "client",
        "cluster verify-volume tank; cluster create-volume wide --size 16M --replicas 5",
    );
}

/// Hosts on one loopback address, each set up with `--dir`.
pub struct Site {
    pub home: TestCluster,
    pub address: String,
    /// Each with its host.
    daemons: Vec<(String, Child)>,
}

impl Site {
    pub fn new() -> Self {
        let [a, b, c, ..] = *uuid::Uuid::new_v4().as_bytes();
        let home = TestCluster::empty();
        let address = format!("127.{}.{b}.{}", a.max(1), c.clamp(1, 254));
        Self {
            home,
            address,
            daemons: Vec::new(),
        }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.home.home(name)
    }

    /// Runs a set-up command for `host`. The word POOL stands for the host's own pool.
    fn set_up(&self, host: &str, words: &str) -> Command {
        let pool = format!("--pool={}", self.path(&format!("{host}-pool")).display());
        let mut command = program(
            &words
                .split(' ')
                .map(|word| if word == "POOL" { &pool } else { word })
                .collect::<Vec<_>>(),
        );
        command
            .args([
                "--address",
                &self.address,
                "--json",
                "--no-service",
                "--dir",
            ])
            .arg(self.path(host));
        command
    }

    /// Sets a host up, and runs the commands that this prints.
    pub fn start(&mut self, host: &str, words: &str) -> Value {
        let installed = json(self.set_up(host, words));
        for line in installed["start"].as_array().unwrap() {
            let words: Vec<&str> = line.as_str().unwrap().split(' ').skip(1).collect();
            let log = std::fs::File::create(format!("{}.log", words[2])).unwrap();
            self.daemons
                .push((host.into(), program(&words).stderr(log).spawn().unwrap()));
            // The next host shares the address, and takes the first ports that are free.
            let config: toml::Table = std::fs::read_to_string(words[2]).unwrap().parse().unwrap();
            let addr = config
                .get("control_listen")
                .unwrap_or_else(|| &config["listen"])
                .as_str()
                .unwrap();
            wait_for("the daemon to listen", || {
                std::net::TcpStream::connect(addr).ok()
            });
        }
        installed
    }

    pub fn kill(&mut self, host: &str) {
        for (_, mut daemon) in self.daemons.extract_if(.., |(of, _)| of == host) {
            daemon.kill().unwrap();
            daemon.wait().unwrap();
        }
    }

    fn admin(&self, words: &str) -> Command {
        let mut command = program(&words.split(' ').collect::<Vec<_>>());
        command.env("MD99_CONFIG", self.path("a/cluster.toml"));
        command
    }

    pub fn token(&self, options: &str) -> String {
        tokens(&stdout(&output(
            self.admin(format!("create-token {options}").trim()),
        )))
        .remove(0)
    }

    fn members(&self) -> usize {
        json(self.admin("status --json"))["members"]
            .as_array()
            .unwrap()
            .len()
    }

    /// Asserts that the set-up is refused with `says`, and that the host's files stay as they were.
    #[track_caller]
    pub fn refuses(&self, host: &str, words: &str, says: &str) {
        let files = || {
            let names = std::fs::read_dir(self.path(host))
                .into_iter()
                .flatten()
                .map(|file| file.unwrap().file_name());
            (
                names.collect::<std::collections::BTreeSet<_>>(),
                self.path(&format!("{host}-pool")).exists(),
            )
        };
        let before = files();
        let output = output(self.set_up(host, words));
        assert!(
            !output.status.success() && stderr(&output).contains(says),
            "{says:?} is not in {}",
            stderr(&output)
        );
        assert_eq!(files(), before);
    }

    /// Makes a set-up fail where it is about to write each of `files`, as a power loss would end it
    /// there.
    pub fn interrupt(&self, host: &str, words: &str, files: &[&str]) {
        for file in files {
            let obstacle = self.path(host).join(format!("{file}.new"));
            std::fs::create_dir_all(&obstacle).unwrap();
            assert!(fails(self.set_up(host, words), 1).contains("cannot write"));
            std::fs::remove_dir(obstacle).unwrap();
        }
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for (_, daemon) in &mut self.daemons {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
    }
}

fn json(command: Command) -> Value {
    let output = output(command);
    assert!(output.status.success(), "{}", stderr(&output));
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
fn a_refused_join_changes_nothing() {
    let mut site = Site::new();
    let first = site.start("a", "init POOL --node-name a");
    let token = first["node_token"].as_str().unwrap();
    let expiring = site.token("--ttl 1s");
    let other = json(site.set_up("other", "init POOL"));
    let mut foreign: proto::tls::Token = other["node_token"].as_str().unwrap().parse().unwrap();
    foreign.addrs = vec![format!("{}:7400", site.address)];

    site.refuses(
        "b",
        &format!("join {} POOL", &token[..token.len() - 3]),
        "mistyped",
    );
    site.refuses("b", &format!("join {foreign} POOL"), "not for the cluster");
    site.refuses("b", &format!("join {token} POOL --name a"), "already");
    site.refuses("b", &format!("join {token} POOL --port 7400"), "--port");
    site.refuses(
        "b",
        &format!("join {token} --gateway"),
        "for a storage node",
    );
    site.refuses(
        "b",
        &format!("join {token} POOL --gateway"),
        "once the node runs",
    );
    site.refuses("b", "init POOL --gateway", "once the node runs");
    site.refuses("b", &format!("join {token}"), "--pool");
    site.refuses("other", &format!("join {token} POOL"), "another cluster");
    std::fs::remove_file(site.path("other/node.toml")).unwrap();
    site.refuses(
        "other",
        &format!("join {token} POOL"),
        "data of another cluster",
    );
    std::fs::write(
        site.path("other-pool/md99-pool"),
        "pool files of node 1 of cluster X\n",
    )
    .unwrap();
    site.refuses(
        "b",
        &format!("join {token} --pool {}", site.path("other-pool").display()),
        "of cluster X",
    );
    site.refuses("a", "init POOL --name second", "already node a");
    let id = expiring.parse::<proto::tls::Token>().unwrap().id();
    wait_for("the token to expire", || {
        (!stdout(&output(site.admin("list-tokens"))).contains(&id)).then_some(())
    });
    site.refuses("b", &format!("join {expiring} POOL"), "expired");
    assert_eq!(site.members(), 1);

    // The refusals have used none of the token's two uses. Both hosts have this machine's name.
    let names = ["b", "c"].map(|host| {
        site.start(host, &format!("join {token} POOL"))["name"]
            .as_str()
            .unwrap()
            .to_owned()
    });
    assert_eq!(names[1], format!("{}-2", names[0]));
    site.refuses("d", &format!("join {token} POOL --name d"), "used up");
    wait_for("the removal", || {
        output(site.admin(&format!("remove-node {}", names[1])))
            .status
            .success()
            .then_some(())
    });
    wait_child(&mut site.daemons.last_mut().unwrap().1, WAIT_TIMEOUT);
    site.refuses("c", &format!("join {} POOL", site.token("")), "removed");
    assert_eq!(site.members(), 2);
    std::fs::remove_dir_all(site.path("c/node")).unwrap();
    site.start("c", &format!("join {} POOL", site.token("")));
    assert_eq!(site.members(), 3);
}

#[test]
fn repeating_an_interrupted_command_completes_it() {
    let mut site = Site::new();
    let init = "init POOL --iqn-prefix iqn.2026-01.com.example";
    // The journal is written first, through `node.new` too.
    site.interrupt("a", init, &["node", "cluster"]);
    let first = site.start("a", init);
    assert_eq!(
        json(site.set_up("a", init))["cluster_id"],
        first["cluster_id"]
    );

    let join = format!("join {} POOL --name b", site.token(""));
    site.interrupt("b", &join, &["cluster", "cluster"]);
    site.refuses(
        "b",
        &join.replace("--name b", "--name c"),
        "was interrupted",
    );
    let joined = site.start("b", &join);
    assert_eq!(json(site.set_up("b", &join)), joined);

    let portal = format!("--portal {}:3260", site.address);
    let join = format!(
        "join {} --gateway --name c {portal}",
        first["client_token"].as_str().unwrap()
    );
    site.interrupt("c", &join, &["cluster", "c-witness-2"]);
    let joined = site.start("c", &join);
    assert_eq!(
        (
            &joined["admin"],
            joined["witnesses"].as_array().unwrap().len()
        ),
        (&true.into(), 2)
    );
    assert_eq!(site.members(), 4);

    let join = format!(
        "join {} --gateway --no-vote --name d {portal}1",
        site.token("--role client")
    );
    let joined = site.start("d", &join);
    assert_eq!(
        (
            &joined["admin"],
            joined["witnesses"].as_array().unwrap().len()
        ),
        (&false.into(), 0)
    );
    // The first node's admin identity has this machine's name already.
    let join = format!(
        "join {} --gateway --no-vote {portal}2",
        site.token("--role client --admin")
    );
    assert_eq!(
        json(site.set_up("e", &join))["name"],
        format!("{}-2", first["name"].as_str().unwrap())
    );
    let create = || output(site.admin("create-volume tank --size 16M --replicas 2 --gateway d"));
    let created = wait_for("a volume", || {
        Some(create()).filter(|output| output.status.success())
    });
    assert!(stdout(&created).contains("iqn.2026-01.com.example:tank"));
}
