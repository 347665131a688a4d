//! The `Healing` gRPC service.

use proto::pb::healing_server::Healing;

use super::*;

#[tonic::async_trait]
impl Healing for Services {}
