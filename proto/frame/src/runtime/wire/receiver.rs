//! The receiving half of a data connection.

use std::cell::RefCell;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};

use bytes::BufMut;
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};
use tokio::net::tcp::OwnedReadHalf;

use crate::frame::{FrameError, FrameReader};
use crate::runtime::socket;
use crate::runtime::workers::{self, Job, MAX_JOB_BYTES, MIN_JOB_BYTES};
use crate::tls::records::{MAX_RECORD_BYTES, Opener, Plaintext};

/// The size of a read under TLS.
const CIPHERTEXT_BYTES: usize = 128 << 10;

thread_local! {
    /// Every read is decrypted at once, so a thread's connections share one buffer. An incomplete
    /// record precedes the read.
    static CIPHERTEXT: RefCell<Vec<u8>> = RefCell::new(vec![0; MAX_RECORD_BYTES + CIPHERTEXT_BYTES]);
}

/// [`FrameReader::request`] or [`FrameReader::reply`].
type Parse<T> = fn(&mut FrameReader) -> Result<Option<T>, FrameError>;
type ReadJob = Job<(Box<Input>, Result<(), ReceiveError>)>;
/// Removes the complete frames from a reader, so that it has room again.
type Drain<'a> = &'a mut dyn FnMut(&mut FrameReader) -> Result<(), FrameError>;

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

/// Reads frames. A worker thread reads, decrypts and checksums large payloads.
#[derive(Debug)]
pub struct Receiver {
    /// `None` while `job` has it.
    input: Option<Box<Input>>,
    job: Option<ReadJob>,
    /// Frames that arrived with the handshake may still be buffered.
    fresh: bool,
    received: u64,
}

#[derive(Debug)]
struct Input {
    socket: OwnedReadHalf,
    tls: Option<Decryption>,
    reader: FrameReader,
    received: u64,
}

impl Receiver {
    pub(super) fn new(socket: OwnedReadHalf, tls: Option<Decryption>, reader: FrameReader) -> Self {
        Self {
            input: Some(Box::new(Input {
                socket,
                tls,
                reader,
                received: 0,
            })),
            job: None,
            fresh: true,
            received: 0,
        }
    }

    /// The bytes that were read from the socket since the handshake.
    pub fn received(&self) -> u64 {
        self.received
    }

    /// Whether input has arrived, and waits for a worker. The peer is then not silent.
    #[doc(hidden)]
    pub fn is_reading(&self) -> bool {
        self.job.is_some()
    }

    /// Waits for input, and appends the frames that it completes, which may be none. Cancellation
    /// safe.
    ///
    /// # Errors
    /// The connection has ended. The frames that preceded the error are appended, and are valid.
    pub async fn receive<T>(
        &mut self,
        parse: Parse<T>,
        frames: &mut Vec<T>,
    ) -> Result<(), ReceiveError> {
        std::future::poll_fn(|cx| self.poll_receive(cx, parse, frames)).await
    }

    /// Like [`receive`](Self::receive), but returns `None` rather than wait.
    pub async fn try_receive<T>(
        &mut self,
        parse: Parse<T>,
        frames: &mut Vec<T>,
    ) -> Option<Result<(), ReceiveError>> {
        std::future::poll_fn(|cx| match self.poll_receive(cx, parse, frames) {
            Poll::Ready(result) => Poll::Ready(Some(result)),
            Poll::Pending => Poll::Ready(None),
        })
        .await
    }

    fn poll_receive<T>(
        &mut self,
        cx: &mut Context<'_>,
        parse: Parse<T>,
        frames: &mut Vec<T>,
    ) -> Poll<Result<(), ReceiveError>> {
        self.poll_input(cx, &mut |reader| {
            while let Some(frame) = parse(reader)? {
                frames.push(frame);
            }
            Ok(())
        })
    }

    fn poll_input(&mut self, cx: &mut Context<'_>, drain: Drain) -> Poll<Result<(), ReceiveError>> {
        if let Some(input) = &mut self.input {
            if std::mem::take(&mut self.fresh) {
                drain(&mut input.reader)?;
                let Input { tls, reader, .. } = &mut **input;
                return Poll::Ready(
                    tls.as_mut()
                        .map_or(Ok(()), |tls| tls.decrypt(&mut [], reader, drain).map(drop)),
                );
            }
            ready!(input.socket.as_ref().poll_read_ready(cx))?;
            if !input.needs_worker() {
                let result = input.poll_read(cx, drain);
                self.received = input.received;
                return result;
            }
        }
        if let Some(mut input) = self.input.take() {
            self.job = Some(workers::spawn(move || {
                let result = input.read_ahead();
                (input, result)
            }));
        }
        let (input, result) =
            ready!(Pin::new(self.job.as_mut().expect("a job has the input")).poll(cx));
        self.job = None;
        self.received = input.received;
        drain(&mut self.input.insert(input).reader)?;
        Poll::Ready(result)
    }
}

