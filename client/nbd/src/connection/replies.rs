//! Writes a connection's replies in the order of their completion.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::AsyncWrite;

use super::Socket;
use crate::RequestError;
use crate::reply::{self, Answer};

pub(super) struct Reply {
    pub(super) cookie: u64,
    pub(super) slots: u32,
    pub(super) result: Result<Answer, RequestError>,
}

#[derive(Default)]
pub(super) struct Replies {
    is_structured: bool,
    /// The slots bound this queue (R11).
    waiting: VecDeque<Reply>,
    /// The slots of the reply that is being written.
    current: Option<u32>,
    /// What is left of that reply. All replies share the buffer for the head.
    head: Vec<u8>,
    data: std::vec::IntoIter<Bytes>,
    /// The bytes that are written of the head, or else of the first piece of data.
    written: usize,
    needs_flush: bool,
}

impl Replies {
    pub(super) fn new(is_structured: bool) -> Self {
        Self {
            is_structured,
            ..Self::default()
        }
    }

    pub(super) fn push(&mut self, reply: Reply) {
        self.waiting.push_back(reply);
    }

    /// Writes all replies, and then flushes once. Returns each reply's slots when the socket has
    /// taken it.
    pub(super) fn poll_send(
        &mut self,
        socket: &mut Socket,
        cx: &mut Context<'_>,
        free_slots: &mut u32,
    ) -> Poll<io::Result<()>> {
        while let Some(slots) = self.current.or_else(|| self.encode_next()) {
            while !self.head.is_empty() {
                // A large piece bypasses the buffer, and must not leave its head to a system call
                // of its own.
                let piece = self
                    .data
                    .as_slice()
                    .first()
                    .map(|piece| &piece[..])
                    .unwrap_or_default();
                let slices = [
                    IoSlice::new(&self.head[self.written..]),
                    IoSlice::new(piece),
                ];
                match ready!(Pin::new(&mut *socket).poll_write_vectored(cx, &slices))? {
                    0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                    len => self.written += len,
                }
                if self.written >= self.head.len() {
                    self.written -= self.head.len();
                    self.head.clear();
                }
            }
            while let Some(piece) = self.data.as_slice().first() {
                ready!(poll_write_all(socket, cx, piece, &mut self.written))?;
                self.data.next();
            }
            self.current = None;
            self.needs_flush = true;
            *free_slots += slots;
        }
        if self.needs_flush {
            ready!(Pin::new(socket).poll_flush(cx))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }

    /// Makes the oldest waiting reply the current one, and returns its slots.
    fn encode_next(&mut self) -> Option<u32> {
        let Reply {
            cookie,
            slots,
            result,
        } = self.waiting.pop_front()?;
        self.data = reply::encode(cookie, result, self.is_structured, &mut self.head).into_iter();
        self.current = Some(slots);
        self.current
    }
}

/// Writes the rest of `bytes`, from `written` on. Resets `written` when the socket has taken all of
/// them.
fn poll_write_all(
    socket: &mut Socket,
    cx: &mut Context<'_>,
    bytes: &[u8],
    written: &mut usize,
) -> Poll<io::Result<()>> {
    while *written < bytes.len() {
        match ready!(Pin::new(&mut *socket).poll_write(cx, &bytes[*written..]))? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            len => *written += len,
        }
    }
    *written = 0;
    Poll::Ready(Ok(()))
}
