//! Tells the neighbours that an address has moved to this host: gratuitous ARP (RFC 5227) for IPv4,
//! and an unsolicited neighbour advertisement (RFC 4861) for IPv6. Both need `CAP_NET_RAW`.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};

use socket2::{Domain, Protocol, SockAddr, Socket, Type};

use super::interface::Interface;

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

pub(super) fn announce(interface: &Interface, ip: IpAddr) -> io::Result<()> {
    let Some(mac) = interface.mac() else {
        return Ok(());
    };
    match ip {
        IpAddr::V4(ip) => {
            let socket = Socket::new(Domain::PACKET, Type::DGRAM.nonblocking(), None)?;
            socket.send_to(&arp_request(mac, ip), &arp_broadcast(interface.index)?)?;
        }
        IpAddr::V6(ip) => {
            let socket = Socket::new(
                Domain::IPV6,
                Type::RAW.nonblocking(),
                Some(Protocol::ICMPV6),
            )?;
            // Receivers ignore any other hop limit.
            socket.set_multicast_hops_v6(255)?;
            socket.send_to(
                &advertisement(mac, ip),
                &SocketAddrV6::new(ALL_NODES, 0, 0, interface.index).into(),
            )?;
        }
    }
    Ok(())
}

fn arp_request(mac: [u8; 6], ip: Ipv4Addr) -> Vec<u8> {
    // Ethernet and IPv4, their address lengths, and the operation.
    [
        &[0, 1, 8, 0, 6, 4, 0, 1][..],
        &mac,
        &ip.octets(),
        &[0; 6],
        &ip.octets(),
    ]
    .concat()
}

fn advertisement(mac: [u8; 6], ip: Ipv6Addr) -> Vec<u8> {
    // The type, room for the kernel's checksum, and the Override flag. The option is the target's
    // link-layer address.
    [
        &[136, 0, 0, 0, 0x20, 0, 0, 0][..],
        &ip.octets(),
        &[2, 1],
        &mac,
    ]
    .concat()
}

#[allow(unsafe_code)]
fn arp_broadcast(interface: u32) -> io::Result<SockAddr> {
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (libc::ETH_P_ARP as u16).to_be(),
        sll_ifindex: interface as i32,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [0xff; 8],
    };
    // SAFETY: the storage is large and aligned enough for any socket address, and the length is
    // that of the one written.
    let made = unsafe {
        SockAddr::try_init(|storage, len| {
            storage.cast::<libc::sockaddr_ll>().write(address);
            *len = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
            Ok(())
        })
    };
    made.map(|((), address)| address)
}
