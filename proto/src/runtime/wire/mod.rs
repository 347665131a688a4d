//! Moves frames over a data connection, in plaintext or in TLS records.
//!
//! Both halves count the socket's own bytes, so pacing and liveness work the same with and without TLS.

mod receiver;
mod sender;

use std::cell::RefCell;
use std::io;
use std::rc::Rc;

pub use receiver::{ReceiveError, Receiver};
pub use sender::Sender;
use tokio::net::TcpStream;

use crate::frame::FrameReader;

/// The TLS session that the two halves of a connection share.
type Session = Rc<RefCell<rustls::Connection>>;

/// A connection after its handshake. It may still move to another thread.
#[derive(Debug)]
pub struct Wire {
    socket: std::net::TcpStream,
    tls: Option<Box<rustls::Connection>>,
    /// Holds the bytes that followed the handshake.
    reader: FrameReader,
}

impl Wire {
    /// A plaintext connection whose handshake `reader` has read.
    ///
    /// # Errors
    /// A system error.
    pub fn plain(socket: TcpStream, reader: FrameReader) -> io::Result<Self> {
        Ok(Self { socket: socket.into_std()?, tls: None, reader })
    }

    /// Binds the connection to this thread's runtime. `now` is on the clock that the sender will be given.
    ///
    /// # Errors
    /// A system error.
    pub fn split(self, now: u64) -> io::Result<(Receiver, Sender)> {
        let (incoming, outgoing) = TcpStream::from_std(self.socket)?.into_split();
        let tls = self.tls.map(|session| Rc::new(RefCell::new(*session)));
        Ok((Receiver::new(incoming, tls.clone(), self.reader), Sender::new(now, outgoing, tls)))
    }
}
