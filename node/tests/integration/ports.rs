//! Loopback ports that no other test can take.

use std::net::{SocketAddr, TcpListener};

use tokio::net::TcpSocket;

/// A port that is bound but does not listen. It refuses connections, and the kernel gives it to no
/// other socket. A listener that names the port can still bind it, so a server can stop and start
/// there.
pub struct ReservedPort(TcpSocket);

impl ReservedPort {
    pub fn new() -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        Self(socket)
    }

    pub fn addr(&self) -> SocketAddr {
        self.0.local_addr().unwrap()
    }

    pub fn listen(&self) -> TcpListener {
        TcpListener::bind(self.addr()).unwrap()
    }
}
