//! The bodies that create and change volumes.

use proto_cluster::cluster::{LimitKind, QosChange};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::choices::{ReadFrom, WritePath};
use crate::exports::Protocol;
use crate::keys::Secret;
use crate::pools::PoolClass;
use crate::shares::NewShare;
use crate::values::{
    Bandwidth, BurstMs, ChunkBytes, InitiatorTimeoutSecs, Iops, Labels, Name, NodeTimeoutMs,
    ReplicaCount, SizeBytes, StripeCount,
};

/// New limits on a volume's I/O. A limit that is left out keeps its value.
#[derive(Default, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LimitsChange {
    pub iops: Option<Iops>,
    pub read_iops: Option<Iops>,
    pub write_iops: Option<Iops>,
    pub bandwidth: Option<Bandwidth>,
    pub read_bandwidth: Option<Bandwidth>,
    pub write_bandwidth: Option<Bandwidth>,
    pub burst_ms: Option<BurstMs>,
}

impl From<LimitsChange> for QosChange {
    fn from(change: LimitsChange) -> Self {
        let rates = [
            (LimitKind::Iops, change.iops.map(|it| it.0)),
            (LimitKind::ReadIops, change.read_iops.map(|it| it.0)),
            (LimitKind::WriteIops, change.write_iops.map(|it| it.0)),
            (LimitKind::Bandwidth, change.bandwidth.map(|it| it.0)),
            (
                LimitKind::ReadBandwidth,
                change.read_bandwidth.map(|it| it.0),
            ),
            (
                LimitKind::WriteBandwidth,
                change.write_bandwidth.map(|it| it.0),
            ),
        ];
        Self {
            limits: rates
                .into_iter()
                .filter_map(|(kind, rate)| Some((kind, rate?)))
                .collect(),
            burst_ms: change.burst_ms.map(|it| it.0),
        }
    }
}

impl From<&QosChange> for LimitsChange {
    fn from(change: &QosChange) -> Self {
        let rate = |kind| change.limits.get(&kind).copied();
        Self {
            iops: rate(LimitKind::Iops).map(Iops),
            read_iops: rate(LimitKind::ReadIops).map(Iops),
            write_iops: rate(LimitKind::WriteIops).map(Iops),
            bandwidth: rate(LimitKind::Bandwidth).map(Bandwidth),
            read_bandwidth: rate(LimitKind::ReadBandwidth).map(Bandwidth),
            write_bandwidth: rate(LimitKind::WriteBandwidth).map(Bandwidth),
            burst_ms: change.burst_ms.map(BurstMs),
        }
    }
}

/// A volume to create.
#[derive(Default, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"name": "tank", "size_bytes": 1073741824})))]
pub struct NewVolume {
    pub name: Name,
    pub size_bytes: SizeBytes,
    /// The default is 3.
    pub replicas: Option<ReplicaCount>,
    /// The default is one for each pool of a node, up to 5, or more if the size needs them.
    pub stripes: Option<StripeCount>,
    /// The default is 1048576.
    pub chunk_size_bytes: Option<ChunkBytes>,
    /// Writes wait while a mirror has fewer replicas in sync. The default is 1.
    pub min_in_sync: Option<ReplicaCount>,
    /// If true, the request fails instead of creating a degraded volume while nodes are down. The default is false.
    pub require_all_replicas: Option<bool>,
    /// If false, every write is durable before it is acknowledged. The default is true.
    pub write_cache: Option<bool>,
    /// Present logical blocks of 4096 bytes instead of 512. The default is false.
    pub blocks_4k: Option<bool>,
    /// If false, no gateway serves the volume yet. The default is true.
    pub export: Option<bool>,
    /// The gateway to serve it. The default is the running gateway with the fewest exports.
    pub gateway: Option<Name>,
    /// Also serve it from a partner gateway, which takes over if the first is lost. The default is false.
    pub ha: Option<bool>,
    /// The default is `auto`.
    pub class: Option<PoolClass>,
    /// The default is `iscsi`.
    pub protocol: Option<Protocol>,
    /// If true, the volume admits only the initiators on its access list, which is empty at first. A cluster with TLS
    /// restricts every new volume.
    pub restricted: Option<bool>,
    pub limits: Option<LimitsChange>,
    /// The default is `auto`.
    pub write_path: Option<WritePath>,
    /// The default is `nearby`.
    pub read_from: Option<ReadFrom>,
    /// The default is 1450.
    pub node_timeout_ms: Option<NodeTimeoutMs>,
    pub initiator_timeout_secs: Option<InitiatorTimeoutSecs>,
    /// No initiator may write.
    pub read_only: Option<bool>,
    /// Encrypts the volume. Only the gateways on the server's own host get its key.
    pub secret: Option<Secret>,
    pub labels: Option<Labels>,
    /// Formats the volume, and serves its files over NFS. It implies the protocol `nvme`, but not `ha`. The request does
    /// not wait for the NFS server, so poll the volume's `share.state`.
    pub share: Option<NewShare>,
}

