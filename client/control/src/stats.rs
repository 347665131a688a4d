//! Fetches live statistics from every daemon of a cluster. It needs a view, which may be stale, and
//! no quorum.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use proto_base::id::NodeId;
use proto_cluster::check::BadMessage;
use proto_cluster::cluster::{ClusterView, GatewayInfo, Member};
use proto_cluster::stats::{GatewaySample, MemberSample};
use proto_grpc::pb::SampleRequest;
use proto_grpc::pb::gateway_statistics_client::GatewayStatisticsClient;
use proto_grpc::pb::member_statistics_client::MemberStatisticsClient;
use proto_tls::tls::{Dial, Expect, Tls, denial, describe};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

/// Timeouts for establishing a connection, and for its pings.
const DIAL: Dial = Dial::new(Duration::from_secs(3), Duration::from_secs(3));
/// Largest sample accepted. A gateway that serves every mirror of a full cluster stays below it.
const MAX_MESSAGE: usize = 128 << 20;

/// Each daemon's sample, or the reason that it gave none.
#[derive(Clone, Debug, Default)]
pub struct ClusterSample {
    pub gateways: BTreeMap<String, Result<GatewaySample, String>>,
    pub members: BTreeMap<NodeId, Result<MemberSample, String>>,
}

/// Why a daemon gave no sample.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoSample {
    /// The daemon runs, but one side has refused the other's identity.
    #[error("{0}")]
    Denied(String),
    #[error("{0}")]
    Unanswered(String),
}

/// Keeps one connection to each daemon.
pub struct Sampler {
    tls: Tls,
    /// By the daemon's name and address.
    channels: Mutex<BTreeMap<(String, String), Channel>>,
}

impl Sampler {
    /// A sampler with this identity. Daemons before 0.4.0 accept only an admin's on a cluster with
    /// TLS.
    pub fn new(tls: Tls) -> Self {
        Self {
            tls,
            channels: Mutex::default(),
        }
    }

    /// Asks all daemons at once, and waits at most `timeout`.
    pub async fn sample(&self, view: &ClusterView, timeout: Duration) -> ClusterSample {
        let (gateways, members) =
            tokio::join!(self.gateways(view, timeout), self.members(view, timeout));
        ClusterSample { gateways, members }
    }

    /// Like [`Self::sample`], for the gateways only. The logins at a partner are moved to the
    /// owner's volume.
    pub async fn gateways(
        &self,
        view: &ClusterView,
        timeout: Duration,
    ) -> BTreeMap<String, Result<GatewaySample, String>> {
        in_words(self.try_gateways(view, timeout).await)
    }

    /// Like [`Self::sample`], for the nodes and witnesses only.
    pub async fn members(
        &self,
        view: &ClusterView,
        timeout: Duration,
    ) -> BTreeMap<NodeId, Result<MemberSample, String>> {
        in_words(self.try_members(view, timeout).await)
    }

    async fn gateway(
        &self,
        gateway: &GatewayInfo,
        timeout: Duration,
    ) -> Result<GatewaySample, NoSample> {
        let GatewayInfo {
            name, control_addr, ..
        } = gateway;
        let channel = self.channel(name, control_addr, Expect::Gateway(Some(name.clone())))?;
        let mut stub = GatewayStatisticsClient::new(channel).max_decoding_message_size(MAX_MESSAGE);
        let sample: GatewaySample = checked(timeout, stub.sample(SampleRequest {})).await?;
        if sample.name != *name {
            return Err(NoSample::Unanswered(format!(
                "another gateway answers at {control_addr}"
            )));
        }
        Ok(sample)
    }

    async fn member(&self, member: &Member, timeout: Duration) -> Result<MemberSample, NoSample> {
        let Member {
            id,
            name,
            control_addr,
            ..
        } = member;
        let channel = self.channel(name, control_addr, Expect::Member(Some(*id)))?;
        let mut stub = MemberStatisticsClient::new(channel).max_decoding_message_size(MAX_MESSAGE);
        let sample: MemberSample = checked(timeout, stub.sample(SampleRequest {})).await?;
        if sample.id != *id {
            return Err(NoSample::Unanswered(format!(
                "another member answers at {control_addr}"
            )));
        }
        Ok(sample)
    }

