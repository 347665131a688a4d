//! The data of one PDU, on its way from the socket into its command's buffer.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::buf::Limit;
use bytes::{Buf, BufMut, BytesMut};
use proto_frame::runtime::workers::{self, Job, MIN_JOB_BYTES};
use tokio::net::TcpStream;

/// If at least this many bytes are missing, they are read straight into their destination.
const DIRECT_READ: usize = 4 << 10;

/// A data segment that is arriving. A worker thread reads a large one, and computes its digest.
#[derive(Default)]
pub struct Segment {
    /// Empty while `job` has it.
    data: Data,
    job: Option<Job<(Data, io::Result<()>)>>,
}

/// A buffer that the segment fills from `start` to `end`.
#[derive(Default)]
struct Data {
    bytes: Vec<u8>,
    start: usize,
    end: usize,
    /// Set if the connection has data digests.
    digest: Option<PartialDigest>,
}

/// The CRC32C of a segment's bytes up to `position` in its buffer.
#[derive(Clone, Copy)]
struct PartialDigest {
    position: usize,
    crc: u32,
}

impl Segment {
    /// Expects `len` bytes, which are appended to `destination`.
    pub fn new(destination: Vec<u8>, len: usize, has_digest: bool) -> Self {
        let start = destination.len();
        let data = Data {
            bytes: destination,
            start,
            end: start + len,
            digest: has_digest.then_some(PartialDigest {
                position: start,
                crc: 0,
            }),
        };
        Self { data, job: None }
    }

    /// The buffer for the next read, unless too little is missing. The connection's read buffer
    /// must be empty.
    pub fn space(&mut self) -> Option<Limit<&mut (dyn BufMut + Send)>> {
        let missing = Some(self.data.missing()).filter(|missing| *missing >= DIRECT_READ)?;
        self.data.bytes.reserve(missing);
        Some((&mut self.data.bytes as &mut (dyn BufMut + Send)).limit(missing))
    }

    /// Takes the segment's bytes from the connection's read buffer. Returns whether the segment is
    /// complete.
    pub fn fill(&mut self, buffer: &mut BytesMut) -> bool {
        let here = buffer.len().min(self.data.missing());
        self.data.bytes.extend_from_slice(&buffer[..here]);
        buffer.advance(here);
        self.job.is_none() && self.data.missing() == 0
    }

    /// Returns a complete segment's destination, the segment's position in it, and its CRC32C if it
    /// has a digest.
    pub fn finish(&mut self) -> (Vec<u8>, usize, Option<u32>) {
        let mut data = std::mem::take(&mut self.data);
        data.update_digest();
        (data.bytes, data.start, data.digest.map(|digest| digest.crc))
    }

    /// Lets a worker read, if the socket holds much of a large segment. Returns false if the caller
    /// is to read instead. The connection's read buffer must be empty.
    ///
    /// # Errors
    /// The connection is lost.
    pub fn poll_worker(
        &mut self,
        stream: &TcpStream,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<bool>> {
        if workers::take(self.data.end - self.data.start)
            && self.data.missing() >= MIN_JOB_BYTES
            && workers::are_in_use()
        {
            ready!(stream.poll_read_ready(cx))?;
            if proto_frame::runtime::socket::unread(stream) >= MIN_JOB_BYTES
                && let Ok(socket) = stream.as_fd().try_clone_to_owned()
            {
                let mut data = std::mem::take(&mut self.data);
                self.job = Some(workers::spawn(move || {
                    let result = data.read_from(&socket);
                    (data, result)
                }));
            }
        }
        let Some(job) = &mut self.job else {
            return Poll::Ready(Ok(false));
        };
        let (data, result) = ready!(Pin::new(job).poll(cx));
        *self = Self { data, job: None };
        Poll::Ready(result.map(|()| true))
    }
}

impl Data {
    fn missing(&self) -> usize {
        self.end - self.bytes.len()
    }

    fn update_digest(&mut self) {
        if let Some(PartialDigest { position, crc }) = self.digest {
            self.digest = Some(PartialDigest {
                position: self.bytes.len(),
                crc: crc32c::crc32c_append(crc, &self.bytes[position..]),
            });
        }
    }

    /// Reads until the segment is complete or the socket is empty.
    fn read_from(&mut self, socket: &OwnedFd) -> io::Result<()> {
        while let missing @ 1.. = self.missing() {
            match proto_frame::runtime::socket::append(socket, &mut self.bytes, missing) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(_) => self.update_digest(),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
