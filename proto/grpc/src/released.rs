//! Released functions that the product no longer calls. They carry no code and no next step.

use proto_cluster::cluster::Refusal;
use proto_tls::status::grpc_code;

use crate::pb;

/// Converts a refusal to a gRPC status, with the structured refusal in the details and its text as
/// the message.
pub fn refusal_to_status(refusal: Refusal) -> tonic::Status {
    let code = grpc_code(&refusal);
    let message = refusal.to_string();
    let details = prost::Message::encode_to_vec(&pb::Refusal::from(refusal));
    tonic::Status::with_details(code, message, details.into())
}

/// The refusal in a gRPC status; `None` for other errors, such as transport errors.
pub fn status_to_refusal(status: &tonic::Status) -> Option<Refusal> {
    if status.details().is_empty() {
        return None;
    }
    let refusal: pb::Refusal = prost::Message::decode(status.details()).ok()?;
    refusal.try_into().ok()
}
