//! The `Events` gRPC service.

use proto::pb::events_server::Events;

use super::*;

#[tonic::async_trait]
impl Events for Services {}
