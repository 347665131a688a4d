//! Partial failures of the network between three hyperconverged hosts in namespaces.

mod check;
mod cuts;
mod drills;
mod verdict;

use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;

use crate::hosts::{Hosts, tokens};
use crate::support::*;

const SERVERS: [u8; 3] = [1, 2, 3];
/// Findings take seconds, and each `status` takes CPU time from the clusters.
const STATUS_PAUSE: Duration = Duration::from_millis(750);

/// server1 founds the cluster, and so leads it. The test's thread is on a client that no rule
/// affects.
struct Servers {
    hosts: Hosts,
    token: String,
    /// Holds a copy of server1's admin identity.
    dir: tempfile::TempDir,
}

impl Servers {
    fn up() -> Option<Self> {
        let servers = Self::founded()?;
        for server in [2, 3] {
            let said = servers.join(server);
            assert!(!said.contains("check-network"), "{said}");
        }
        Some(servers)
    }

    fn founded() -> Option<Self> {
        if !have_root() || !have("nft") {
            return None;
        }
        let hosts = Hosts::boot(3)?;
        let printed = hosts.ok("server1", "cluster init --pool /run/pool --gateway");
        Some(Self {
            token: tokens(&printed).remove(0),
            hosts,
            dir: tempfile::tempdir().unwrap(),
        })
    }

    /// Returns all that the command prints.
    fn join(&self, server: u8) -> String {
        self.ok(
            server,
            &format!(
                "cluster join {} --pool /run/pool --gateway 2>&1",
                self.token
            ),
        )
    }

    fn ok(&self, server: u8, script: &str) -> String {
        self.hosts.ok(&format!("server{server}"), script)
    }

    /// The JSON of a command, whatever its exit status.
    fn json(&self, server: u8, command: &str) -> Value {
        let printed = self.ok(server, &format!("cluster {command} --json || true"));
        serde_json::from_str(&printed).unwrap_or_default()
    }

    /// Writes a cluster file for commands on the client.
    fn client_config(&self) -> PathBuf {
        let dir = self.dir.path().display();
        self.ok(
            1,
            &format!("cp -r /etc/md99/. {dir}; sed -i 's|/etc/md99|{dir}|' {dir}/cluster.toml"),
        );
        self.dir.path().join("cluster.toml")
    }

    /// The receiver drops the packets that match `filter`, so the sender notices nothing.
    fn drop_packets(&self, from: u8, to: u8, filter: &str) {
        self.ok(to, &format!(
            "nft 'add table inet test; add chain inet test in {{ type filter hook input priority 0; }}
             add rule inet test in ip saddr 10.0.0.{from} {filter} drop'"
        ));
    }

    fn mend(&self) {
        for server in SERVERS {
            self.ok(server, "nft flush ruleset");
        }
    }

    /// Waits until a finding has one of these phrases.
    fn wait_finding(&self, server: u8, phrases: &[String]) {
        wait_until(&format!("one of {phrases:?}"), || {
            let why = self.json(server, "status")["why"].to_string();
            if phrases.iter().any(|it| why.contains(it)) {
                Ok(())
            } else {
                std::thread::sleep(STATUS_PAUSE);
                Err(why)
            }
        });
    }

    fn wait_healthy(&self) {
        wait_until("a healthy cluster in which every host probes", || {
            let status = self.json(1, "status");
            let network = &status["network"];
            let mut hosts = network["hosts"].as_array().into_iter().flatten();
            if status["health"] == "HEALTHY"
                && network["broken"][0].is_null()
                && hosts.all(|it| it["reporting"] == true)
            {
                Ok(())
            } else {
                std::thread::sleep(STATUS_PAUSE);
                Err(format!("{} {network}", status["why"]))
            }
        });
    }
}
