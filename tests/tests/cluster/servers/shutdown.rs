//! Servers that shut down keep serving the hosts that still need them.

use super::*;

const SERVERS: [&str; 3] = ["server1", "server2", "server3"];
/// What `md99-shutdown-notice.service` creates.
const NOTICE: &str = "/run/md99-shutting-down";
const WAITS: &str = "serving other hosts before";
const GIVES_UP: &str = "not waiting for other hosts";

/// Stops the gateway and then the node, as systemd does, and creates `/run/off`.
const STOP: &str = r#"
    for unit in md99-gateway md99-node; do
        pid=$(cat /run/$unit/pid)
        rm -r /run/$unit
        kill -TERM $pid
        for _ in $(seq 3000); do
            [ -e /proc/$pid ] && [ $(grep -cE "^(State:.Z|Threads:.1$)" /proc/$pid/status) != 2 ] || break
            sleep 0.1
        done
    done
    touch /run/off
"#;

/// Writes to `$1`, stays logged in until `/run/finish` exists, and then writes and flushes again.
const GUEST: &str = r#"
    {
        echo "write -P 1 0 1M"
        for _ in $(seq 3000); do [ -e /run/finish ] || sleep 0.1; done
        printf "%s\n" "write -P 2 1M 1M" flush
    } | qemu-io -f raw -t writeback "$1" >/run/guest.log 2>&1
    echo $? >/run/guest.status
"#;
const READ_BACK: &str = "qemu-io -f raw -c 'read -P 1 0 1M' -c 'read -P 2 1M 1M' -c 'write 2M 4k'";

fn url(server: u8) -> String {
    format!("iscsi://10.0.0.{server}/{}/0", client::iscsi::iqn("web"))
}

impl Site {
    /// Three servers with the volume `web` on these gateways, and a guest that is logged in to the
    /// first of them.
    fn with_guest(host: &str, gateways: &[u8]) -> Option<Self> {
        let site = Site::boot(3)?;
        site.found(&SERVERS[1..], "");
        site.wait_healthy("server1");
        let mut create = "cluster create-volume web --size 4M".to_owned();
        for number in gateways {
            create += &format!(" --gateway server{number}-gw");
        }
        site.ok("server1", &create);
        site.ok("server1", "cluster allow-initiator web '*'");
        site.wait_healthy("server1");
        site.spawn(host, GUEST, &url(gateways[0]));
        site.wait("server1", "cluster list-sessions web | grep linux-kvm");
        Some(site)
    }

    fn wait_healthy(&self, host: &str) {
        self.wait_redundant(host);
        self.wait(host, "cluster status | grep HEALTHY");
    }

    fn spawn(&self, host: &str, script: &str, argument: &str) {
        let command = format!("setsid -f bash -c '{script}' script {argument} >/dev/null 2>&1");
        self.ok(host, &command);
    }

    fn announce(&self, host: &str) {
        self.ok(host, &format!("touch {NOTICE}"));
    }

    fn shut_down(&self, host: &str) {
        self.announce(host);
        self.spawn(host, STOP, "");
    }

    fn wait_off(&self, host: &str) {
        self.wait(host, "test -e /run/off");
        self.ok(host, &format!("rm /run/off {NOTICE}"));
    }

    fn finish_guest(&self, host: &str) {
        self.ok(host, "touch /run/finish");
        self.wait(host, "test -s /run/guest.status");
        let said = self.ok(
            host,
            "cat /run/guest.log; echo status $(</run/guest.status)",
        );
        says(&said, &["at offset 1048576", "status 0"]);
        assert!(!said.contains("failed"), "{said}");
    }

    fn wait_log(&self, host: &str, unit: &str, words: &str) {
        self.wait(host, &format!("grep '{words}' $LOGS/{host}-{unit}.log"));
    }

    #[track_caller]
    fn has_not_logged(&self, hosts: &str, words: &str) {
        let script = format!("grep '{words}' $LOGS/{hosts}-*.log || true");
        assert_eq!(self.ok("client", &script), "");
    }

