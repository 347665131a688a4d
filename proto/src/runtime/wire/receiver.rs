//! The receiving half of a data connection.

use std::cell::RefCell;
use std::io::{self, BufRead};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::BufMut;
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};
use tokio::net::tcp::OwnedReadHalf;

use super::Session;
use crate::frame::{FrameError, FrameReader};

/// The size of a read under TLS. Left to itself, rustls makes a system call for every 4 KiB.
const CIPHERTEXT_BYTES: usize = 128 << 10;

thread_local! {
    /// Every read is decrypted at once, so a thread's connections share one buffer.
    static CIPHERTEXT: RefCell<Vec<u8>> = RefCell::new(vec![0; CIPHERTEXT_BYTES]);
}

/// [`FrameReader::request`] or [`FrameReader::reply`].
type Parse<T> = fn(&mut FrameReader) -> Result<Option<T>, FrameError>;

/// Why nothing more can be received.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("invalid frame: {0}")]
    Frame(#[from] FrameError),
    #[error("TLS: {0}")]
    Tls(#[from] rustls::Error),
    #[error("the peer closed the connection")]
    Closed,
}

/// Reads frames.
#[derive(Debug)]
pub struct Receiver {
    socket: OwnedReadHalf,
    tls: Option<Session>,
    reader: FrameReader,
    /// Frames that arrived with the handshake may still be buffered.
    fresh: bool,
    received: u64,
}

impl Receiver {
    pub(super) fn new(socket: OwnedReadHalf, tls: Option<Session>, reader: FrameReader) -> Self {
        Self { socket, tls, reader, fresh: true, received: 0 }
    }

    /// The bytes that were read from the socket since the handshake.
    pub fn received(&self) -> u64 {
        self.received
    }

    /// Waits for input, and appends the frames that it completes, which may be none. Cancellation safe.
    ///
    /// # Errors
    /// The connection has ended. The frames that preceded the error are appended, and are valid.
    pub async fn receive<T>(&mut self, parse: Parse<T>, frames: &mut Vec<T>) -> Result<(), ReceiveError> {
        std::future::poll_fn(|cx| self.poll_receive(cx, parse, frames)).await
    }

    /// Like [`receive`](Self::receive), but returns `None` rather than wait.
    pub async fn try_receive<T>(&mut self, parse: Parse<T>, frames: &mut Vec<T>) -> Option<Result<(), ReceiveError>> {
        std::future::poll_fn(|cx| match self.poll_receive(cx, parse, frames) {
            Poll::Ready(result) => Poll::Ready(Some(result)),
            Poll::Pending => Poll::Ready(None),
        })
        .await
    }

    /// Tokio treats a short read as a drained socket, which saves the system call that would return `EAGAIN`.
    fn poll_receive<T>(
        &mut self,
        cx: &mut Context<'_>,
        parse: Parse<T>,
        frames: &mut Vec<T>,
    ) -> Poll<Result<(), ReceiveError>> {
        let Self { socket, tls, reader, fresh, received } = self;
        let mut parse_all = |reader: &mut FrameReader| {
            while let Some(frame) = parse(reader)? {
                frames.push(frame);
            }
            Ok::<_, FrameError>(())
        };
        if std::mem::take(fresh) {
            parse_all(reader)?;
            return Poll::Ready(
                tls.as_ref().map_or(Ok(()), |tls| decrypt(&mut tls.borrow_mut(), &[], reader, parse_all)),
            );
        }
        let bytes = match tls {
            None => {
                let bytes = ready!(pin!(socket.read_buf(&mut reader.space())).poll(cx))?;
                parse_all(reader)?;
                bytes
            }
            Some(tls) => ready!(CIPHERTEXT.with_borrow_mut(|buffer| {
                let mut buffer = ReadBuf::new(buffer);
                ready!(Pin::new(socket).poll_read(cx, &mut buffer))?;
                let decrypted = decrypt(&mut tls.borrow_mut(), buffer.filled(), reader, parse_all);
                Poll::Ready(decrypted.map(|()| buffer.filled().len()))
            }))?,
        };
        *received += bytes as u64;
        Poll::Ready(if bytes == 0 { Err(ReceiveError::Closed) } else { Ok(()) })
    }
}

/// Passes all of `ciphertext` through the session and into `reader`.
fn decrypt(
    session: &mut rustls::Connection,
    mut ciphertext: &[u8],
    reader: &mut FrameReader,
    mut parse_all: impl FnMut(&mut FrameReader) -> Result<(), FrameError>,
) -> Result<(), ReceiveError> {
    loop {
        let state = session.process_new_packets()?;
        let mut left = state.plaintext_bytes_to_read();
        while left > 0 {
            let (mut plaintext, mut space) = (session.reader(), reader.space());
            let chunk = plaintext.fill_buf()?;
            let bytes = chunk.len().min(space.remaining_mut());
            space.put_slice(&chunk[..bytes]);
            plaintext.consume(bytes);
            left -= bytes;
            parse_all(reader)?;
        }
        if state.peer_has_closed() {
            return Err(ReceiveError::Closed);
        }
        if ciphertext.is_empty() {
            return Ok(());
        }
        session.read_tls(&mut ciphertext)?;
    }
}
