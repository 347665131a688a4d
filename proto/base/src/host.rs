//! Recognises this host by its name or address, and derives the address of another port on a host.

use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};

/// Whether a host name or an IP address means this host. It blocks while DNS answers.
pub fn is_this_host(host: &str) -> bool {
    // Connecting a UDP socket selects a route without sending anything. Binding proves nothing with
    // `ip_nonlocal_bind`.
    let is_own = |addr: SocketAddr| {
        let socket = UdpSocket::bind(if addr.is_ipv4() {
            "0.0.0.0:0"
        } else {
            "[::]:0"
        });
        let source =
            socket.and_then(|socket| socket.connect(addr).and_then(|()| socket.local_addr()));
        addr.ip().is_loopback() || source.is_ok_and(|source| source.ip() == addr.ip())
    };
    (host, 1)
        .to_socket_addrs()
        .is_ok_and(|mut found| found.any(is_own))
}

/// The address of port `other` on a host whose port `first` is reached at `addr`. Forwarded ports
/// keep their distance.
pub fn with_port_offset(addr: &str, first: u16, other: u16) -> Option<String> {
    let (host, port) = addr.rsplit_once(':')?;
    let port = i32::from(port.parse::<u16>().ok()?) + i32::from(other) - i32::from(first);
    u16::try_from(port)
        .ok()
        .filter(|port| *port != 0)
        .map(|port| format!("{host}:{port}"))
}
