//! The `Partners` gRPC service.

use proto::pb::partners_server::Partners;

use super::*;

#[tonic::async_trait]
impl Partners for Services {}
