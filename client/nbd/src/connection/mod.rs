//! Drives one connection: the handshake, and then its requests, which run concurrently.

#[cfg(test)]
mod tests;

use bytes::Bytes;
use client_block::block::BlockRequest;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use proto_frame::runtime::buffer;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, BufWriter};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_rustls::TlsAcceptor;

use crate::handshake::{self, Agreement, GREETING, Handshake, Next};
use crate::reply::{self, Answer};
use crate::request::{HEADER_BYTES, Header, Work};
use crate::{ConnectionError, Disk, Export, HANDSHAKE_TIMEOUT, RequestError, SLOTS};

/// In each direction. Small requests and replies share a system call.
const BUFFER_BYTES: usize = 64 << 10;

pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The slots bound both queues (R11).
struct Request<'a> {
    header: Header,
    payload: Bytes,
    slots: SemaphorePermit<'a>,
}

struct Reply<'a> {
    pieces: Vec<Bytes>,
    _slots: SemaphorePermit<'a>,
}

/// Serves one client until it disconnects. With `tls`, the client learns nothing before it has started TLS.
///
/// # Errors
/// The connection was lost, or the client broke the protocol. Its requests in flight are cancelled.
pub async fn serve_connection(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    disk: &dyn Disk,
    tls: Option<&TlsAcceptor>,
) -> Result<(), ConnectionError> {
    let negotiated = tokio::time::timeout(HANDSHAKE_TIMEOUT, negotiate(Box::new(stream), disk.export(), tls)).await;
    let Some((stream, agreement)) = negotiated.map_err(|_| ConnectionError::HandshakeTimeout)?? else { return Ok(()) };
    let (reader, writer) = tokio::io::split(stream);
    let slots = Semaphore::new(SLOTS as usize);
    let (requests, received) = unbounded_channel();
    let (replies, finished) = unbounded_channel();
    tokio::try_join!(
        receive(reader, &slots, requests),
        execute(disk, &agreement, received, replies),
        send(writer, finished)
    )?;
    Ok(())
}

/// Returns `None` if the client aborts. Reads are not buffered, so that no plaintext can pass for the start of the TLS stream.
async fn negotiate(
    mut stream: Box<dyn Stream>,
    export: &Export,
    tls: Option<&TlsAcceptor>,
) -> Result<Option<(Box<dyn Stream>, Agreement)>, ConnectionError> {
    stream.write_all(GREETING).await?;
    let mut handshake = Handshake::new(export, tls.is_some(), stream.read_u32().await?)?;
    loop {
        let mut header = [0; 16];
        stream.read_exact(&mut header).await?;
        let (option, len) = handshake::parse_header(&header)?;
        let (mut data, mut replies) = (vec![0; len], Vec::new());
        stream.read_exact(&mut data).await?;
        let next = handshake.step(option, &data, &mut replies)?;
        stream.write_all(&replies).await?;
        stream.flush().await?;
        match next {
            Next::Option => {}
            Next::StartTls => {
                let acceptor = tls.expect("the handshake starts TLS only if it is required");
                stream = Box::new(acceptor.accept(stream).await.map_err(ConnectionError::Tls)?);
            }
            Next::Transmit(agreement) => return Ok(Some((stream, agreement))),
            Next::Close => return Ok(None),
        }
    }
}

/// Ends at `NBD_CMD_DISC`. The other two stages then finish the earlier requests.
async fn receive<'a>(
    reader: impl AsyncRead + Unpin,
    slots: &'a Semaphore,
    requests: UnboundedSender<Request<'a>>,
) -> Result<(), ConnectionError> {
    let mut reader = BufReader::with_capacity(BUFFER_BYTES, reader);
    loop {
        let mut header = [0; HEADER_BYTES];
        reader.read_exact(&mut header).await?;
        let header = Header::parse(&header)?;
        if header.is_disconnect() {
            return Ok(());
        }
        let slots = slots.acquire_many(header.slots()).await.expect("the semaphore is never closed");
        let mut payload = buffer::take_filled(header.payload_bytes());
        reader.read_exact(&mut payload).await?;
        drop(requests.send(Request { header, payload: buffer::freeze(payload), slots }));
    }
}

async fn execute<'a>(
    disk: &dyn Disk,
    agreement: &Agreement,
    mut requests: UnboundedReceiver<Request<'a>>,
    replies: UnboundedSender<Reply<'a>>,
) -> Result<(), ConnectionError> {
    let mut in_flight = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            Some(request) = requests.recv() => in_flight.push(answer(disk, agreement, request)),
            Some(reply) = in_flight.next() => drop(replies.send(reply)),
            else => return Ok(()),
        }
    }
}

async fn answer<'a>(disk: &dyn Disk, agreement: &Agreement, request: Request<'a>) -> Reply<'a> {
    let Request { header, payload, slots } = request;
    let result = match header.check(payload, disk.export(), agreement) {
        Ok(work) => perform(disk, agreement, work).await,
        Err(error) => Err(error),
    };
    Reply { pieces: reply::encode(header.cookie, result, agreement.has_structured_replies), _slots: slots }
}

async fn perform(disk: &dyn Disk, agreement: &Agreement, work: Work) -> Result<Answer, RequestError> {
    match work {
        Work::Read { offset, len } => {
            Ok(Answer::Data { offset, pieces: disk.perform(BlockRequest::Read { offset, len }).await? })
        }
        Work::Change { request, then_flush } => {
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

async fn send(
    writer: impl AsyncWrite + Unpin,
    mut replies: UnboundedReceiver<Reply<'_>>,
) -> Result<(), ConnectionError> {
    let mut writer = BufWriter::with_capacity(BUFFER_BYTES, writer);
    while let Some(reply) = replies.recv().await {
        for piece in &reply.pieces {
            writer.write_all(piece).await?;
        }
        if replies.is_empty() {
            writer.flush().await?;
        }
    }
    Ok(writer.shutdown().await?)
}
