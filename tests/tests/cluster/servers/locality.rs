//! Owners that follow their hosts. The leader waits a minute before a swap, so all swaps share one
//! test and one wait.

use std::net::SocketAddr;
use std::os::fd::AsFd;

use bytes::Bytes;
use client::initiator::{Command, Options, Session};
use client::nvme::initiator::{self as nvme, Ana, Controller};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::json;
use tokio::runtime::Runtime;

use super::*;

const FLOATING: &str = "10.0.0.50";
const NQN: &str = "nqn.2026-01.com.example:server2";
const KEY: u64 = 7;

fn initiator(server: u8) -> String {
    format!("iqn.2026-01.com.example:server{server}")
}

fn block(fill: u8) -> Bytes {
    vec![fill; 4096].into()
}

/// The initiators of one server. Their connections start in its network namespace.
struct Guest {
    server: u8,
    runtime: Runtime,
}

impl Guest {
    fn on(site: &Site, server: u8) -> Self {
        let network = site.hosts.network_of(&format!("server{server}"));
        let network = std::fs::File::open(network).unwrap();
        let enter = move || {
            move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
        };
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder.worker_threads(1).on_thread_start(enter);
        let runtime = builder.enable_all().build().unwrap();
        Self { server, runtime }
    }

    fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> T {
        self.runtime.block_on(self.runtime.spawn(work)).unwrap()
    }

    fn log_in(&self, volume: &str, address: &str) -> Session {
        let portal = format!("{address}:3260").parse().unwrap();
        let options = Options {
            initiator: initiator(self.server),
            max_redirects: 1,
            ..Options::new(client::iscsi::iqn(volume))
        };
        self.run(async move { wait_login(portal, &options).await })
    }

    /// One session at the gateway of each of these servers.
    fn paths(&self, volume: &str, servers: [u8; 2]) -> [Session; 2] {
        servers.map(|server| self.log_in(volume, &format!("10.0.0.{server}")))
    }

    fn connect(&self, volume: &str, server: u8, options: &nvme::Options) -> Controller {
        let portal = SocketAddr::from(([10, 0, 0, server], 4420));
        wait_until(&format!("a controller of {volume}"), || {
            let options = options.clone();
            let connected = self.run(async move { Controller::connect(portal, &options).await });
            connected.map_err(|error| error.to_string())
        })
    }

    fn wait_optimized(&self, controller: &Controller) {
        self.runtime.block_on(async {
            let optimized = controller.wait_for(|namespace| namespace.ana == Ana::Optimized);
            let waited = tokio::time::timeout(WAIT_TIMEOUT, optimized).await;
            waited.expect("an optimized path").unwrap();
        });
    }
}

impl Site {
    fn volume(&self, name: &str) -> Value {
        serde_json::from_str(&self.ok("server1", &format!("cluster show-volume {name} --json")))
            .unwrap()
    }

    /// The numbers of the owner's and the partner's server.
    fn pair(&self, name: &str) -> String {
        let volume = self.volume(name);
        let both = format!("{}{}", volume["export"], volume["partner"]);
        both.chars().filter(char::is_ascii_digit).collect()
    }

    fn wait_locality(&self, name: &str, expected: bool) {
        wait_until(&format!("the locality of {name}"), || {
            let volume = self.volume(name);
            if volume["owner_is_local"] == expected {
                Ok(())
            } else {
                Err(volume["portals"].to_string())
            }
        });
    }

    /// Admits a server to the volume `guest`, and asks for its gateway as the Proxmox plugin does.
    fn activate(&self, server: u8, is_migrating: bool) {
        let initiator = initiator(server);
        let host = format!("server{server}");
        let body = json!({"host": [host], "initiator": initiator, "migrating": is_migrating});
        let near = format!(
            "curl -sS --fail-with-body -X PUT -H \"Authorization: Bearer $(cat /run/token)\" \
                 --json '{body}' http://127.0.0.1:8099/api/v1/volumes/guest/near"
        );
        let admit = format!("cluster allow-initiator guest {initiator}; {near}");
        self.ok("server1", &admit);
    }

    fn deactivate(&self, server: u8) {
        let revoke = format!("cluster revoke-initiator guest {}", initiator(server));
        self.ok("server1", &revoke);
    }
}