/// A clone to create. It has the snapshot's size and its volume's settings, unless they are given here.
#[derive(Default, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewClone {
    pub name: Name,
    pub size_bytes: Option<SizeBytes>,
    pub replicas: Option<ReplicaCount>,
    pub min_in_sync: Option<ReplicaCount>,
    /// If true, the request fails instead of creating a degraded volume while nodes are down. The default is false.
    pub require_all_replicas: Option<bool>,
    /// The default is the fewest that the size allows.
    pub stripes: Option<StripeCount>,
    pub chunk_size_bytes: Option<ChunkBytes>,
    pub class: Option<PoolClass>,
    pub write_cache: Option<bool>,
    pub read_only: Option<bool>,
    pub protocol: Option<Protocol>,
    /// If true, the clone admits only the initiators on its access list, which is empty at first.
    pub restricted: Option<bool>,
    /// If false, no gateway serves the clone yet. The default is true.
    pub export: Option<bool>,
    /// The gateway to serve it. The default is the running gateway with the fewest exports.
    pub gateway: Option<Name>,
    /// Also serve it from a partner gateway. The default is false.
    pub ha: Option<bool>,
    pub limits: Option<LimitsChange>,
    pub write_path: Option<WritePath>,
    pub read_from: Option<ReadFrom>,
    pub node_timeout_ms: Option<NodeTimeoutMs>,
    pub initiator_timeout_secs: Option<InitiatorTimeoutSecs>,
    /// Unlocks the clone of an encrypted volume, on the gateways on the server's own host.
    pub secret: Option<Secret>,
    /// A clone inherits no labels.
    pub labels: Option<Labels>,
    /// Serves the files of a share's clone over NFS, which a clone does not inherit. It implies the protocol `nvme`.
    pub share: Option<NewShare>,
}

/// Changes of a volume. A setting that is left out keeps its value.
#[derive(Default, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeChange {
    /// A volume cannot shrink. If replicas must move for more than 5 s, the answer is `timed-out` with the reason `busy`, and
    /// the job `resize:VOLUME` continues.
    pub size_bytes: Option<SizeBytes>,
    /// The job `replicas:VOLUME` then adds or removes replicas.
    pub replicas: Option<ReplicaCount>,
    pub min_in_sync: Option<ReplicaCount>,
    pub read_only: Option<bool>,
    pub limits: Option<LimitsChange>,
    pub write_path: Option<WritePath>,
    pub read_from: Option<ReadFrom>,
    pub node_timeout_ms: Option<NodeTimeoutMs>,
    pub initiator_timeout_secs: Option<InitiatorTimeoutSecs>,
    /// The replicas then move to pools of this class, while the volume stays in service.
    pub class: Option<PoolClass>,
    /// Limits what a resync compares.
    pub resync_limit: Option<Bandwidth>,
    /// Refuse to delete, roll back or overwrite the volume. Only an admin may change it.
    pub protect: Option<bool>,
    /// The labels to add or replace.
    pub labels: Option<Labels>,
    /// The keys of the labels to remove. They need not exist.
    pub remove_labels: Option<Vec<String>>,
}

/// A volume's new name.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Rename {
    pub name: Name,
    /// Unlocks an encrypted volume under its new name, on the gateways on the server's own host.
    pub secret: Option<Secret>,
}
