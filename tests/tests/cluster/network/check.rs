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
