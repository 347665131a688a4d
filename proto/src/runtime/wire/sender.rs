//! The sending half of a data connection.

use std::cell::{Cell, RefCell};
use std::io::{self, IoSlice, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use tokio::net::tcp::OwnedWriteHalf;
use tokio::time::Instant;

use super::Session;
use crate::flow::Pacer;
use crate::frame::Outgoing;
use crate::socket::{self, TcpStats};

/// The most bytes that are encrypted ahead of a write, so that they are still in the CPU's cache for it.
const ENCRYPTED_BYTES: usize = 256 << 10;

/// The connections of this process that are in [`Stall::Paced`].
static PACED: AtomicU64 = AtomicU64::new(0);

/// What the unsent bytes wait for.
#[derive(Clone, Copy, Debug)]
enum Stall {
    /// Everything has been written to the socket.
    None,
    /// The socket's buffer is full.
    Full,
    /// The pacer's window is full. It is checked again at this time, or after other tasks have run.
    Paced(Option<Instant>),
}

/// Writes frames, as fast as a [`Pacer`] allows. Times are in milliseconds.
#[derive(Debug)]
pub struct Sender {
    socket: OwnedWriteHalf,
    tls: Option<Session>,
    pacer: RefCell<Pacer>,
    stall: Cell<Stall>,
}

impl Sender {
    pub(super) fn new(now: u64, socket: OwnedWriteHalf, tls: Option<Session>) -> Self {
        let unix_ms = UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64);
        let pacer = Pacer::new(now, unix_ms, &stats_of(&socket)).into();
        Self { socket, tls, pacer, stall: Cell::new(Stall::None) }
    }

    /// Sends as much of `frames` as possible. Call it again when [`ready`](Self::ready) completes.
    ///
    /// # Errors
    /// The connection has failed.
    pub fn send(&self, now: u64, frames: &mut Outgoing) -> io::Result<()> {
        let mut pacer = self.pacer.borrow_mut();
        let mut tls = self.tls.as_ref().map(|tls| tls.borrow_mut());
        let stall = loop {
            if frames.is_empty() && !tls.as_ref().is_some_and(|tls| tls.wants_write()) {
                break Stall::None;
            }
            let mut room = pacer.allowance(now, self.sharers());
            if pacer.needs_stats(now) {
                pacer.observe(now, &stats_of(&self.socket), self.sharers());
                room = pacer.allowance(now, self.sharers());
            }
            if room == 0 {
                let pause = Duration::from_millis(pacer.retry_ms(now));
                break Stall::Paced((!pause.is_zero()).then(|| Instant::now() + pause));
            }
            let mut socket = Limited { socket: &self.socket, room: usize::try_from(room).unwrap_or(usize::MAX) };
            let written = match &mut tls {
                None => frames.write_with(|slices| socket.write_vectored(slices)),
                Some(tls) => {
                    // One call for many frames packs them into full records.
                    tls.set_buffer_limit(Some(socket.room.min(ENCRYPTED_BYTES)));
                    frames.write_with(|slices| tls.writer().write_vectored(slices))?;
                    tls.write_tls(&mut socket)
                }
            };
            match written {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(bytes) => pacer.on_sent(now, bytes as u64),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break Stall::Full,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        };
        self.set_stall(stall);
        Ok(())
    }

    /// Whether the last [`send`](Self::send) left bytes unsent.
    pub fn is_stalled(&self) -> bool {
        !matches!(self.stall.get(), Stall::None)
    }

    /// Waits until another [`send`](Self::send) may make progress. Never completes unless the sender is stalled.
    /// Cancellation safe.
    pub async fn ready(&self) {
        match self.stall.get() {
            Stall::None => std::future::pending().await,
            // The next write reports the error.
            Stall::Full => _ = self.socket.writable().await,
            Stall::Paced(Some(at)) => tokio::time::sleep_until(at).await,
            Stall::Paced(None) => {
                // The peer may be waiting for this CPU.
                std::thread::yield_now();
                tokio::task::yield_now().await;
            }
        }
    }

    /// Reads TCP's statistics, which also updates [`acknowledged`](Self::acknowledged).
    pub fn stats(&self, now: u64) -> TcpStats {
        let stats = stats_of(&self.socket);
        self.pacer.borrow_mut().observe(now, &stats, self.sharers());
        stats
    }

    /// The bytes that were written to the socket since the handshake.
    pub fn sent(&self) -> u64 {
        self.pacer.borrow().sent()
    }

    /// How many of them the peer's TCP is known to have acknowledged.
    pub fn acknowledged(&self) -> u64 {
        self.pacer.borrow().acknowledged()
    }

    fn sharers(&self) -> u64 {
        PACED.load(Ordering::Relaxed) + u64::from(!matches!(self.stall.get(), Stall::Paced(_)))
    }

    fn set_stall(&self, stall: Stall) {
        match (self.stall.replace(stall), stall) {
            (Stall::Paced(_), Stall::Paced(_)) => {}
            (_, Stall::Paced(_)) => _ = PACED.fetch_add(1, Ordering::Relaxed),
            (Stall::Paced(_), _) => _ = PACED.fetch_sub(1, Ordering::Relaxed),
            _ => {}
        }
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.set_stall(Stall::None);
    }
}

/// Where the kernel reports nothing, everything counts as acknowledged, so the pacer does not limit the connection.
fn stats_of(socket: &OwnedWriteHalf) -> TcpStats {
    socket::stats(socket.as_ref()).unwrap_or_default()
}

/// A socket that accepts at most `room` bytes in a write.
struct Limited<'a> {
    socket: &'a OwnedWriteHalf,
    room: usize,
}

impl Write for Limited<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        if slices.iter().map(|slice| slice.len()).sum::<usize>() <= self.room {
            return self.socket.try_write_vectored(slices);
        }
        let clipped = slices.iter().scan(self.room, |room, slice| {
            let bytes = slice.len().min(*room);
            *room -= bytes;
            Some(IoSlice::new(&slice[..bytes]))
        });
        self.socket.try_write_vectored(&clipped.collect::<Vec<_>>())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
