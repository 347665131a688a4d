//! Two clients that are set up as the manual says: each has a loopback portal, and only one has an
//! admin identity.

use serde_json::Value;

use crate::hosts::{Hosts, tokens};
use crate::support::*;

const ADMIN: &str = "client";
/// The second client. Its address is 10.0.0.2.
const OTHER: &str = "server2";

/// Stands in for systemctl on [`OTHER`], where the gateway must be restartable.
const SYSTEMCTL: &str = r#"#!/bin/sh
[ "$1" = restart ] || exec echo active
[ ! -e /run/pid ] || { kill "$(cat /run/pid)" && flock -w 60 /run/running true; }
setsid -f sh -c 'echo $$ >/run/pid; exec flock --no-fork /run/running cluster gateway --config /etc/md99/gateway.toml' \
    </dev/null >>"$LOGS/second-gateway.log" 2>&1
"#;

fn json(hosts: &Hosts, host: &str, words: &str) -> Value {
    serde_json::from_str(&hosts.ok(host, &format!("cluster {words} --json"))).unwrap()
}

/// Checks that the command fails with all these words, and returns its error.
fn refused(hosts: &Hosts, host: &str, words: &str, expected: &[&str]) -> String {
    let output = hosts.run(host, &format!("cluster {words}"));
    let said = stderr(&output);
    assert!(
        !output.status.success() && expected.iter().all(|it| said.contains(it)),
        "{words}: {said}"
    );
    said
}

/// One storage node, the two clients, and volume `tank`, which was created on [`ADMIN`].
fn boot() -> Option<Hosts> {
    let hosts = Hosts::boot(2)?;
    hosts.ok("server1", "cluster init --pool /run/pool");
    let token = |options: &str| {
        tokens(&hosts.ok(
            "server1",
            &format!("cluster create-token --role client {options}"),
        ))
        .remove(0)
    };
    hosts.ok(
        ADMIN,
        &format!("cluster join {} --gateway --no-vote", token("--admin")),
    );
    // Its name sorts first, so a choice that ignored the portals would fall on it.
    hosts.ok(
        OTHER,
        &format!(
            "cluster join {} --gateway --no-vote --no-service --name another",
            token("")
        ),
    );
    hosts.ok(
        OTHER,
        &format!("cat >/run/bin/systemctl <<'END'\n{SYSTEMCTL}END\nsystemctl restart md99-gateway"),
    );
    wait_for("both gateways", || {
        let listed = json(&hosts, ADMIN, "list-gateways");
        (listed["gateways"]
            .as_array()?
            .iter()
            .filter(|gateway| gateway["up"] == true)
            .count()
            == 2)
            .then_some(())
    });
    hosts.ok(
        ADMIN,
        "cluster create-volume tank --size 8M --replicas 1 --stripes 1",
    );
    Some(hosts)
}

#[test]
fn gateways_are_chosen_and_paired_by_who_can_reach_their_portals() {
    let Some(hosts) = boot() else { return };
    let portals = || {
        let volume = json(&hosts, ADMIN, "show-volume tank");
        let addresses = volume["portals"]
            .as_array()
            .unwrap()
            .iter()
            .map(|it| it["address"].as_str().unwrap().to_owned());
        addresses.collect::<Vec<_>>()
    };
    assert_eq!(json(&hosts, ADMIN, "show-volume tank")["export"], ADMIN);
    for words in [
        "export-volume tank --ha",
        "export-volume tank --gateway client --gateway another",
    ] {
        refused(
            &hosts,
            ADMIN,
            words,
            &["no initiator can reach both", "set-portal"],
        );
    }
    refused(
        &hosts,
        ADMIN,
        "export-volume tank --floating-ip 10.0.0.50/24",
        &["loopback", "set-portal"],
    );
    assert_eq!(portals(), ["127.0.0.1:3260"]);

    refused(
        &hosts,
        OTHER,
        "set-portal 10.0.0.77",
        &["cannot listen on 10.0.0.77:3260"],
    );
    refused(
        &hosts,
        "server1",
        "set-portal 10.0.0.1",
        &["the gateway's host"],
    );
    for restarts in [true, false] {
        let changed = json(&hosts, OTHER, "set-portal 10.0.0.2");
        assert_eq!(
            (&changed["portal"], &changed["restarted"]),
            (&"10.0.0.2:3260".into(), &restarts.into())
        );
    }
    hosts.ok(
        ADMIN,
        "cluster export-volume tank --ha; cluster allow-initiator tank '*'",
    );
    assert_eq!(portals(), ["127.0.0.1:3260", "10.0.0.2:3260"]);
    refused(
        &hosts,
        OTHER,
        "set-portal 127.0.0.1",
        &["would break volume tank", "--force"],
    );

    // The runtime's threads inherit the first client's network, so it cannot start earlier.
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let options = client::initiator::Options::new(client::iscsi::iqn("tank"));
        let mut sessions = Vec::new();
        for portal in portals() {
            sessions.push(wait_login(portal.parse().unwrap(), &options).await);
        }
        refused(
            &hosts,
            OTHER,
            "set-portal 10.0.0.2:3261",
            &["is logged in to volume tank", "0.0.0.0:3260"],
        );
    });

    hosts.ok(OTHER, "cluster set-portal 127.0.0.1 --force");
    wait_for("status to report the pair", || {
        let status = stdout(&hosts.run(ADMIN, "cluster status"));
        (status.starts_with("DEGRADED") && status.contains("no initiator can reach both"))
            .then_some(())
    });
}

#[test]
fn a_host_without_an_admin_identity_reads_everything_and_is_refused_changes() {
    let Some(hosts) = boot() else { return };
    for host in [OTHER, "server1"] {
        if host == "server1" {
            // Only the first server has an admin identity. On the others, commands use the node's.
            hosts.ok(
                host,
                "sed -i 's|/etc/md99/admin|/var/lib/md99/node/tls|' /etc/md99/cluster.toml",
            );
        }
        wait_for("the figures of the node and the volume", || {
            let report = json(&hosts, host, "iostat");
            let has_figures = |table: &str| {
                report[table]
                    .as_array()
                    .unwrap()
                    .iter()
                    .all(|it| it["read_iops"].is_number())
            };
            (has_figures("volumes") && has_figures("pools")).then_some(())
        });
        assert!(
            hosts
                .ok(host, "cluster events")
                .contains("created volume tank")
        );
        assert_eq!(
            json(&hosts, host, "list-sessions")["sessions"],
            Value::Array(Vec::new())
        );
        for words in [
            "delete-volume tank --yes",
            "verify-volume tank",
            "create-volume other --size 8M --replicas 1",
        ] {
            let said = refused(&hosts, host, words, &["admin identity"]);
            assert!(!said.contains("unreachable"), "{words}: {said}");
        }
    }
    assert!(
        json(&hosts, ADMIN, "show-volume tank")["export"].is_string(),
        "the refused deletion has unexported it"
    );
}
