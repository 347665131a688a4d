//! The nftables rules of the network faults.

use std::collections::BTreeSet;
use std::net::IpAddr;

use proto_cluster::cluster::{Member, address_host};

use crate::drill::facts::Daemon;
use crate::drill::scenario::{Fault, LARGE_PACKET_BYTES};
use crate::failure::{Failure, Outcome};

/// The drill's own nftables table. No other table is touched.
pub(super) const TABLE: &str = "inet md99_drill";

/// The control and data addresses of the daemon's host.
pub(super) async fn addresses_of(daemon: &Daemon, members: &[Member]) -> Outcome<BTreeSet<IpAddr>> {
    let host = address_host(&daemon.control_addr);
    let nodes = members
        .iter()
        .filter(|it| address_host(&it.control_addr) == host && !it.data_addr.is_empty());
    let mut ips = BTreeSet::new();
    for addr in nodes.map(|it| &it.data_addr).chain([&daemon.control_addr]) {
        let found = tokio::net::lookup_host(addr).await;
        let found =
            found.map_err(|error| Failure::new(format!("cannot resolve {addr}: {error}")))?;
        ips.extend(found.map(|addr| addr.ip()));
    }
    Ok(ips)
}

/// Drops only the cluster's ports, so ssh keeps working on any port. `peers` is the other end of a
/// cut link.
pub(super) fn ruleset(fault: Fault, ports: &BTreeSet<u16>, peers: &[IpAddr]) -> String {
    let ports = ports
        .iter()
        .map(u16::to_string)
        .collect::<Vec<_>>()
        .join(", ");
    let chain = |hook: &str, interface: &str, peer_field: &str| {
        let is_peer = |ip: &IpAddr| {
            let family = if ip.is_ipv4() { "ip" } else { "ip6" };
            format!("{family} {peer_field} {ip} ")
        };
        let conditions = match fault {
            Fault::CutLink => peers.iter().map(is_peer).collect(),
            Fault::DropLarge => vec![format!("meta length > {LARGE_PACKET_BYTES} ")],
            _ => vec![String::new()],
        };
        let mut rules = String::new();
        for only in conditions {
            rules += &format!(
                "{only}tcp dport {{ {ports} }} drop; {only}tcp sport {{ {ports} }} drop; "
            );
        }
        format!(
            "chain {hook} {{ type filter hook {hook} priority -300; policy accept; {interface} lo accept; \
             tcp dport 22 accept; tcp sport 22 accept; {rules}}}\n"
        )
    };
    let mut chains = String::new();
    if fault != Fault::Mute {
        chains += &chain("input", "iif", "saddr");
    }
    if fault != Fault::Deaf {
        chains += &chain("output", "oif", "daddr");
    }
    format!("table {TABLE} {{\n{chains}}}")
}
