//! Chooses the address and the ports that a host's daemons listen on.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs, UdpSocket};

use proto_base::address;

use crate::failure::{Failure, Outcome};

/// The default for `--port`. The other ports are at fixed offsets from it.
pub const FIRST_PORT: u16 = 7400;
/// Offsets of a node's control and data ports.
pub const NODE_PORTS: [u16; 2] = [0, 1];
/// Offsets of two witnesses' ports and of the gateway's. They leave room for a node on the same
/// host.
pub const GATEWAY_PORTS: [u16; 3] = [2, 3, 10];
/// Distance between the ports of members that share a host.
const PORT_STEP: u16 = 20;
/// How many sets of ports are tried.
const MAX_TRIES: u16 = 64;

/// Resolves `--address`, which must belong to this host.
pub fn given(host: &str) -> Outcome<IpAddr> {
    let ip = match host.trim_matches(['[', ']']).parse() {
        Ok(ip) => ip,
        Err(_) if host.contains(':') => {
            return Err(Failure::usage(format!("--address {host} has a port"))
                .next("give the port with --port"));
        }
        Err(_) => address::resolve_listen(&format!("{host}:0"))
            .map_err(Failure::new)?
            .ip(),
    };
    if ip.is_unspecified() || ip == address::DEBIAN_HOST_ADDRESS || !address::is_local(ip) {
        return Err(Failure::new(format!(
            "--address {host}: other hosts cannot reach this host at {ip}"
        ))
        .next("give one of the addresses that `ip address` lists"));
    }
    Ok(ip)
}

/// This host's address on the route to one of `peers`.
pub fn towards(peers: &[String]) -> Outcome<IpAddr> {
    // Connecting a UDP socket selects a route without sending anything.
    let source = |peer: SocketAddr| {
        let socket = UdpSocket::bind(if peer.is_ipv4() {
            "0.0.0.0:0"
        } else {
            "[::]:0"
        })
        .ok()?;
        socket.connect(peer).and_then(|()| socket.local_addr()).ok()
    };
    let found = peers
        .iter()
        .filter_map(|peer| peer.to_socket_addrs().ok())
        .flatten()
        .find_map(source);
    found.map(|addr| addr.ip()).ok_or_else(|| {
        Failure::new(format!(
            "this host has no route to the cluster at {}",
            peers.join(", ")
        ))
        .next("check the network, and that the token was made on a host with the right --address")
    })
}

/// The address of a host without peers: its only one, or the one on the network of its default
/// route.
pub fn own() -> Outcome<IpAddr> {
    let table =
        |name: &str| std::fs::read_to_string(format!("/proc/self/net/{name}")).unwrap_or_default();
    match candidates(&table("fib_trie"), &table("route"), &table("if_inet6"))[..] {
        [] => Ok(Ipv4Addr::LOCALHOST.into()),
        [ip] => Ok(ip),
        ref several => {
            let several: Vec<String> = several.iter().map(IpAddr::to_string).collect();
            Err(Failure::new(format!(
                "this host has several addresses: {}",
                several.join(", ")
            ))
            .next("choose the one for storage traffic with --address"))
        }
    }
}

