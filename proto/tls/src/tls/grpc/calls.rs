//! The methods that this crate calls. The generated clients are in `proto_grpc`, which the data
//! path does not depend on.

use proto_messages::pb::{Certificates, RenewRequest, Segment};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

/// The caller's end of a tunnel.
pub(super) const CALL: &str = "/md99.v1.Remote/Call";
/// The gateway's end of a tunnel.
pub(super) const ANSWER: &str = "/md99.v1.Remote/Answer";

async fn ready(channel: Channel) -> Result<Grpc<Channel>, Status> {
    let mut client = Grpc::new(channel);
    client
        .ready()
        .await
        .map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
    Ok(client)
}

pub(super) async fn renew(node: Channel, request: RenewRequest) -> Result<Certificates, Status> {
    let path = PathAndQuery::from_static("/md99.v1.Credentials/Renew");
    let reply = ready(node)
        .await?
        .unary(Request::new(request), path, ProstCodec::default())
        .await?;
    Ok(reply.into_inner())
}

/// The request has no fields, and the caller needs none of the reply's.
pub(super) async fn confirm_certificate(member: Channel) -> Result<(), Status> {
    let path = PathAndQuery::from_static("/md99.v1.Rotation/ConfirmCertificate");
    ready(member)
        .await?
        .unary(Request::new(()), path, ProstCodec::<(), ()>::default())
        .await?;
    Ok(())
}

/// Opens one end of a tunnel. `method` is [`CALL`] or [`ANSWER`].
pub(super) async fn open_tunnel(
    member: Channel,
    method: &'static str,
    request: Request<ReceiverStream<Segment>>,
) -> Result<Streaming<Segment>, Status> {
    let path = PathAndQuery::from_static(method);
    let reply = ready(member)
        .await?
        .streaming(request, path, ProstCodec::default())
        .await?;
    Ok(reply.into_inner())
}
