//! The `Reservations` gRPC service.

use proto::pb::reservations_server::Reservations;

use super::*;

#[tonic::async_trait]
impl Reservations for Services {}
