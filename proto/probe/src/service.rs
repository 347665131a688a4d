//! The `Probes` gRPC service, which members and gateways share.

use std::collections::BTreeSet;

use proto_base::id::ClusterId;
use proto_cluster::json::to_document;
use proto_cluster::network::Endpoint;
use proto_grpc::pb::probes_server::{Probes, ProbesServer};
use proto_grpc::pb::{CLUSTER_HEADER, ProbeReply, ProbeRequest};
use proto_tls::tls::policy::Callers;
use proto_tls::tls::{Denied, caller, unix_ms};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use crate::Prober;
use crate::path::{Path, measure_all};

/// A larger request is refused.
const MAX_REQUEST_BYTES: usize = 256 << 10;
/// Further requests are refused while this many run.
const MAX_CHECKS: usize = 8;

static CHECKS: Semaphore = Semaphore::const_new(MAX_CHECKS);

/// A request that the members of any other cluster refuse.
pub fn addressed<T>(cluster: ClusterId, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let id = cluster.to_string().parse().expect("a UUID is ASCII");
    request.metadata_mut().insert(CLUSTER_HEADER, id);
    request
}

impl Prober {
    pub fn server(self) -> ProbesServer<Self> {
        ProbesServer::new(self).max_decoding_message_size(MAX_REQUEST_BYTES)
    }
}

#[tonic::async_trait]
impl Probes for Prober {
    async fn probe(&self, request: Request<ProbeRequest>) -> Result<Response<ProbeReply>, Status> {
        let sender = caller(&request);
        let ProbeRequest {
            from,
            to,
            bandwidth,
        } = request.into_inner();
        if bandwidth && !Callers::Admins.include(&sender) {
            let action = "measure the bandwidth, which needs an admin identity";
            return Err(Denied::forbidden(&sender, action).into());
        }
        if bandwidth && to.len() != 1 {
            return Err(Status::invalid_argument(
                "the bandwidth is measured to one daemon at a time",
            ));
        }
        if from != self.own.path() {
            let why = format!("{} answers at its address", self.own);
            return Err(Status::failed_precondition(why));
        }
        let view = (self.view)()
            .ok_or_else(|| Status::unavailable("it has not reached the cluster yet"))?;
        let _turn = CHECKS
            .try_acquire()
            .map_err(|_| Status::resource_exhausted("it is busy with other checks"))?;
        let wanted = BTreeSet::from_iter(to);
        let mut endpoints = Endpoint::probed_by(&view, &self.own);
        endpoints.retain(|endpoint| wanted.contains(&endpoint.daemon.path()));
        let mut found = measure_all(endpoints).await;
        // A node's data port comes last.
        if bandwidth
            && let Some(last) = found.last_mut().filter(|last| last.fault.is_none())
            && let Ok(path) = Path::open(&last.to.addr, None).await
        {
            last.bytes_per_second = path.bandwidth().await;
        }
        Ok(Response::new(ProbeReply {
            unix_ms: unix_ms(),
            measurements: to_document(&found),
        }))
    }
}
