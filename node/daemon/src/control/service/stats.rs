//! A member's live statistics, for its gRPC service and for its metrics endpoint.

use std::sync::Weak;
use std::time::Duration;

use proto_cluster::stats::MemberSample;
use proto_grpc::pb::member_statistics_server::MemberStatistics;

use super::*;
use crate::control::driver::Shown;
use crate::daemon::agent::ReplicaHost;

/// How long the data threads may take to answer. A disk that hangs can block one.
const THREAD_TIMEOUT: Duration = Duration::from_secs(2);

/// What a member needs to sample its statistics.
pub(super) struct Sources {
    started: std::time::Instant,
    started_unix_ms: u64,
    /// Weak, because the replica server stops when the agent drops it.
    host: OnceLock<Weak<dyn ReplicaHost>>,
}

impl Default for Sources {
    fn default() -> Self {
        Self {
            started: std::time::Instant::now(),
            started_unix_ms: unix_ms(),
            host: OnceLock::new(),
        }
    }
}

impl Services {
    /// Records that the node's replica server has started.
    pub(crate) fn hosts(&self, host: &Arc<dyn ReplicaHost>) {
        let _ = self.sources.host.set(Arc::downgrade(host));
    }

    pub(super) fn replica_host(&self) -> Option<Arc<dyn ReplicaHost>> {
        self.sources.host.get().and_then(Weak::upgrade)
    }

    /// The member's configuration.
    pub fn config(&self) -> &NodeConfig {
        &self.config
    }

    /// When the member's process started.
    pub fn started_unix_ms(&self) -> u64 {
        self.sources.started_unix_ms
    }

    /// What the member has applied, once it has a cluster.
    pub fn shown(&self) -> Option<Shown> {
        self.formed
            .get()
            .map(|(_, handle)| handle.shown().borrow().clone())
    }

    /// The cluster's status, if this member leads and a quorum confirms it.
    pub async fn status_if_leading(&self) -> Option<ClusterStatus> {
        match self.formed.get()?.1.request(Request::Status).await {
            Ok(Reply::Status(status)) => Some(self.with_hosts(*status)),
            _ => None,
        }
    }

    /// The member's statistics.
    ///
    /// # Errors
    /// If a data thread does not answer in time.
    pub async fn sample(&self) -> Result<MemberSample, String> {
        let measuring = self.replica_host().map(|host| host.sample());
        let (pools, replicas) = match measuring {
            Some(measuring) => tokio::time::timeout(THREAD_TIMEOUT, measuring)
                .await
                .map_err(|_| "a data thread does not answer; its disk may hang")??,
            None => Default::default(),
        };
        Ok(MemberSample {
            id: self.config.id,
            name: self.config.name.clone(),
            started_unix_ms: self.sources.started_unix_ms,
            uptime_us: self.sources.started.elapsed().as_micros() as u64,
            pools,
            replicas,
            disks: self.disk_health(),
        })
    }
}

#[tonic::async_trait]
impl MemberStatistics for Services {
    async fn sample(&self, _: Rpc<pb::SampleRequest>) -> Answer<pb::MemberSample> {
        Ok(Response::new(
            Services::sample(self)
                .await
                .map_err(Status::unavailable)?
                .into(),
        ))
    }
}