/// Starts a guest on server1, and returns its session at the owner.
fn start_guest(site: &Site, source: &Guest) -> Session {
    site.ok(
        "server1",
        "cluster create-volume guest --size 4M --gateway server2-gw --gateway server3-gw
         cluster create-api-token plugin --role admin >/run/token
         cluster dashboard >$LOGS/dashboard.log 2>&1 &",
    );
    site.wait(
        "server1",
        "curl -s http://127.0.0.1:8099/api/v1/openapi.json",
    );
    site.activate(1, false);
    assert_eq!(site.pair("guest"), "12");
    let [local, _] = source.paths("guest", [1, 2]);
    site.wait_locality("guest", true);
    local
}

/// Starts a guest on server1, cancels its migration to server3, and then migrates it there. Returns
/// its sessions.
fn start_and_migrate(site: &Site, source: &Guest, target: &Guest) -> [Session; 2] {
    let local = start_guest(site, source);
    let write = |fill| {
        let written = source.runtime.block_on(local.write(0, block(fill), false));
        written.expect("the source keeps its owner");
    };
    write(1);

    site.activate(3, false);
    assert_eq!(site.pair("guest"), "12", "a full clone changes nothing");
    site.activate(3, true);
    assert_eq!(site.pair("guest"), "13");
    write(2);
    site.deactivate(3);
    assert_eq!(site.pair("guest"), "12", "the migration was cancelled");

    site.activate(3, true);
    let paths = target.paths("guest", [1, 3]);
    write(3);
    site.deactivate(1);
    assert_eq!(site.pair("guest"), "13");
    paths
}

#[test]
fn a_cancelled_migration_restores_no_partner_that_has_died() {
    let Some(site) = have("curl").then(|| Site::boot(3)).flatten() else {
        return;
    };
    site.found(&["server2", "server3"], "");
    site.wait_redundant("server1");
    let source = Guest::on(&site, 1);
    let _session = start_guest(&site, &source);
    site.activate(3, true);
    assert_eq!(site.pair("guest"), "13");
    site.kill("server2", GATEWAY);
    site.deactivate(3);
    assert_eq!(site.pair("guest"), "13");
}

#[test]
fn a_second_migration_need_not_wait_for_the_swap_of_the_first() {
    let Some(site) = have("curl").then(|| Site::boot(3)).flatten() else {
        return;
    };
    site.found(&["server2", "server3"], "");
    site.wait_redundant("server1");
    let [first, third] = [1, 3].map(|server| Guest::on(&site, server));
    let paths = start_and_migrate(&site, &first, &third);
    site.activate(2, true);
    assert_eq!(site.pair("guest"), "12");
    let read = third.runtime.block_on(paths[0].read(0, 8));
    assert_eq!(read.expect("the source keeps its owner"), block(3));
}

#[test]
fn a_guest_that_leaves_a_host_in_maintenance_keeps_a_path_to_each_gateway() {
    let Some(site) = have("curl").then(|| Site::boot(3)).flatten() else {
        return;
    };
    site.found(&["server2", "server3"], "");
    site.wait_redundant("server1");
    let source = Guest::on(&site, 1);
    let _local = start_guest(&site, &source);
    let _distant = source.log_in("guest", "10.0.0.2");
    site.wait(
        "server1",
        "cluster maintenance server1 on | grep 'can be stopped safely'",
    );
    assert_eq!(site.pair("guest"), "21");
    site.activate(3, true);
    assert_eq!(site.pair("guest"), "23");
    site.deactivate(3);
    assert_eq!(site.pair("guest"), "21", "the migration was cancelled");
    site.activate(3, true);
    assert_eq!(site.pair("guest"), "23");

    // The source knows only the portals of the former gateways.
    let redirected = source.log_in("guest", "10.0.0.1");
    site.kill("server2", GATEWAY);
    let written = source
        .runtime
        .block_on(redirected.write(0, block(1), false));
    written.expect("the second path leads to the new partner");
}

