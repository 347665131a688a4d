//! A queue with its socket.

use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::task::{Context, Poll, ready};

use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use crate::command::{Completion, Status, Submission};
use crate::connect::Connect;
use crate::queue::{Fatal, Queue};

/// Why a connection is unusable.
#[derive(Debug, thiserror::Error)]
pub(super) enum Broken {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Fatal(#[from] Fatal),
}

pub(super) struct Connection {
    pub stream: TcpStream,
    pub queue: Queue,
}

impl Connection {
    /// Reads once.
    pub(super) fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(segment) = self.queue.segment()
            && ready!(segment.poll_worker(&self.stream, cx))?
        {
            return Poll::Ready(Ok(()));
        }
        let mut space = self.queue.space();
        let len = ready!(pin!(self.stream.read_buf(&mut space)).poll(cx))?;
        Poll::Ready(if len == 0 {
            Err(io::ErrorKind::UnexpectedEof.into())
        } else {
            Ok(())
        })
    }

    /// Writes as much as the socket accepts. Returns whether anything was written.
    pub(super) fn write(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        self.queue.outbox().write_to(&mut self.stream, cx)
    }

    /// Writes everything that is queued. Cancellation safe.
    pub(super) async fn flush(&mut self) -> io::Result<()> {
        poll_fn(|cx| {
            self.write(cx)?;
            if self.queue.unsent() == 0 {
                Poll::Ready(Ok(()))
            } else {
                Poll::Pending
            }
        })
        .await
    }

    /// Writes everything that is queued, and waits for the next command. Cancellation safe.
    pub(super) async fn next(&mut self) -> Result<Submission, Broken> {
        loop {
            self.flush().await?;
            match self.queue.receive() {
                Ok(Some(submission)) => return Ok(submission),
                Ok(None) => self.flush().await?,
                Err(fatal) => {
                    self.flush().await?;
                    return Err(fatal.into());
                }
            }
            poll_fn(|cx| self.poll_read(cx)).await?;
        }
    }

    /// Fails a command, or both commands of a fused operation.
    pub(super) fn fail(&mut self, submission: &Submission, status: Status) {
        for id in submission.ids() {
            self.queue.complete(Completion::new(id, status));
        }
    }
}

/// An authenticated connection on its way to the volume's thread, which sends what is left of its
/// handshake.
pub(super) struct Connected {
    pub connect: Connect,
    pub peer: SocketAddr,
    /// The address that the host has connected to.
    pub local: IpAddr,
    stream: std::net::TcpStream,
    queue: Queue,
}

impl Connected {
    pub(super) fn new(
        connection: Connection,
        connect: Connect,
        peer: SocketAddr,
    ) -> io::Result<Self> {
        let local = connection.stream.local_addr()?.ip().to_canonical();
        Ok(Self {
            connect,
            peer,
            local,
            stream: connection.stream.into_std()?,
            queue: connection.queue,
        })
    }

    /// Registers the socket with this thread, and lifts the limits of the handshake.
    pub(super) fn open(mut self) -> io::Result<Connection> {
        if self.connect.queue == 0 {
            self.queue.open_admin();
        } else {
            self.queue.open_io(self.connect.entries);
        }
        Ok(Connection {
            stream: TcpStream::from_std(self.stream)?,
            queue: self.queue,
        })
    }
}
