//! Reads a connection's requests, as far as its slots allow.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use proto_frame::runtime::buffer;
use tokio::io::{AsyncBufRead, AsyncRead, ReadBuf};

use super::Socket;
use crate::ConnectionError;
use crate::request::{HEADER_BYTES, Header};

#[derive(Default)]
pub(super) struct Requests {
    header_bytes: [u8; HEADER_BYTES],
    /// The request that waits for its slots or its payload.
    header: Option<Header>,
    /// Set once that request has its slots.
    payload: Option<Vec<u8>>,
    /// The bytes that have arrived of the header or the payload.
    filled: usize,
    is_disconnected: bool,
}

impl Requests {
    /// Whether the client has sent `NBD_CMD_DISC`.
    pub(super) fn is_disconnected(&self) -> bool {
        self.is_disconnected
    }

    pub(super) fn awaits_slots(&self) -> bool {
        self.header.is_some() && self.payload.is_none()
    }

    /// Returns the next request with its payload, and deducts its slots. Returns `None` after a
    /// disconnect, and while the request [awaits slots](Self::awaits_slots).
    pub(super) fn poll_next(
        &mut self,
        socket: &mut Socket,
        cx: &mut Context<'_>,
        free_slots: &mut u32,
    ) -> Poll<Result<Option<(Header, Bytes)>, ConnectionError>> {
        if self.header.is_none() && !self.is_disconnected {
            ready!(poll_fill(
                socket,
                cx,
                &mut self.header_bytes,
                &mut self.filled
            ))?;
            let header = Header::parse(&self.header_bytes)?;
            self.is_disconnected = header.is_disconnect();
            if !self.is_disconnected {
                self.header = Some(header);
            }
        }
        let Some(header) = self.header else {
            return Poll::Ready(Ok(None));
        };
        let payload = match &mut self.payload {
            Some(payload) => payload,
            None if header.slots() > *free_slots => return Poll::Ready(Ok(None)),
            payload @ None => {
                *free_slots -= header.slots();
                let len = header.payload_bytes();
                // A payload that has already arrived needs no initialised buffer.
                if let Some(payload) = take_buffered(socket, len) {
                    self.header = None;
                    return Poll::Ready(Ok(Some((header, payload))));
                }
                payload.insert(buffer::take_filled(len))
            }
        };
        ready!(poll_fill(socket, cx, payload, &mut self.filled))?;
        Poll::Ready(Ok(self
            .header
            .take()
            .zip(self.payload.take().map(buffer::freeze))))
    }
}

/// The next `len` bytes, if the socket's buffer holds all of them.
fn take_buffered(socket: &mut Socket, len: usize) -> Option<Bytes> {
    if len == 0 {
        return Some(Bytes::new());
    }
    let buffered = socket.buffer().get(..len)?;
    let mut payload = buffer::take(len);
    payload.extend_from_slice(buffered);
    Pin::new(socket).consume(len);
    Some(buffer::freeze(payload))
}

/// Reads the rest of `bytes`, from `filled` on. Resets `filled` when they are complete.
fn poll_fill(
    socket: &mut Socket,
    cx: &mut Context<'_>,
    bytes: &mut [u8],
    filled: &mut usize,
) -> Poll<io::Result<()>> {
    while *filled < bytes.len() {
        let mut rest = ReadBuf::new(&mut bytes[*filled..]);
        ready!(Pin::new(&mut *socket).poll_read(cx, &mut rest))?;
        if rest.filled().is_empty() {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }
        *filled += rest.filled().len();
    }
    *filled = 0;
    Poll::Ready(Ok(()))
}
