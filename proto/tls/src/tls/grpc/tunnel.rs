//! Connections to a remote gateway, carried by gRPC streams through a member. See `remote.proto`.

use std::error::Error;
use std::io;

use proto_messages::pb::Segment;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::Streaming;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::calls;
use crate::tls::{Expect, Peer, Tls, TlsError, server_name};

/// The header that names the gateway.
pub const GATEWAY_HEADER: &str = "md99-gateway";
/// The header that names the call being answered.
pub const CALL_HEADER: &str = "md99-call";
/// The most bytes in a segment, and the segments that are queued for sending. The writer waits at
/// the limit.
const SEGMENT_BYTES: usize = 16 << 10;
const QUEUED_SEGMENTS: usize = 4;

type BoxError = Box<dyn Error + Send + Sync>;

/// A request whose body is fed from the returned sender.
fn request(
    gateway: &str,
) -> Result<
    (
        mpsc::Sender<Segment>,
        tonic::Request<ReceiverStream<Segment>>,
    ),
    BoxError,
> {
    let (sender, receiver) = mpsc::channel(QUEUED_SEGMENTS);
    let mut request = tonic::Request::new(ReceiverStream::new(receiver));
    request
        .metadata_mut()
        .insert(GATEWAY_HEADER, gateway.parse()?);
    Ok((sender, request))
}

/// Copies between a byte stream and a call until either ends.
async fn carry(
    stream: impl AsyncRead + AsyncWrite,
    outgoing: mpsc::Sender<Segment>,
    mut incoming: Streaming<Segment>,
) {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let send = async {
        loop {
            let mut data = Vec::with_capacity(SEGMENT_BYTES);
            if reader.read_buf(&mut data).await? == 0
                || outgoing.send(Segment { data }).await.is_err()
            {
                return io::Result::Ok(());
            }
        }
    };
    let receive = async {
        while let Ok(Some(segment)) = incoming.message().await {
            writer.write_all(&segment.data).await?;
        }
        io::Result::Ok(())
    };
    tokio::select! {
        _ = send => {}
        _ = receive => {}
    }
}

/// The gateway's side: connects the call `id` to `local`, a connection to its own gRPC server.
///
/// # Errors
/// If the caller has gone, or the member is unreachable.
pub async fn answer(
    member: Channel,
    gateway: &str,
    id: &str,
    local: tokio::net::TcpStream,
) -> Result<(), BoxError> {
    let (outgoing, mut request) = request(gateway)?;
    request.metadata_mut().insert(CALL_HEADER, id.parse()?);
    let incoming = calls::open_tunnel(member, calls::ANSWER, request).await?;
    carry(local, outgoing, incoming).await;
    Ok(())
}

/// The caller's side: opens a TLS connection to the gateway.
pub(super) async fn call(
    tls: &Tls,
    member: Channel,
    gateway: &str,
    expected: &Expect,
) -> Result<TlsStream<DuplexStream>, BoxError> {
    let config = tls
        .client_config()
        .ok_or("a remote gateway can only be reached with TLS")?;
    let (outgoing, request) = request(gateway)?;
    let incoming = calls::open_tunnel(member, calls::CALL, request).await?;
    let (near, far) = tokio::io::duplex(SEGMENT_BYTES);
    tokio::spawn(carry(far, outgoing, incoming));
    let stream = TlsConnector::from(config)
        .connect(server_name(), near)
        .await
        .map_err(TlsError::from)?;
    tls.check_server(&Peer::of(stream.get_ref().1), expected)
        .map_err(TlsError::Denied)?;
    Ok(stream)
}
