//! The `Remote` gRPC service.

use proto::pb::remote_server::Remote;

use super::*;

#[tonic::async_trait]
impl Remote for Services {}
