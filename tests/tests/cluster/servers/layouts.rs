//! The layouts in `docs/hyperconverged.md` besides three servers on an IPv4 switch.

use super::*;

const SERVERS: [&str; 3] = ["server1", "server2", "server3"];

impl Site {
    /// Writes to a volume through server1's gateway. After server1 has failed, server2 reads it
    /// through its own. `addresses` are those of the two servers.
    fn survives_the_first_server(&self, replicas: u8, addresses: [&str; 2]) {
        let [first, second] = addresses;
        self.wait_redundant("server2");
        self.ok(
            "server2",
            &format!(
                "cluster check-network
                 cluster create-volume web --size 4M --replicas {replicas} --gateway server1-gw --gateway server2-gw
                 admit web
                 io web '{first}' -c 'write -P 3 0 1M' -c flush"
            ),
        );
        self.power_off("server1", &[NODE, GATEWAY]);
        self.wait_down("server2", &["server1", "server1-gw"]);
        self.wait(
            "server2",
            &format!("io web '{second}' -c 'read -P 3 0 1M' -c 'write 1M 1M' -c flush"),
        );
    }
}

#[test]
fn two_servers_with_a_witness_survive_a_server() {
    let Some(site) = Site::boot(3) else { return };
    let token = site.found(&["server2"], "");
    site.ok("server3", &format!("cluster join {token} --witness"));
    site.survives_the_first_server(2, ["10.0.0.1", "10.0.0.2"]);
    says(
        &site.ok("server3", "cluster list-nodes"),
        &["server1", "server2", "witness"],
    );
}

#[test]
fn servers_with_only_ipv6_survive_a_server() {
    let Some(site) = Site::boot(3) else { return };
    for (number, server) in (1..).zip(SERVERS) {
        site.ok(
            server,
            &format!("ip -4 address flush eth0; ip address add fd00::{number}/64 dev eth0 nodad"),
        );
    }
    site.found(&SERVERS[1..], "");
    site.survives_the_first_server(3, ["[fd00::1]", "[fd00::2]"]);
}

#[test]
fn mesh_without_a_switch_survives_a_server() {
    let Some(site) = Site::boot(3) else { return };
    // The switch remains as a management network, which the cluster must not use.
    for (a, b) in [(1, 2), (1, 3), (2, 3)] {
        let [here, there] = [a, b].map(|it| site.hosts.network_of(&format!("server{it}")));
        let cable = format!("link add to{b} netns {here} type veth peer name to{a} netns {there}");
        let mut ip = std::process::Command::new("ip");
        ip.args(cable.split(' '));
        let made = output(ip);
        assert!(made.status.success(), "{}", stderr(&made));
    }
    for (own, server) in (1..).zip(SERVERS) {
        site.ok(server, &format!("ip address add 10.99.0.{own}/32 dev lo"));
        for peer in (1..=3).filter(|peer| *peer != own) {
            site.ok(
                server,
                &format!(
                    "ip link set to{peer} up
                     ip route add 10.99.0.{peer} dev to{peer} src 10.99.0.{own}"
                ),
            );
        }
    }
    site.found(&SERVERS[1..], "--address 10.99.0.$(uname -n | tr -dc 0-9)");
    let addresses = site.ok("server2", "cluster list-nodes; cluster list-gateways");
    assert!(!addresses.contains("10.0.0."), "{addresses}");
    site.survives_the_first_server(3, ["10.99.0.1", "10.99.0.2"]);
}
