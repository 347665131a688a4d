//! Discards the bytes of a network probe, on the control and data ports alike.
//!
//! A probe measures what the kernel acknowledges. It needs no identity, because it gets no reply.

use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

/// The first bytes of a probe. No TLS record, HTTP/2 preface or frame begins with them.
pub const PREAMBLE: &[u8; 8] = b"\0probe\r\n";
/// A probe of the packet size is at most this long.
pub const MAX_PACKET_BYTES: usize = 64 << 10;

/// One connection at a time may send more, to measure the bandwidth. Further ones are closed.
static BULK: Semaphore = Semaphore::const_new(1);

/// Waits for a connection's first bytes. Returns false, with nothing read, unless the connection is
/// a probe or has ended. The caller's handshake timeout bounds it.
pub async fn absorb_probe(tcp: &mut TcpStream) -> bool {
    let mut first = [0; PREAMBLE.len()];
    match tcp.peek(&mut first).await {
        Ok(0) | Err(_) => return true,
        Ok(_) if first != *PREAMBLE => return false,
        Ok(_) => {}
    }
    let mut buffer = vec![0; MAX_PACKET_BYTES];
    let mut total = 0;
    let mut turn = None;
    while let Ok(bytes @ 1..) = tcp.read(&mut buffer).await {
        total += bytes;
        if total > MAX_PACKET_BYTES && turn.is_none() {
            let Ok(permit) = BULK.try_acquire() else {
                break;
            };
            turn = Some(permit);
        }
    }
    true
}
