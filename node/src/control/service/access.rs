//! The `Access` gRPC service.

use proto::pb::access_server::Access;

use super::*;

#[tonic::async_trait]
impl Access for Services {}
