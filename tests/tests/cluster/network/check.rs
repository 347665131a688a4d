//! `cluster check-network`, and its part in `join`.

use super::*;

#[test]
fn join_and_the_check_name_a_closed_port_an_mtu_and_a_lost_host() {
    let Some(servers) = Servers::founded() else {
        return;
    };
    servers.join(2);
    servers.drop_packets(2, 3, "tcp dport 7401");
    says(
        &servers.join(3),
        &[
            "warning:",
            "server2 cannot connect to server3 at 10.0.0.3:7401",
        ],
    );
    servers.mend();

    let found = servers.json(2, "check-network --bandwidth");
    assert_eq!(found["ok"], true, "{found}");
    let links = found["links"].as_array().unwrap();
    let between_hosts = || links.iter().filter(|link| link["from"] != link["to"]);
    // Six daemons each probe three ports on two other hosts.
    assert_eq!(
        between_hosts()
            .filter(|link| link["packet_bytes"] == 1_500)
            .count(),
        36,
        "{found}"
    );
    assert_eq!(
        between_hosts()
            .filter(|link| link["bytes_per_second"].as_u64() > Some(0))
            .count(),
        6,
        "{found}"
    );

    let narrow = "the link between server2 and server3 drops packets above 1400 bytes, but the hosts' MTU is 1500";
    servers.drop_packets(2, 3, "meta length > 1400");
    says(
        &servers.ok(1, "! cluster check-network"),
        &["DROPS ABOVE 1400", narrow],
    );
    servers.wait_finding(1, &[narrow.to_owned()]);

    for (from, to) in [(1, 2), (1, 3), (2, 3)] {
        servers.drop_packets(from, to, "");
    }
    says(
        &servers.ok(1, "! cluster check-network 2>&1"),
        &[
            "no quorum",
            "server1 is cut off",
            "TIMEOUT",
            "server2 has not tested its links",
        ],
    );
}

/// Drops some packets from server3 to server2, whose gateways are a volume's pair.
fn degrades_until_mended(filter: &str, finding: &str) {
    let Some(servers) = Servers::up() else { return };
    servers.ok(
        1,
        "cluster create-volume v --size 1M --gateway server2-gw --gateway server3-gw",
    );
    servers.wait_healthy();
    servers.drop_packets(3, 2, filter);
    let finding = format!("the link between server2 and server3 {finding}");
    wait_until(&finding, || {
        std::thread::sleep(STATUS_PAUSE);
        let status = servers.json(1, "status");
        let why = status["why"].to_string();
        if status["health"] == "DEGRADED" && why.contains(&finding) {
            Ok(())
        } else {
            Err(why)
        }
    });
    says(&servers.ok(1, "! cluster check-network"), &[&finding]);
    servers.mend();
    servers.wait_healthy();
}

#[test]
#[ignore = "part of the long test `network`"]
fn a_link_that_loses_a_fifth_of_its_packets_degrades_the_cluster() {
    degrades_until_mended("numgen random mod 5 == 0", "drops many packets");
}

#[test]
#[ignore = "part of the long test `network`"]
fn a_wrong_mtu_between_partners_degrades_the_cluster() {
    degrades_until_mended(
        "tcp dport 7410 meta length > 1400",
        "drops packets above 1400",
    );
}