    fn channels(&self) -> MutexGuard<'_, BTreeMap<(String, String), Channel>> {
        self.channels.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn channel(&self, name: &str, addr: &str, expected: Expect) -> Result<Channel, NoSample> {
        let mut channels = self.channels();
        let key = (name.to_owned(), addr.to_owned());
        if let Some(channel) = channels.get(&key) {
            return Ok(channel.clone());
        }
        let channel = self.tls.channel(addr, expected, &DIAL);
        let channel = channel.map_err(|error| NoSample::Unanswered(format!("{addr}: {error}")))?;
        channels.insert(key, channel.clone());
        Ok(channel)
    }

    fn forget_removed(&self, view: &ClusterView) {
        self.channels().retain(|(_, addr), _| {
            view.members
                .iter()
                .any(|member| member.control_addr == *addr)
                || view
                    .gateways
                    .iter()
                    .any(|gateway| gateway.control_addr == *addr)
        });
    }
}

#[doc(hidden)]
impl Sampler {
    /// Like [`Self::gateways`], with typed errors.
    pub async fn try_gateways(
        &self,
        view: &ClusterView,
        timeout: Duration,
    ) -> BTreeMap<String, Result<GatewaySample, NoSample>> {
        self.forget_removed(view);
        let mut samples = join_all(
            view.gateways
                .iter()
                .map(|gateway| self.gateway(gateway, timeout)),
        )
        .await;
        let forwarding = samples
            .iter_mut()
            .flatten()
            .flat_map(|sample| std::mem::take(&mut sample.forwarding));
        let mut logins: BTreeMap<_, _> = forwarding
            .map(|volume| (volume.name, volume.initiators))
            .collect();
        for volume in samples
            .iter_mut()
            .flatten()
            .flat_map(|sample| &mut sample.volumes)
        {
            volume
                .initiators
                .extend(logins.remove(&volume.name).unwrap_or_default());
        }
        view.gateways
            .iter()
            .map(|gateway| gateway.name.clone())
            .zip(samples)
            .collect()
    }

    /// Like [`Self::members`], with typed errors.
    pub async fn try_members(
        &self,
        view: &ClusterView,
        timeout: Duration,
    ) -> BTreeMap<NodeId, Result<MemberSample, NoSample>> {
        self.forget_removed(view);
        let samples = join_all(
            view.members
                .iter()
                .map(|member| self.member(member, timeout)),
        )
        .await;
        view.members
            .iter()
            .map(|member| member.id)
            .zip(samples)
            .collect()
    }
}

fn in_words<K: Ord, S>(
    samples: BTreeMap<K, Result<S, NoSample>>,
) -> BTreeMap<K, Result<S, String>> {
    samples
        .into_iter()
        .map(|(key, sample)| (key, sample.map_err(|error| error.to_string())))
        .collect()
}

async fn checked<P, T: TryFrom<P, Error = BadMessage>>(
    timeout: Duration,
    call: impl Future<Output = Result<Response<P>, Status>>,
) -> Result<T, NoSample> {
    let why = match tokio::time::timeout(timeout, call).await {
        Ok(Ok(sample)) => match T::try_from(sample.into_inner()) {
            Ok(sample) => return Ok(sample),
            Err(bad) => format!("invalid sample: {bad}"),
        },
        Ok(Err(status)) if status.code() == Code::Unimplemented => {
            "its version has no live statistics".into()
        }
        Ok(Err(status)) => match denial(&status) {
            Some(why) => return Err(NoSample::Denied(why)),
            None => describe(&status),
        },
        Err(_) => format!("no answer within {} ms", timeout.as_millis()),
    };
    Err(NoSample::Unanswered(why))
}
