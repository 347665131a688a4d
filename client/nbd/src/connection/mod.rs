//! Drives one connection: the handshake, and then its requests, which run concurrently. On each
//! wake-up it starts every request that has arrived, and sends all replies together.

mod replies;
mod requests;
#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::Poll;

use bytes::Bytes;
use client_block::block::BlockRequest;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, BufWriter};
use tokio_rustls::TlsAcceptor;

use self::replies::{Replies, Reply};
use self::requests::Requests;
use crate::handshake::{self, Agreement, Handshake, INITIAL_HANDSHAKE, Next};
use crate::repeats::Repeats;
use crate::reply::{self, Answer};
use crate::request::{Header, Work};
use crate::{ConnectionError, Disk, Export, HANDSHAKE_TIMEOUT, RequestError, SLOTS};

/// In each direction. Small requests and replies share a system call.
const BUFFER_BYTES: usize = 64 << 10;

pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

type Socket = BufReader<BufWriter<Box<dyn Stream>>>;

/// Serves one client until it disconnects. With `tls`, the client learns nothing before it has
/// started TLS.
///
/// # Errors
/// The connection was lost, or the client broke the protocol. Its requests in flight are cancelled.
pub async fn serve_connection(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    disk: &dyn Disk,
    tls: Option<&TlsAcceptor>,
) -> Result<(), ConnectionError> {
    serve_among(Box::new(stream), disk, tls, None).await
}

/// Like [`serve_connection`]. The connections that share `repeats` may replace each other.
pub(crate) async fn serve_among(
    stream: Box<dyn Stream>,
    disk: &dyn Disk,
    tls: Option<&TlsAcceptor>,
    repeats: Option<&Mutex<Repeats>>,
) -> Result<(), ConnectionError> {
    let negotiated =
        tokio::time::timeout(HANDSHAKE_TIMEOUT, negotiate(stream, disk.export(), tls)).await;
    let Some((stream, agreement)) = negotiated.map_err(|_| ConnectionError::HandshakeTimeout)??
    else {
        return Ok(());
    };
    transmit(
        stream,
        disk,
        &agreement,
        repeats.map(Registration::new).as_ref(),
    )
    .await
}

/// A connection's entry in [`Repeats`], removed on drop.
struct Registration<'a> {
    repeats: &'a Mutex<Repeats>,
    number: u64,
}

impl<'a> Registration<'a> {
    fn new(repeats: &'a Mutex<Repeats>) -> Self {
        Self {
            repeats,
            number: lock(repeats).open(),
        }
    }

    fn admits(&self, request: &BlockRequest) -> bool {
        lock(self.repeats).admits(self.number, request)
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        lock(self.repeats).close(self.number);
    }
}

fn lock(repeats: &Mutex<Repeats>) -> MutexGuard<'_, Repeats> {
    repeats.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns `None` if the client aborts. Reads are not buffered, so that no plaintext can pass for
/// the start of the TLS stream.
async fn negotiate(
    mut stream: Box<dyn Stream>,
    export: &Export,
    tls: Option<&TlsAcceptor>,
) -> Result<Option<(Box<dyn Stream>, Agreement)>, ConnectionError> {
    stream.write_all(INITIAL_HANDSHAKE).await?;
    let mut handshake = Handshake::new(export, tls.is_some(), stream.read_u32().await?)?;
    loop {
        let mut header = [0; 16];
        stream.read_exact(&mut header).await?;
        let (option, len) = handshake::parse_header(&header)?;
        let mut data = vec![0; len];
        let mut replies = Vec::new();
        stream.read_exact(&mut data).await?;
        let next = handshake.step(option, &data, &mut replies)?;
        stream.write_all(&replies).await?;
        stream.flush().await?;
        match next {
            Next::Option => {}
            Next::StartTls => {
                let acceptor = tls.expect("the handshake starts TLS only if it is required");
                stream = Box::new(
                    acceptor
                        .accept(stream)
                        .await
                        .map_err(ConnectionError::Tls)?,
                );
            }
            Next::Transmit(agreement) => return Ok(Some((stream, agreement))),
            Next::Close => return Ok(None),
        }
    }
}

/// Serves requests until `NBD_CMD_DISC`, and then finishes the earlier ones.
///
/// Requests run concurrently, and each is answered only after the disk has completed it. A flush
/// therefore covers every write whose reply the client had received (R9). A request holds its slots
/// until the socket has taken its reply, so a client that does not read gets back-pressure (R11).
async fn transmit(
    stream: Box<dyn Stream>,
    disk: &dyn Disk,
    agreement: &Agreement,
    registration: Option<&Registration<'_>>,
) -> Result<(), ConnectionError> {
    let mut socket =
        BufReader::with_capacity(BUFFER_BYTES, BufWriter::with_capacity(BUFFER_BYTES, stream));
    let mut requests = Requests::default();
    let mut in_flight = FuturesUnordered::new();
    let mut replies = Replies::new(agreement.has_structured_replies);
    let mut free_slots = SLOTS;
    poll_fn(|cx| -> Poll<Result<(), ConnectionError>> {
        // Each request takes a slot, which bounds both loops.
        while let Poll::Ready(Some((header, payload))) =
            requests.poll_next(&mut socket, cx, &mut free_slots)?
        {
            in_flight.push(answer(disk, agreement, registration, header, payload));
        }
        while let Poll::Ready(Some(reply)) = in_flight.poll_next_unpin(cx) {
            replies.push(reply?);
        }
        let were_free = free_slots;
        let is_sent = replies
            .poll_send(&mut socket, cx, &mut free_slots)?
            .is_ready();
        if requests.is_disconnected() && in_flight.is_empty() && is_sent {
            return Poll::Ready(Ok(()));
        }
        if requests.awaits_slots() && free_slots > were_free {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    })
    .await?;
    Ok(socket.shutdown().await?)
}

/// Validates a request and performs it.
///
/// A change is checked against [`Repeats`] immediately before it goes to the disk. A late write
/// closes the connection instead, because it would overwrite newer data that its client has written
/// since reconnecting.
async fn answer(
    disk: &dyn Disk,
    agreement: &Agreement,
    registration: Option<&Registration<'_>>,
    header: Header,
    payload: Bytes,
) -> Result<Reply, ConnectionError> {
    let result = match header.check(payload, disk.export(), agreement) {
        Ok(Work::Change { request, .. }) if registration.is_some_and(|it| !it.admits(&request)) => {
            return Err(ConnectionError::LateWrite);
        }
        Ok(work) => perform(disk, agreement, work).await,
        Err(error) => Err(error),
    };
    Ok(Reply {
        cookie: header.cookie,
        slots: header.slots(),
        result,
    })
}

/// Performs a valid request. A change that needs a flush for its FUA flag completes first, because
/// a flush covers only the changes that were acknowledged before it started (R9).
async fn perform(
    disk: &dyn Disk,
    agreement: &Agreement,
    work: Work,
) -> Result<Answer, RequestError> {
    match work {
        Work::Read { offset, len } => Ok(Answer::Data {
            offset,
            pieces: disk.perform(BlockRequest::Read { offset, len }).await?,
        }),
        Work::Change {
            request,
            then_flush,
        } => {
            disk.perform(request).await?;
            if then_flush {
                disk.perform(BlockRequest::Flush).await?;
            }
            Ok(Answer::Done)
        }
        Work::Map { bytes, max_extents } => {
            let mut maps = Vec::new();
            for &context in &agreement.contexts {
                let map = disk.map(context, bytes.clone()).await?;
                maps.push((context, reply::extents(&map, &bytes, max_extents)));
            }
            Ok(Answer::Maps(maps))
        }
    }
}
