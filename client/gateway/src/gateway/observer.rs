//! Samples the statistics of a gateway's open volumes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client_block::clock::{now_ms, now_us};
use client_control::control::ControlClient;
use client_engine::volume::VolumeCommand;
use proto_cluster::cluster::{ClusterView, Reason};
use proto_cluster::stats::{ForwardingSample, GatewaySample, InitiatorSample, VolumeSample};
use proto_grpc::pb;
use proto_grpc::pb::gateway_statistics_server::GatewayStatistics;
use proto_tls::tls::Tls;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status};

use super::owner::OpenSession;
use super::{GatewayConfig, Shared};

/// How long the volumes' threads may take to answer.
const THREAD_TIMEOUT: Duration = Duration::from_secs(2);

/// Reads the state of a running gateway.
#[derive(Clone)]
pub struct Observer(pub(super) Arc<Shared>);

impl OpenSession {
    /// The volume's counters. The receiver fails if the volume closes first.
    pub(super) fn counters(&self) -> oneshot::Receiver<VolumeSample> {
        let (answer, counters) = oneshot::channel();
        let _ = self.commands.send(VolumeCommand::Sample(answer));
        counters
    }
}

impl Observer {
    /// The gateway's identity.
    pub fn tls(&self) -> &Tls {
        self.0.control.tls()
    }

    /// The metadata, once the gateway has reached the cluster.
    pub fn view(&self) -> Option<Arc<ClusterView>> {
        self.0.views.get().map(|views| views.borrow().clone())
    }

    #[doc(hidden)]
    pub fn config(&self) -> &GatewayConfig {
        &self.0.config
    }

    /// The gateway's connection to the cluster.
    #[doc(hidden)]
    pub fn control(&self) -> &ControlClient {
        &self.0.control
    }

    /// Sets what the gateway reports about its host's shutdown guard.
    #[doc(hidden)]
    pub fn set_guard_fault(&self, fault: Option<Reason>) {
        self.0.shares.guard_fault.send_replace(fault);
    }

    /// Samples every open volume.
    pub async fn sample(&self) -> GatewaySample {
        let shared = &self.0;
        let mut initiators = BTreeMap::<String, Vec<InitiatorSample>>::new();
        for session in shared
            .registry
            .sessions()
            .into_iter()
            .filter(|session| !session.ending)
        {
            initiators
                .entry(session.target.to_lowercase())
                .or_default()
                .push(InitiatorSample {
                    name: session.initiator,
                    alias: session.alias,
                    address: session.peer.to_string(),
                    read_only: session.read_only,
                    age_ms: session.since.elapsed().as_millis() as u64,
                });
        }
        let ask = |open: &OpenSession| {
            (
                open.volume.name.clone(),
                shared.lease_to_report(open),
                open.target.clone(),
                open.counters(),
            )
        };
        let asked: Vec<_> = shared.sessions().values().map(ask).collect();
        let name = shared.config.name.clone();
        let started_unix_ms = shared.started_unix_ms;
        let mut sample = GatewaySample {
            name,
            started_unix_ms,
            ..GatewaySample::default()
        };
        sample.uptime_us = now_us() - shared.started_us;
        let deadline = Instant::now() + THREAD_TIMEOUT;
        for (name, lease, target, counters) in asked {
            match timeout_at(deadline, counters).await {
                Ok(Ok(counted)) => {
                    let now = now_ms();
                    let report = lease.report(now);
                    let initiators = initiators
                        .remove(&target.to_lowercase())
                        .unwrap_or_default();
                    sample.volumes.push(VolumeSample {
                        report: report.unwrap_or_default(),
                        initiators,
                        ..counted
                    });
                }
                // The volume has closed.
                Ok(Err(_)) => {}
                Err(_) => sample.unresponsive.push(name),
            }
        }
        if let Some(view) = self.view()
            && !initiators.is_empty()
        {
            let partnered = view
                .volumes
                .iter()
                .filter(|it| it.options.failover.partner.as_ref() == Some(&sample.name));
            sample.forwarding.extend(partnered.filter_map(|volume| {
                let initiators = initiators.remove(&view.target_name(volume).to_lowercase())?;
                Some(ForwardingSample {
                    name: volume.name.clone(),
                    initiators,
                })
            }));
        }
        sample
    }
}

#[tonic::async_trait]
impl GatewayStatistics for Observer {
    async fn sample(
        &self,
        _: Request<pb::SampleRequest>,
    ) -> Result<Response<pb::GatewaySample>, Status> {
        Ok(Response::new(Observer::sample(self).await.into()))
    }
}
