//! The `Support` service, which members and gateways share. A report describes the process and its
//! log, so the program supplies its source once per process.

use std::sync::OnceLock;

use tonic::codegen::BoxFuture;
use tonic::{Request, Response, Status};

use crate::pb::support_server::{Support, SupportServer};
use crate::pb::{SupportReport, SupportRequest};

pub type Source = Box<dyn Fn(SupportRequest) -> BoxFuture<SupportReport, Status> + Send + Sync>;

static SOURCE: OnceLock<Source> = OnceLock::new();

/// Sets the source of this process's reports. Only the first call has an effect.
pub fn set_source(source: Source) {
    _ = SOURCE.set(source);
}

pub struct Service;

pub fn server() -> SupportServer<Service> {
    SupportServer::new(Service)
}

#[tonic::async_trait]
impl Support for Service {
    async fn collect(
        &self,
        request: Request<SupportRequest>,
    ) -> Result<Response<SupportReport>, Status> {
        let source = SOURCE
            .get()
            .ok_or_else(|| Status::failed_precondition("its program offers no report"))?;
        source(request.into_inner()).await.map(Response::new)
    }
}
