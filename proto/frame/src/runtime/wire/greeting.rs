//! A new connection, on which the `Hello` and its reply are exchanged.

use std::io;

use bytes::{BufMut, Bytes};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::receiver::Decryption;
use super::{ReceiveError, Wire, notify_close};
use crate::frame::{Encoded, FrameReader, Outgoing};
use crate::tls::records::Sealer;
use crate::tls::{Handshake, invalid};

/// A connection whose TLS handshake, if it has one, is complete.
#[derive(Debug)]
pub struct Greeting {
    socket: TcpStream,
    tls: Option<(Sealer, Decryption)>,
    pub reader: FrameReader,
}

impl Greeting {
    /// # Errors
    /// `handshake` is not complete, or does not release its keys.
    pub fn new(socket: TcpStream, handshake: Option<Handshake>) -> io::Result<Self> {
        let tls = handshake
            .map(Handshake::into_records)
            .transpose()
            .map_err(invalid)?;
        Ok(Self {
            socket,
            tls: tls.map(|(sealer, opener)| (sealer, opener.into())),
            reader: FrameReader::default(),
        })
    }

    /// Sends a frame without a payload.
    ///
    /// # Errors
    /// The connection has failed.
    pub async fn send(&mut self, head: Bytes) -> io::Result<()> {
        let Some((sealer, _)) = &mut self.tls else {
            return self.socket.write_all(&head).await;
        };
        let mut frames = Outgoing::default();
        let mut records = Vec::new();
        frames.push(Encoded {
            head,
            payload: Bytes::new(),
        });
        sealer.seal(&mut frames, usize::MAX, &mut records)?;
        self.socket.write_all(&records).await
    }

    /// Sends a last frame without a payload, and closes the connection.
    ///
    /// # Errors
    /// The connection has failed.
    pub async fn close_with(mut self, head: Bytes) -> io::Result<()> {
        self.send(head).await?;
        if let Some((sealer, _)) = self.tls {
            notify_close(&self.socket, sealer);
        }
        Ok(())
    }

    /// Waits for input, and adds it to `reader`.
    ///
    /// # Errors
    /// The connection has ended. The input that preceded the error is in `reader`, and is valid.
    pub async fn receive(&mut self) -> Result<(), ReceiveError> {
        let Self {
            socket,
            tls,
            reader,
        } = self;
        // The caller wants to see a header before its payload is read, so a frame is split off only
        // to make room.
        let mut drain = |reader: &mut FrameReader| {
            if reader.space().has_remaining_mut() {
                Ok(())
            } else {
                reader.split_ahead()
            }
        };
        let bytes = match tls {
            Some((_, tls)) => {
                std::future::poll_fn(|cx| tls.poll_read(cx, socket, reader, &mut drain)).await?
            }
            None => socket.read_buf(&mut reader.space()).await?,
        };
        if bytes == 0 {
            Err(ReceiveError::Closed)
        } else {
            Ok(())
        }
    }

    /// # Errors
    /// A system error.
    pub fn into_wire(self) -> io::Result<Wire> {
        Ok(Wire {
            socket: self.socket.into_std()?,
            tls: self.tls.map(Box::new),
            reader: self.reader,
        })
    }
}
