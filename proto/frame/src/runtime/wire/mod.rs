//! Moves frames over a data connection, in plaintext or in TLS records.
//!
//! Both halves count the socket's own bytes, so pacing and liveness work the same with and without
//! TLS. Each half lends its state to a worker thread for large payloads, one job at a time, so
//! frames keep their order.

mod greeting;
mod receiver;
mod sender;

use std::io;

#[doc(hidden)]
pub use greeting::Greeting;
use receiver::Decryption;
pub use receiver::{ReceiveError, Receiver};
use rustix::net::SendFlags;
pub use sender::Sender;
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

use crate::frame::FrameReader;
use crate::runtime::socket::{self, TcpStats};
use crate::tls::Stream;
use crate::tls::records::{self, Sealer};

/// A connection after its handshake. It may still move to another thread.
#[derive(Debug)]
pub struct Wire {
    socket: std::net::TcpStream,
    tls: Option<Box<(Sealer, Decryption)>>,
    /// Holds the bytes that followed the handshake.
    reader: FrameReader,
}

impl Wire {
    /// Takes over a connection whose handshake `reader` has read.
    ///
    /// # Errors
    /// A system error.
    pub fn new(stream: Stream, reader: FrameReader) -> io::Result<Self> {
        fn parts<C: Into<rustls::Connection>>(
            (socket, session): (TcpStream, C),
        ) -> (TcpStream, Option<Box<(Sealer, Decryption)>>) {
            let (sealer, opener) = records::of_connection(session.into());
            (socket, Some(Box::new((sealer, opener.into()))))
        }
        let (socket, tls) = match stream {
            Stream::Plain(socket) => (socket, None),
            Stream::Tls(stream) => match *stream {
                TlsStream::Client(stream) => parts(stream.into_inner()),
                TlsStream::Server(stream) => parts(stream.into_inner()),
            },
        };
        Ok(Self {
            socket: socket.into_std()?,
            tls,
            reader,
        })
    }

    /// Whether both ends are on this host, and what TCP has measured during the handshake.
    pub fn path(&self) -> (bool, TcpStats) {
        let ends = self
            .socket
            .local_addr()
            .ok()
            .zip(self.socket.peer_addr().ok());
        let is_local = ends.is_some_and(|(near, far)| {
            near.ip() == far.ip() || far.ip().to_canonical().is_loopback()
        });
        (is_local, socket::stats(&self.socket).unwrap_or_default())
    }

    /// Binds the connection to this thread's runtime. `now` is on the clock that the sender will be
    /// given.
    ///
    /// # Errors
    /// A system error.
    pub fn split(self, now: u64) -> io::Result<(Receiver, Sender)> {
        let (incoming, outgoing) = TcpStream::from_std(self.socket)?.into_split();
        let (sealer, decryption) = self.tls.map(|tls| *tls).unzip();
        Ok((
            Receiver::new(incoming, decryption, self.reader),
            Sender::new(now, outgoing, sealer),
        ))
    }
}

/// Sends `close_notify` if the socket has room, because closing never waits for the peer. Every
/// earlier record must be in the socket.
fn notify_close(socket: &TcpStream, sealer: Sealer) {
    if let Ok(record) = sealer.close_notify() {
        let _ = rustix::net::send(socket, &record, SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
    }
}
