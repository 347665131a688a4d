//! Initiators behind slow or broken networks, and on several hosts.

mod access;
mod late_writes;
mod liveness;

use std::cell::Cell;

use tokio::net::TcpSocket;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use super::*;

/// The interval at which a [`Network`] forwards a piece.
const PACE: Duration = Duration::from_millis(100);

/// A relay to the portal, which sees its connections come from 127.0.0.`host`.
#[derive(Clone)]
struct Network {
    addr: SocketAddr,
    /// Bytes per [`PACE`] in each direction. `None` is no limit, and 0 delivers nothing, not even a
    /// close.
    limit: Rc<Cell<Option<usize>>>,
    /// The target's bytes are discarded, as by a proxy that has lost its connection to the
    /// initiator.
    is_one_way: Rc<Cell<bool>>,
    discarded_bytes: Rc<Cell<usize>>,
}

impl Network {
    async fn to(portal: SocketAddr, host: u8) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let network = Network {
            addr: listener.local_addr().unwrap(),
            limit: Rc::default(),
            is_one_way: Rc::default(),
            discarded_bytes: Rc::default(),
        };
        let shared = network.clone();
        tokio::task::spawn_local(async move {
            while let Ok((initiator, _)) = listener.accept().await {
                let socket = TcpSocket::new_v4().unwrap();
                // With a small buffer, TCP acknowledges little more than the relay has forwarded.
                socket.set_recv_buffer_size(16 << 10).unwrap();
                socket.bind(([127, 0, 0, host], 0).into()).unwrap();
                let (from_target, to_target) = socket.connect(portal).await.unwrap().into_split();
                let (from_initiator, to_initiator) = initiator.into_split();
                tokio::task::spawn_local(forward(
                    from_initiator,
                    to_target,
                    Network {
                        is_one_way: Rc::default(),
                        ..shared.clone()
                    },
                ));
                tokio::task::spawn_local(forward(from_target, to_initiator, shared.clone()));
            }
        });
        network
    }
}

async fn forward(from: OwnedReadHalf, mut to: OwnedWriteHalf, network: Network) {
    let Network {
        limit,
        is_one_way,
        discarded_bytes,
        ..
    } = network;
    let mut buffer = vec![0; 64 << 10];
    while from.readable().await.is_ok() {
        if limit.get().is_some() {
            tokio::time::sleep(PACE).await;
        }
        let room = limit.get().unwrap_or(buffer.len());
        match from.try_read(&mut buffer[..room]) {
            _ if room == 0 => {}
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
            Ok(len @ 1..) if is_one_way.get() => discarded_bytes.update(|bytes| bytes + len),
            Ok(len @ 1..) if to.write_all(&buffer[..len]).await.is_ok() => {}
            _ => return,
        }
    }
}
