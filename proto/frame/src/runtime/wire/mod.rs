//! Moves frames over a data connection, in plaintext or in TLS records.
//!
//! Both halves count the socket's own bytes, so pacing and liveness work the same with and without TLS. Each half
//! lends its state to a worker thread for large payloads, one job at a time, so frames keep their order.

mod receiver;
mod sender;

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

pub use receiver::{ReceiveError, Receiver};
pub use sender::Sender;
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

use crate::frame::FrameReader;
use crate::runtime::socket::{self, TcpStats};
use crate::tls::Stream;

/// The TLS session that the two halves of a connection share.
#[derive(Clone, Debug)]
struct Session(Arc<Mutex<rustls::Connection>>);

impl Session {
    fn lock(&self) -> MutexGuard<'_, rustls::Connection> {
        self.0.lock().expect("no job has panicked")
    }

    /// Whether the other half's worker is using the session. A data thread does not wait for it, but uses a worker too.
    fn is_busy(&self) -> bool {
        self.0.try_lock().is_err()
    }
}

/// A connection after its handshake. It may still move to another thread.
#[derive(Debug)]
pub struct Wire {
    socket: std::net::TcpStream,
    tls: Option<Box<rustls::Connection>>,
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
        ) -> (TcpStream, Option<Box<rustls::Connection>>) {
            (socket, Some(Box::new(session.into())))
        }
        let (socket, tls) = match stream {
            Stream::Plain(socket) => (socket, None),
            Stream::Tls(stream) => match *stream {
                TlsStream::Client(stream) => parts(stream.into_inner()),
                TlsStream::Server(stream) => parts(stream.into_inner()),
            },
        };
        Ok(Self { socket: socket.into_std()?, tls, reader })
    }

    /// Whether both ends are on this host, and what TCP has measured during the handshake.
    pub fn path(&self) -> (bool, TcpStats) {
        let ends = self.socket.local_addr().ok().zip(self.socket.peer_addr().ok());
        let is_local = ends.is_some_and(|(near, far)| near.ip() == far.ip() || far.ip().to_canonical().is_loopback());
        (is_local, socket::stats(&self.socket).unwrap_or_default())
    }

    /// Binds the connection to this thread's runtime. `now` is on the clock that the sender will be given.
    ///
    /// # Errors
    /// A system error.
    pub fn split(self, now: u64) -> io::Result<(Receiver, Sender)> {
        let (incoming, outgoing) = TcpStream::from_std(self.socket)?.into_split();
        let tls = self.tls.map(|session| Session(Arc::new(Mutex::new(*session))));
        Ok((Receiver::new(incoming, tls.clone(), self.reader), Sender::new(now, outgoing, tls)))
    }
}
