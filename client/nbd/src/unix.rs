//! A Unix socket that asks for write events only while it is full. The kernel reports one each time
//! the client has read a reply, which would wake the thread once more per request.

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};

pub(crate) struct Unix {
    socket: AsyncFd<UnixStream>,
    /// A second descriptor of the socket, while a write waits.
    full: Option<AsyncFd<UnixStream>>,
}

#[expect(
    deprecated,
    reason = "the replacement is unsafe, because of types that change their descriptor; a UnixStream does not"
)]
fn watch(socket: UnixStream, interest: Interest) -> io::Result<AsyncFd<UnixStream>> {
    AsyncFd::with_interest(socket, interest)
}

impl Unix {
    pub fn new(socket: tokio::net::UnixStream) -> io::Result<Self> {
        Ok(Self {
            socket: watch(socket.into_std()?, Interest::READABLE)?,
            full: None,
        })
    }
}

impl AsyncRead for Unix {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            let mut readiness = ready!(self.socket.poll_read_ready(cx))?;
            let Ok(read) =
                readiness.try_io(|socket| socket.get_ref().read(buffer.initialize_unfilled()))
            else {
                continue;
            };
            let bytes = read?;
            // A short read has drained the socket.
            if (1..buffer.remaining()).contains(&bytes) {
                readiness.clear_ready();
            }
            buffer.advance(bytes);
            return Poll::Ready(Ok(()));
        }
    }
}

impl AsyncWrite for Unix {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice],
    ) -> Poll<io::Result<usize>> {
        let Self { socket, full } = self.get_mut();
        loop {
            if let Some(full) = full {
                let mut readiness = ready!(full.poll_write_ready(cx))?;
                match readiness.try_io(|full| full.get_ref().write_vectored(parts)) {
                    Ok(written) => return Poll::Ready(written),
                    Err(_) => continue,
                }
            }
            match socket.get_ref().write_vectored(parts) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    *full = Some(watch(socket.get_ref().try_clone()?, Interest::WRITABLE)?);
                }
                written => return Poll::Ready(written),
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// The connection flushes when it has no more replies.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().full = None;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.socket.get_ref().shutdown(Shutdown::Write))
    }
}