/// The best addresses according to the kernel's tables. IPv6 is considered only on a host without
/// IPv4.
fn candidates(fib_trie: &str, route: &str, if_inet6: &str) -> Vec<IpAddr> {
    let local = fib_trie
        .lines()
        .zip(fib_trie.lines().skip(1))
        .filter(|(_, kind)| kind.trim() == "/32 host LOCAL");
    let local = local.filter_map(|(line, _)| line.rsplit(' ').next()?.parse::<Ipv4Addr>().ok());
    let local: BTreeSet<Ipv4Addr> = local
        .filter(|ip| !ip.is_loopback() && !ip.is_link_local())
        .collect();
    if local.is_empty() {
        let global = if_inet6
            .lines()
            .filter(|line| line.split_whitespace().nth(3) == Some("00"));
        let bits = global.filter_map(|line| u128::from_str_radix(line.split(' ').next()?, 16).ok());
        return bits.map(|bits| Ipv6Addr::from_bits(bits).into()).collect();
    }
    // Interface, destination and mask. The kernel prints the last two as integers in host byte
    // order.
    let routes = route.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let number = |at: usize| {
            u32::from_str_radix(fields.get(at)?, 16)
                .ok()
                .map(u32::from_be)
        };
        Some((*fields.first()?, number(1)?, number(7)?))
    });
    let routes: Vec<(&str, u32, u32)> = routes.collect();
    let default = routes
        .iter()
        .find(|(_, _, mask)| *mask == 0)
        .map(|(interface, ..)| *interface);
    let networks = || {
        routes
            .iter()
            .filter(|(interface, _, mask)| Some(*interface) == default && *mask != 0)
    };
    let is_on_default =
        |ip: &Ipv4Addr| networks().any(|(_, network, mask)| ip.to_bits() & mask == *network);
    let has_default = local.iter().any(is_on_default);
    local
        .into_iter()
        .filter(|ip| !has_default || is_on_default(ip))
        .map(IpAddr::V4)
        .collect()
}

/// Checks that the ports at `offsets` from `first` are free. With `may_move`, tries higher ports
/// until they are.
pub fn free_ports(
    first: SocketAddr,
    offsets: &[u16],
    may_move: bool,
    option: &str,
) -> Outcome<SocketAddr> {
    let check = |step: u16| {
        let port = |offset: u16| first.port().saturating_add(step * PORT_STEP + offset);
        for addr in offsets
            .iter()
            .map(|offset| SocketAddr::new(first.ip(), port(*offset)))
        {
            TcpListener::bind(addr).map_err(|error| {
                Failure::new(format!("cannot listen on {addr}: {error}"))
                    .next(format!("find the listening process with `ss -ltnp`, or choose another port with {option}"))
            })?;
        }
        Ok(SocketAddr::new(first.ip(), port(0)))
    };
    check(0).or_else(|failure| {
        (1..if may_move { MAX_TRIES } else { 0 })
            .find_map(|step| check(step).ok())
            .ok_or(failure)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(addresses: &[&str], routes: &[(&str, [u8; 4], [u8; 4])]) -> String {
        let trie: String = addresses
            .iter()
            .map(|ip| format!("   |-- {ip}\n      /32 host LOCAL\n"))
            .collect();
        let route = |(interface, network, mask): &(&str, [u8; 4], [u8; 4])| {
            let network = u32::from_ne_bytes(*network);
            let mask = u32::from_ne_bytes(*mask);
            format!("{interface}\t{network:08X}\t00000000\t0001\t0\t0\t0\t{mask:08X}\t0\t0\t0\n")
        };
        let ipv6 = "fd000000000000000000000000000001 02 40 00 80 eth0\nfe800000000000000000000000000001 02 40 20 80 eth0";
        format!(
            "{:?}",
            candidates(&trie, &routes.iter().map(route).collect::<String>(), ipv6)
        )
    }

    #[test]
    fn the_default_route_decides_between_addresses() {
        let mask = [255, 255, 255, 0];
        let routes = [
            ("docker0", [172, 17, 0, 0], mask),
            ("eth0", [10, 0, 0, 0], mask),
            ("eth0", [0; 4], [0; 4]),
        ];
        let addresses = ["127.0.0.1", "172.17.0.1", "10.0.0.5"];
        assert_eq!(chosen(&addresses, &routes), "[10.0.0.5]");
        assert_eq!(chosen(&addresses, &routes[..2]), "[10.0.0.5, 172.17.0.1]");
        assert_eq!(chosen(&addresses[..2], &[]), "[172.17.0.1]");
        assert_eq!(chosen(&addresses[..1], &[]), "[fd00::1]");
    }

    #[test]
    fn a_busy_port_is_refused_or_skipped() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = taken.local_addr().unwrap();
        assert!(
            free_ports(addr, &[0], false, "--port")
                .unwrap_err()
                .to_string()
                .contains("--port")
        );
        assert!(free_ports(addr, &[0], true, "--port").unwrap().port() > addr.port());
    }
}
