//! Finds the host's address on the storage network.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;
use std::{ffi, fmt, io, ptr};

use ipnet::IpNet;

use crate::failure::{Failure, Outcome};

/// The chart's `storage.network`.
#[derive(Clone, Debug)]
pub enum Network {
    Subnet(IpNet),
    Interface(String),
}

struct HostAddress {
    interface: String,
    ip: IpAddr,
}

impl FromStr for Network {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Ok(subnet) = text.parse() {
            return Ok(Self::Subnet(subnet));
        }
        if !(1..libc::IFNAMSIZ).contains(&text.len())
            || text.contains(['/', ' '])
            || text.parse::<IpAddr>().is_ok()
        {
            return Err("give a subnet such as 10.1.0.0/24, or an interface such as eth1".into());
        }
        Ok(Self::Interface(text.to_owned()))
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Subnet(subnet) => write!(f, "subnet {subnet}"),
            Self::Interface(name) => write!(f, "interface {name}"),
        }
    }
}

impl Network {
    /// `node_ip` is the address that Kubernetes has for this host.
    pub fn address(&self, node_ip: IpAddr) -> Outcome<IpAddr> {
        let all = host_addresses()
            .map_err(|error| Failure::new(format!("cannot list this host's addresses: {error}")))?;
        self.choose(&all, node_ip).ok_or_else(|| {
            Failure::new(format!("this host has no address on {self}"))
                .next("give it one, or correct the chart's storage.network")
        })
    }

    /// Prefers the node's own address, and then its family. The kernel lists an interface's primary
    /// IPv4 address before any floating address.
    fn choose(&self, all: &[HostAddress], node_ip: IpAddr) -> Option<IpAddr> {
        let matching = all.iter().filter(|address| match self {
            Self::Subnet(subnet) => subnet.contains(&address.ip),
            Self::Interface(name) => address.interface == *name,
        });
        matching
            .map(|address| address.ip)
            .filter(|ip| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()))
            .min_by_key(|ip| (*ip != node_ip, ip.is_ipv4() != node_ip.is_ipv4()))
    }
}

#[expect(unsafe_code, reason = "rustix does not wrap getifaddrs")]
fn host_addresses() -> io::Result<Vec<HostAddress>> {
    let mut found = Vec::new();
    let mut first = ptr::null_mut();
    // SAFETY: The list is valid until it is freed. Each entry has a terminated name, and an address
    // that is null or has the type that its family names.
    unsafe {
        if libc::getifaddrs(&mut first) != 0 {
            return Err(io::Error::last_os_error());
        }
        let mut next = first;
        while let Some(entry) = next.as_ref() {
            next = entry.ifa_next;
            let ip = match entry
                .ifa_addr
                .as_ref()
                .map(|addr| i32::from(addr.sa_family))
            {
                Some(libc::AF_INET) => {
                    let addr = entry.ifa_addr.cast::<libc::sockaddr_in>().read_unaligned();
                    Ipv4Addr::from(addr.sin_addr.s_addr.to_ne_bytes()).into()
                }
                Some(libc::AF_INET6) => {
                    let addr = entry.ifa_addr.cast::<libc::sockaddr_in6>().read_unaligned();
                    Ipv6Addr::from(addr.sin6_addr.s6_addr).into()
                }
                _ => continue,
            };
            let interface = ffi::CStr::from_ptr(entry.ifa_name)
                .to_string_lossy()
                .into_owned();
            found.push(HostAddress { interface, ip });
        }
        libc::freeifaddrs(first);
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_chosen_by_subnet_or_interface() {
        let all = [
            ("eth0", "192.0.2.1"),
            ("eth1", "fd00::1"),
            ("eth1", "10.1.0.7"),
            ("eth1", "10.1.0.2"),
            ("eth2", "fe80::1"),
        ];
        let all = all.map(|(interface, ip)| HostAddress {
            interface: interface.into(),
            ip: ip.parse().unwrap(),
        });
        let choose = |text: &str| text.parse::<Network>().unwrap().choose(&all, all[0].ip);
        assert_eq!(choose("10.1.0.0/24"), Some(all[2].ip));
        assert_eq!(choose("eth1"), Some(all[2].ip));
        assert_eq!(choose("fd00::/64"), Some(all[1].ip));
        assert_eq!(choose("eth2"), None);
        assert_eq!(choose("10.2.0.0/24"), None);
    }

    #[test]
    fn loopback_interface_is_found_in_the_kernels_list() {
        let found = Network::Interface("lo".into()).address(Ipv4Addr::UNSPECIFIED.into());
        assert_eq!(found.unwrap(), Ipv4Addr::LOCALHOST);
    }

    #[test]
    fn bare_address_and_bad_subnet_are_refused() {
        for text in ["", "10.1.0.0", "10.1.0.0/33"] {
            assert!(text.parse::<Network>().is_err(), "{text}");
        }
    }
}
