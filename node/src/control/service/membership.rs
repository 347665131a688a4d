//! The `Membership` gRPC service.

use proto::pb::membership_server::Membership;

use super::*;

#[tonic::async_trait]
impl Membership for Services {}