    fn web(&self, host: &str) -> Value {
        serde_json::from_str(&self.ok(host, "cluster show-volume web --json")).unwrap()
    }

    /// Starts only the nodes, so that no session changes the volume.
    fn boot_nodes(&self, hosts: [&str; 2]) {
        for host in hosts {
            self.start(host, NODE);
        }
        self.wait(hosts[0], "cluster status --json | grep '\"stale\": *false'");
    }
}

fn in_sync(volume: &Value) -> usize {
    let members = &volume["mirrors"][0]["in_sync"]["members"];
    members.as_array().unwrap().len()
}

#[test]
fn two_quick_servers_wait_for_the_third_ones_guest_and_no_replica_is_evicted() {
    let Some(site) = Site::with_guest("server3", &[3, 1]) else {
        return;
    };
    for server in SERVERS {
        site.announce(server);
    }
    let notices = "cluster status --json | grep -o 'host of server. is shutting down' | sort -u";
    site.wait("server3", &format!("[ $({notices} | wc -l) = 3 ]"));
    for server in &SERVERS[..2] {
        site.shut_down(server);
        site.wait_log(server, GATEWAY, "server3 is logged in to volume web");
    }
    site.finish_guest("server3");
    for server in &SERVERS[..2] {
        site.wait_log(server, NODE, "server3-gw has not closed its volumes");
    }
    site.shut_down("server3");
    for server in SERVERS {
        site.wait_off(server);
    }
    site.has_not_logged("*", GIVES_UP);

    // The last server to stop stays off.
    site.boot_nodes(["server1", "server2"]);
    let web = site.web("server1");
    assert_eq!(in_sync(&web), 3, "{web}");
    assert_eq!(web["export"], "server3-gw");
    site.start("server1", GATEWAY);
    site.wait("server2", &format!("{READ_BACK} {}", url(1)));
    site.wait("server2", "! cluster status --json | grep shutting-down");
}

#[test]
fn the_first_server_hands_over_and_leaves_and_the_second_waits_for_the_third() {
    let Some(site) = Site::with_guest("client", &[3, 1]) else {
        return;
    };
    site.finish_guest("client");
    site.ok("server1", "cluster export-volume web --gateway server1-gw");
    site.wait_healthy("server1");
    site.shut_down("server1");
    site.wait_off("server1");
    site.wait_log("server1", GATEWAY, "handing the volume over");
    site.has_not_logged("server1", WAITS);
    site.has_not_logged("server3", "taking over");
    assert_eq!(site.web("server2")["export"], "server3-gw");

    site.shut_down("server2");
    site.wait_log("server2", NODE, "server3-gw has not closed its volumes");
    site.shut_down("server3");
    site.wait_off("server2");
    site.wait_off("server3");
    site.has_not_logged("*", GIVES_UP);

    site.boot_nodes(["server1", "server2"]);
    site.start("server1", GATEWAY);
    site.wait("server2", &format!("{READ_BACK} {}", url(1)));
}

#[test]
fn a_client_that_stays_logged_in_delays_no_restart_and_a_shutdown_only_to_the_limit() {
    let Some(site) = Site::with_guest("client", &[1]) else {
        return;
    };
    site.spawn("server1", STOP, "");
    site.wait("server1", "rm /run/off");
    site.has_not_logged("server1", WAITS);
    site.start("server1", NODE);
    site.start("server1", GATEWAY);
    site.wait_healthy("server2");
    site.spawn("server2", GUEST, &url(1));
    site.wait("server2", "cluster list-sessions web | grep 10.0.0.2:");

    site.ok("server2", "cluster set-cluster --shutdown-wait 6s");
    site.shut_down("server1");
    site.wait_off("server1");
    site.wait_log(
        "server1",
        GATEWAY,
        &format!("{GIVES_UP}.*shutdown-wait.*server2 is logged in to volume web"),
    );
}
