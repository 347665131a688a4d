//! Volumes and replicas as the API shows them.

use std::collections::BTreeMap;

use proto::cluster::{
    self, ClusterStatus, FailoverOptions, LimitKind, LinkOptions, QosOptions, ScsiOptions, VolumeInfo, VolumeOptions,
    WritePathOptions,
};
use serde::Serialize;
use utoipa::ToSchema;

use super::choices::{ReadFrom, WritePath};
use crate::api::cluster::{Finding, Health};
use crate::api::exports::Protocol;
use crate::api::membership::PoolClass;
use crate::live::snapshot::ReplicaState;
use crate::status::overview::{Overview, replica_state};
use crate::status::{self, Areas};

/// A volume or a clone.
#[derive(Serialize, ToSchema)]
pub(in crate::api) struct Volume {
    /// It survives a renaming, and is never used again.
    id: String,
    name: String,
    size_bytes: u64,
    /// False while the nodes create its replicas.
    ready: bool,
    health: Health,
    findings: Vec<Finding>,
    replicas: u32,
    stripes: usize,
    chunk_size_bytes: u32,
    min_in_sync: u32,
    write_cache: bool,
    /// The logical block size that initiators see.
    block_size_bytes: u32,
    read_only: bool,
    encrypted: bool,
    /// It cannot be deleted, rolled back or overwritten.
    protected: bool,
    /// The gateway that serves it, or null if it is not exported.
    gateway: Option<String>,
    /// It is in a live restore or on a remote gateway, so a client must not move it to another gateway unasked.
    pinned: bool,
    /// The gateway that takes over.
    partner: Option<String>,
    protocol: Protocol,
    /// The target's name while the protocol is `iscsi`.
    iqn: String,
    /// The NVMe subsystem's name, or null for iSCSI.
    nqn: Option<String>,
    /// Only the initiators on its access list may log in.
    restricted: bool,
    /// The names on its access list.
    initiators: Vec<String>,
    /// The volume that a clone reads from, until the clone is flattened.
    origin: Option<String>,
    snapshot_count: u32,
    limits: Limits,
    write_path: WritePath,
    read_from: ReadFrom,
    /// The class of pools that it asks for.
    class: PoolClass,
    /// The silence after which a node counts as failed, unless its round trips are long.
    node_timeout_ms: u32,
    /// The time within which a silent initiator is dropped.
    initiator_timeout_secs: u64,
    /// The address that its owner holds, as `ADDR/PREFIX`.
    floating_ip: Option<String>,
    /// Most bytes per second that a resync compares. 0 is no limit.
    resync_limit: u64,
    labels: BTreeMap<String, String>,
    /// The name of the token that it belongs to.
    token: Option<String>,
    created_unix_ms: u64,
}

/// The limits on a volume's requests and bytes per second. 0 is no limit.
#[derive(Serialize, ToSchema)]
struct Limits {
    iops: u64,
    read_iops: u64,
    write_iops: u64,
    bandwidth: u64,
    read_bandwidth: u64,
    write_bandwidth: u64,
    /// How long a rested volume may run at twice its limits.
    burst_ms: u64,
}

impl Volume {
    pub fn of(status: &ClusterStatus, volume: &VolumeInfo) -> Self {
        let (view, overview) = (&status.view, Overview::of_volume(status, volume, &Areas::default(), false));
        // Every field is named, so a new option does not compile until the API shows or declines it.
        let VolumeOptions {
            qos,
            write_path: WritePathOptions { path },
            scsi: scsi @ ScsiOptions { logical_block_bytes: _, read_only, record: _ },
            failover:
                failover @ FailoverOptions { partner: _, swapped: _, replaces: _, initiator_timeout_secs: _, floating_ip },
            encryption,
            labels,
            protocol,
            restricted: _,
            links: links @ LinkOptions { read_from, node_timeout_ms: _ },
            class,
        } = &volume.options;
        Self {
            id: volume.id.to_string(),
            name: volume.name.clone(),
            size_bytes: volume.size,
            ready: volume.state == cluster::VolumeState::Ready,
            health: overview.health.into(),
            findings: overview.findings.into_iter().map(Finding::from).collect(),
            replicas: volume.replicas,
            stripes: volume.stripes(),
            chunk_size_bytes: volume.chunk_size,
            min_in_sync: volume.min_in_sync,
            write_cache: volume.write_cache,
            block_size_bytes: scsi.block_bytes(),
            read_only: *read_only,
            encrypted: encryption.is_encrypted(),
            protected: volume.snapshots.protected,
            gateway: volume.export.clone(),
            pinned: volume.export.is_some() && volume.snapshots.restore.is_some()
                || volume.gateways().any(|gateway| view.is_remote(gateway)),
            partner: volume.partner().map(str::to_owned),
            iqn: view.iqn(&volume.name),
            protocol: (*protocol).into(),
            nqn: (*protocol == cluster::Protocol::Nvme).then(|| view.nqn(&volume.name)),
            restricted: volume.access.restricted,
            initiators: volume.access.entries.iter().map(|entry| entry.initiator.clone()).collect(),
            origin: status::snapshots::origin_name(view, volume),
            snapshot_count: volume.snapshots.count,
            limits: Limits::of(qos),
            write_path: (*path).into(),
            read_from: (*read_from).into(),
            class: (*class).into(),
            node_timeout_ms: links.node_timeout(),
            initiator_timeout_secs: failover.initiator_timeout().as_secs(),
            floating_ip: floating_ip.map(|ip| ip.to_string()),
            resync_limit: volume.resync_limit.unwrap_or(0),
            labels: labels.clone(),
            token: view.owner_token(volume.id).map(str::to_owned),
            created_unix_ms: volume.created_unix_ms,
        }
    }
}

impl Limits {
    fn of(qos: &QosOptions) -> Self {
        let QosOptions { limits, burst_ms } = qos;
        let [iops, read_iops, write_iops, bandwidth, read_bandwidth, write_bandwidth] =
            LimitKind::ALL.map(|kind| limits.get(&kind).copied().unwrap_or(0));
        Self { iops, read_iops, write_iops, bandwidth, read_bandwidth, write_bandwidth, burst_ms: *burst_ms }
    }
}

/// One copy of one mirror.
#[derive(Serialize, ToSchema)]
pub(super) struct Replica {
    /// The mirror's position in the stripe, from 0.
    mirror: usize,
    node: String,
    pool: String,
    /// `in-sync`, `resyncing`, `creating`, `out-of-sync`, `missing` or `failed`.
    #[schema(value_type = String)]
    state: ReplicaState,
    /// Why it is not in sync.
    cause: Option<String>,
}

impl Replica {
    pub fn all(status: &ClusterStatus, volume: &VolumeInfo) -> Vec<Self> {
        let (session, mut all) = (status::last_report(status, volume), Vec::new());
        for (index, mirror) in volume.mirrors.iter().enumerate() {
            for replica in &mirror.replicas {
                let (state, cause) = replica_state(status, volume, mirror, replica, session);
                let (node, pool) = (status::name(&status.view, replica.node), replica.pool.clone());
                all.push(Self { mirror: index, node, pool, state, cause });
            }
        }
        all
    }

    pub fn key(&self) -> String {
        format!("{:02}:{}:{}", self.mirror, self.node, self.pool)
    }
}