impl Input {
    /// Whether the socket holds much of a large payload. An inline job would read too much for one
    /// turn of the thread.
    fn needs_worker(&self) -> bool {
        self.reader.is_bulk()
            && workers::are_in_use()
            && socket::unread(self.socket.as_ref()) >= MIN_JOB_BYTES
    }

    /// Reads until the socket is empty or the job is long enough.
    fn read_ahead(&mut self) -> Result<(), ReceiveError> {
        let end = self.received + MAX_JOB_BYTES as u64;
        let cx = &mut Context::from_waker(Waker::noop());
        while self.received < end
            && self
                .poll_read(cx, &mut FrameReader::split_ahead)?
                .is_ready()
        {}
        Ok(())
    }

    /// Tokio treats a short read as a drained socket, which saves the system call that would return
    /// `EAGAIN`.
    fn poll_read(&mut self, cx: &mut Context<'_>, drain: Drain) -> Poll<Result<(), ReceiveError>> {
        let bytes = if let Some(tls) = &mut self.tls {
            ready!(tls.poll_read(cx, &mut self.socket, &mut self.reader, drain))?
        } else {
            let bytes = ready!(pin!(self.socket.read_buf(&mut self.reader.space())).poll(cx))?;
            drain(&mut self.reader)?;
            bytes
        };
        self.received += bytes as u64;
        Poll::Ready(if bytes == 0 {
            Err(ReceiveError::Closed)
        } else {
            Ok(())
        })
    }
}

/// Reads TLS records into a [`FrameReader`].
#[derive(Debug)]
pub(super) struct Decryption {
    opener: Opener,
    /// The start of a record.
    incomplete: Vec<u8>,
}

impl From<Opener> for Decryption {
    fn from(opener: Opener) -> Self {
        Self {
            opener,
            incomplete: Vec::new(),
        }
    }
}

impl Decryption {
    /// Reads once, and returns the number of bytes that the socket gave.
    pub fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        socket: &mut (impl AsyncRead + Unpin),
        reader: &mut FrameReader,
        drain: Drain,
    ) -> Poll<Result<usize, ReceiveError>> {
        CIPHERTEXT.with_borrow_mut(|buffer| {
            let mut read = ReadBuf::new(&mut buffer[MAX_RECORD_BYTES..]);
            ready!(Pin::new(socket).poll_read(cx, &mut read))?;
            let bytes = read.filled().len();
            let carried_over = self.incomplete.len();
            let input = &mut buffer[MAX_RECORD_BYTES - carried_over..MAX_RECORD_BYTES + bytes];
            input[..carried_over].copy_from_slice(&self.incomplete);
            let used = self.decrypt(input, reader, drain)?;
            self.incomplete.clear();
            self.incomplete.extend_from_slice(&input[used..]);
            Poll::Ready(Ok(bytes))
        })
    }

    fn decrypt(
        &mut self,
        input: &mut [u8],
        reader: &mut FrameReader,
        drain: Drain,
    ) -> Result<usize, ReceiveError> {
        self.opener.open(input, &mut Frames { reader, drain })
    }
}

/// Makes frames of the plaintext.
struct Frames<'a, 'b> {
    reader: &'a mut FrameReader,
    drain: Drain<'b>,
}

impl Plaintext for Frames<'_, '_> {
    fn put(&mut self, mut bytes: &[u8]) -> Result<(), ReceiveError> {
        while !bytes.is_empty() {
            let mut space = self.reader.space();
            let (first, rest) = bytes.split_at(bytes.len().min(space.remaining_mut()));
            space.put_slice(first);
            bytes = rest;
            (self.drain)(self.reader)?;
        }
        Ok(())
    }

    fn room(&mut self, bytes: usize) -> Option<&mut [u8]> {
        self.reader.payload_room(bytes)
    }

    /// This completes no frame, so there is nothing to drain.
    fn advance(&mut self, bytes: usize) {
        self.reader.advance_payload(bytes);
    }
}
