//! Initiators behind slow or broken networks, and on several hosts.

mod access;
mod liveness;

use std::cell::Cell;

use tokio::net::TcpSocket;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use super::*;

/// The interval at which a [`Network`] forwards a piece.
const PACE: Duration = Duration::from_millis(100);

/// A relay to the portal, which sees its connections come from 127.0.0.`host`.
struct Network {
    addr: SocketAddr,
    /// Bytes per [`PACE`] in each direction. `None` is no limit, and 0 delivers nothing, not even a close.
    limit: Rc<Cell<Option<usize>>>,
}

impl Network {
    async fn to(portal: SocketAddr, host: u8) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let network = Network { addr: listener.local_addr().unwrap(), limit: Rc::default() };
        let limit = network.limit.clone();
        tokio::task::spawn_local(async move {
            while let Ok((initiator, _)) = listener.accept().await {
                let socket = TcpSocket::new_v4().unwrap();
                // With a small buffer, TCP acknowledges little more than the relay has forwarded.
                socket.set_recv_buffer_size(16 << 10).unwrap();
                socket.bind(([127, 0, 0, host], 0).into()).unwrap();
                let (from_target, to_target) = socket.connect(portal).await.unwrap().into_split();
                let (from_initiator, to_initiator) = initiator.into_split();
                tokio::task::spawn_local(forward(from_initiator, to_target, limit.clone()));
                tokio::task::spawn_local(forward(from_target, to_initiator, limit.clone()));
            }
        });
        network
    }
}

async fn forward(from: OwnedReadHalf, mut to: OwnedWriteHalf, limit: Rc<Cell<Option<usize>>>) {
    let mut buffer = vec![0; 64 << 10];
    while from.readable().await.is_ok() {
        if limit.get().is_some() {
            tokio::time::sleep(PACE).await;
        }
        let room = limit.get().unwrap_or(buffer.len());
        match from.try_read(&mut buffer[..room]) {
            _ if room == 0 => {}
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
            Ok(len @ 1..) if to.write_all(&buffer[..len]).await.is_ok() => {}
            _ => return,
        }
    }
}
