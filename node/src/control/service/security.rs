//! The `Security` gRPC service.

use proto::pb::security_server::Security;

use super::*;

#[tonic::async_trait]
impl Security for Services {}