#[test]
fn connect_volume_moves_the_owner_before_it_logs_in() {
    let Some(site) = Site::boot(2) else { return };
    site.found(&["server2"], "");
    site.wait_down("server2", &[]);
    // The stand-in knows no node record, and logs in nowhere.
    site.ok(
        "server2",
        &format!(
            "printf '#!/bin/sh\nexit 21\n' >/run/bin/iscsiadm; chmod +x /run/bin/iscsiadm
             mkdir -p /etc/iscsi; echo InitiatorName={} >/etc/iscsi/initiatorname.iscsi
             cluster create-volume fixed --size 4M --replicas 2 --gateway server1-gw
             cluster export-volume fixed --gateway server1-gw
             cluster create-volume free --size 4M --replicas 2 --gateway server1-gw",
            initiator(2)
        ),
    );
    let connect = |name| {
        let command = format!("cluster connect-volume {name}");
        stderr(&site.hosts.run("server2", &command))
    };
    says(&connect("free"), &["server2-gw now owns volume free"]);
    assert_eq!(site.pair("free"), "2");
    connect("fixed");
    assert_eq!(site.pair("fixed"), "1");
}

#[test]
fn owners_follow_a_start_a_migration_and_a_login_at_the_partner() {
    let Some(site) = have("curl").then(|| Site::boot(3)).flatten() else {
        return;
    };
    for server in ["server1", "server2"] {
        let drop_in = "/etc/systemd/system/md99-gateway.service.d/floating-ip.conf";
        site.ok(
            server,
            &format!("install -D $UNITS/floating-ip.conf {drop_in}"),
        );
    }
    site.found(&["server2", "server3"], "");
    site.wait_redundant("server1");
    let guests = [1, 2, 3].map(|server| Guest::on(&site, server));
    let [first, second, third] = &guests;

    let name = initiator(2);
    site.ok(
        "server1",
        &format!(
            "create() {{ cluster create-volume \"$@\" --size 4M --gateway server1-gw --gateway server2-gw; }}
             printf %032d 5 >/run/key
             create fixed; create reserved; create safe --key-file /run/key; create fast --protocol nvme
             for volume in fixed reserved safe; do cluster allow-initiator $volume {name}; done
             cluster allow-initiator fast {NQN}
             cluster export-volume reserved --floating-ip {FLOATING}/24
             cluster export-volume fixed --gateway server1-gw"
        ),
    );
    site.ok(
        "server2",
        "printf %032d 5 >/run/key; cluster unlock-volume safe --key-file /run/key",
    );
    let [_fixed, reserved, safe] = ["fixed", "reserved", "safe"].map(|it| second.paths(it, [1, 2]));
    let options = nvme::Options {
        host_nqn: NQN.into(),
        keep_alive: WAIT_TIMEOUT,
        command_timeout: WAIT_TIMEOUT,
        ..nvme::Options::new("nqn.2026-11.io.md99:fast")
    };
    let [far, near] = [1, 2].map(|server| second.connect("fast", server, &options));
    second.wait_optimized(&far);
    second.runtime.block_on(async {
        far.write(0, block(4), false).await.unwrap();
        safe[1].write(0, block(5), false).await.unwrap();
        // REGISTER, and then RESERVE with the type Write Exclusive.
        for (action, keys) in [(0, [0, KEY, 0]), (1, [KEY, 0, 0])] {
            let list = keys.map(u64::to_be_bytes).concat();
            let command = Command::new(&[0x5f, action, 1, 0, 0, 0, 0, 0, 24]).output(list.into());
            reserved[1].checked(command).await.unwrap();
        }
    });
    site.wait_locality("safe", false);
    let migrated = start_and_migrate(&site, first, third);

    for volume in ["reserved", "safe", "fast", "guest"] {
        site.wait_locality(volume, true);
    }
    assert_eq!(site.pair("guest"), "31");
    assert_eq!(site.pair("fixed"), "12");
    says(
        &site.ok("server1", "cluster show-volume fixed"),
        &["not local to its initiator, fixed by --gateway"],
    );
    second.wait_optimized(&near);
    site.wait("server2", &format!("ip -oneline address | grep {FLOATING}"));
    let floating = second.log_in("reserved", FLOATING);
    second.runtime.block_on(async {
        assert_eq!(migrated[1].read(0, 8).await.unwrap(), block(3));
        assert_eq!(near.read(0, 8).await.unwrap()[..4096], block(4));
        assert_eq!(safe[1].read(0, 8).await.unwrap(), block(5));
        reserved[1].write(0, block(6), false).await.unwrap();
        assert_eq!(floating.read(0, 8).await.unwrap(), block(6));
        let refused = floating.write(0, block(7), false).await;
        assert!(refused.is_err(), "only the holder's path may write");
    });
}
