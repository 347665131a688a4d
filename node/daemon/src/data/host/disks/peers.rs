//! What a node asks the other nodes: the load on their disks, and which replicas they can serve.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use proto_base::id::{NodeId, ReplicaId};
use proto_cluster::cluster::Role;
use proto_cluster::stats::MemberSample;
use proto_grpc::pb;
use proto_grpc::pb::disks_client::DisksClient;
use proto_grpc::pb::member_statistics_client::MemberStatisticsClient;
use proto_tls::tls::{Dial, Expect};
use tonic::transport::Channel;

use super::Disks;
use super::latency::{DiskLoad, Load};

/// A node that takes longer counts as silent.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The largest sample that is accepted from a node.
const MAX_SAMPLE_BYTES: usize = 128 << 20;

impl Disks {
    /// The load on this node's disks in the latest period.
    pub(crate) fn own_loads(&self) -> pb::DiskLoads {
        self.loads.lock().expect("not poisoned").clone()
    }

    pub(super) fn publish_loads(&self, loads: &[DiskLoad]) {
        let mut disks = Vec::new();
        for DiskLoad { kind, load, .. } in loads {
            let Load {
                requests,
                sectors,
                waited_ms,
            } = load;
            disks.push(pb::DiskLoad {
                kind: *kind as u32,
                requests: *requests,
                sectors: *sectors,
                waited_ms: *waited_ms,
            });
        }
        *self.loads.lock().expect("not poisoned") = pb::DiskLoads { disks };
    }

    /// The load on the disks of the other nodes that answer, each with the number of its
    /// [`Kind`](super::latency::Kind).
    pub(super) async fn peer_loads(&self) -> Vec<(u32, Load)> {
        let calls: Vec<_> = self
            .channels(|node| node != self.replicas.node)
            .into_iter()
            .map(loads_of)
            .collect();
        let mut loads = Vec::new();
        for answer in join_all(calls).await.into_iter().flatten() {
            for pb::DiskLoad {
                kind,
                requests,
                sectors,
                waited_ms,
            } in answer.disks
            {
                loads.push((
                    kind,
                    Load {
                        requests,
                        sectors,
                        waited_ms,
                    },
                ));
            }
        }
        loads
    }

    /// The replicas that are open on those of `nodes` that answer.
    pub(super) async fn open_replicas(&self, nodes: &BTreeSet<NodeId>) -> BTreeSet<ReplicaId> {
        let calls: Vec<_> = self
            .channels(|node| nodes.contains(&node))
            .into_iter()
            .map(sample_of)
            .collect();
        let samples = join_all(calls).await;
        let replicas = samples
            .into_iter()
            .flatten()
            .flat_map(|sample| sample.replicas);
        replicas
            .filter(|it| it.problem.is_empty())
            .map(|it| it.replica)
            .collect()
    }

    fn channels(&self, is_wanted: impl Fn(NodeId) -> bool) -> Vec<Channel> {
        let view = self.replicas.view();
        let dial = Dial::new(TIMEOUT, TIMEOUT);
        let nodes = view
            .members
            .iter()
            .filter(|member| member.role == Role::Node && is_wanted(member.id));
        nodes
            .filter_map(|it| {
                self.tls
                    .channel(&it.control_addr, Expect::Member(Some(it.id)), &dial)
                    .ok()
            })
            .collect()
    }
}

/// `None` also for a node whose release lacks the call.
async fn loads_of(channel: Channel) -> Option<pb::DiskLoads> {
    let mut client = DisksClient::new(channel);
    let answer = tokio::time::timeout(TIMEOUT, client.get_loads(pb::DiskLoadsRequest {})).await;
    Some(answer.ok()?.ok()?.into_inner())
}

async fn sample_of(channel: Channel) -> Option<MemberSample> {
    let mut client =
        MemberStatisticsClient::new(channel).max_decoding_message_size(MAX_SAMPLE_BYTES);
    let answer = tokio::time::timeout(TIMEOUT, client.sample(pb::SampleRequest {})).await;
    MemberSample::try_from(answer.ok()?.ok()?.into_inner()).ok()
}
