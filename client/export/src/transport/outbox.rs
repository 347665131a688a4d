//! A connection's output: an ordered byte queue that does not copy large payloads.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::AsyncWrite;
use tokio::net::TcpStream;

/// A payload of at most this size is copied, which is cheaper than a slice of its own.
const SMALL: usize = 512;
/// Headers are packed into buffers of this size.
const TAIL_BYTES: usize = 4096;
/// Slices per vectored write.
const SLICES: usize = 128;

/// The bytes that wait for a socket.
#[derive(Default)]
pub struct Outbox {
    queue: VecDeque<Bytes>,
    /// Headers and small payloads queued since the last large payload.
    tail: BytesMut,
    queued: u64,
    written: u64,
}

impl Outbox {
    /// Queues a copy of a few bytes.
    #[inline]
    pub fn copy(&mut self, bytes: &[u8]) {
        if self.tail.capacity() - self.tail.len() < bytes.len() {
            self.tail.reserve(TAIL_BYTES);
        }
        self.tail.extend_from_slice(bytes);
        self.queued += bytes.len() as u64;
    }

    /// Queues a payload.
    #[inline]
    pub fn push(&mut self, payload: Bytes) {
        if payload.len() <= SMALL {
            return self.copy(&payload);
        }
        self.seal();
        self.queued += payload.len() as u64;
        self.queue.push_back(payload);
    }

    fn seal(&mut self) {
        if !self.tail.is_empty() {
            self.queue.push_back(self.tail.split().freeze());
        }
    }

    /// Whether everything has been written.
    pub fn is_empty(&self) -> bool {
        self.queued == self.written
    }

    /// Bytes that wait to be written.
    pub fn pending(&self) -> u64 {
        self.queued - self.written
    }

    /// Total bytes ever queued. [`Self::written`] reaches this value when everything queued so far has been sent.
    pub fn queued(&self) -> u64 {
        self.queued
    }

    /// Total bytes ever written.
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Fills `slices` with what to write next; returns how many were filled.
    pub fn slices<'a>(&'a mut self, slices: &mut [IoSlice<'a>]) -> usize {
        self.seal();
        for (slot, bytes) in slices.iter_mut().zip(&self.queue) {
            *slot = IoSlice::new(bytes);
        }
        slices.len().min(self.queue.len())
    }

    /// Discards the first `n` bytes, which have been written.
    ///
    /// # Panics
    /// If `n` exceeds the pending bytes.
    pub fn advance(&mut self, mut n: usize) {
        self.written += n as u64;
        assert!(self.written <= self.queued, "{} bytes written of {} queued", self.written, self.queued);
        while n > 0 {
            let front = self.queue.front_mut().expect("bytes are counted");
            if n < front.len() {
                front.advance(n);
                return;
            }
            n -= front.len();
            self.queue.pop_front();
        }
    }

    /// Writes as much as the socket accepts. Returns whether anything was written. If bytes are left, the task is woken
    /// when the socket has room.
    ///
    /// # Errors
    /// The connection is lost.
    pub fn write_to(&mut self, stream: &mut TcpStream, cx: &mut Context<'_>) -> io::Result<bool> {
        let before = self.written;
        while !self.is_empty() {
            let mut slices = [IoSlice::new(&[]); SLICES];
            let n = self.slices(&mut slices);
            match Pin::new(&mut *stream).poll_write_vectored(cx, &slices[..n])? {
                Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(written) => self.advance(written),
                Poll::Pending => break,
            }
        }
        Ok(self.written > before)
    }
}
