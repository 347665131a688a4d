//! Live statistics. Each daemon answers for itself, so sampling needs no quorum.
//!
//! Counters are cumulative. A rate is the difference between two samples, divided by the difference
//! of their `uptime_us`. A volume's counters restart with each session, and a node's counters
//! restart with its process.

use proto_base::id::{Epoch, NodeId, ReplicaId, VolumeId};
pub use proto_base::stats::{Buckets, Histogram, OpCounters, OpStats};
use serde::Serialize;

use crate::cluster::SessionReport;

/// One gateway and its open volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct GatewaySample {
    pub name: String,
    /// Changes when the process restarts.
    pub started_unix_ms: u64,
    /// When the sample was taken, on a monotonic clock.
    pub uptime_us: u64,
    pub volumes: Vec<VolumeSample>,
    /// The names of open volumes whose thread did not answer in time.
    pub unresponsive: Vec<String>,
    pub forwarding: Vec<ForwardingSample>,
}

/// The logins at a volume's partner gateway. The owner counts their requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ForwardingSample {
    /// The volume's name.
    pub name: String,
    pub initiators: Vec<InitiatorSample>,
}

/// One open volume, since its session began.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct VolumeSample {
    pub volume: VolumeId,
    pub name: String,
    /// The counters restart when the epoch changes.
    pub epoch: Epoch,
    pub size: u64,
    pub read: OpStats,
    pub write: OpStats,
    pub flush: OpStats,
    /// Discards, and requests to write zeroes.
    pub discard: OpStats,
    /// Open requests, including throttled ones.
    pub queue_depth: u64,
    /// Periods of at least [`STALL_US`] in which requests were open and none completed. One in
    /// progress is included.
    pub stalls: u64,
    /// The total length of those periods.
    pub stalled_us: u64,
    /// The longest such period of any length.
    pub longest_stall_us: u64,
    /// The length of the stall in progress, or 0.
    pub current_stall_us: u64,
    /// Bytes copied to joining replicas.
    pub resync_bytes: u64,
    /// Bytes copied between in-sync replicas: after a take-over, and for repairs.
    pub reconcile_bytes: u64,
    /// Blocks that a read or a comparison found damaged on a replica.
    pub checksum_errors: u64,
    /// The part of `checksum_errors` on each replica that has any.
    pub damage: Vec<ReplicaDamage>,
    pub throttle: ThrottleSample,
    /// The state of each mirror and replica, with resync progress, as the leader would receive it.
    pub report: SessionReport,
    pub initiators: Vec<InitiatorSample>,
}

/// A volume that completes no request for this long is stalled.
pub const STALL_US: u64 = 1_000_000;

/// A logged-in initiator. The initiator chooses its own name and alias, so show them only as text.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct InitiatorSample {
    pub name: String,
    /// Empty if it sent none.
    pub alias: String,
    /// `host:port`.
    pub address: String,
    pub read_only: bool,
    /// The time since the login.
    pub age_ms: u64,
}

/// The damaged blocks that were found on one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ReplicaDamage {
    pub replica: ReplicaId,
    pub blocks: u64,
}

/// The effect of a volume's limits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ThrottleSample {
    /// Requests that had to wait for a limit.
    pub delayed: u64,
    /// The sum of their waits.
    pub delayed_us: u64,
    /// Requests that are waiting now.
    pub waiting: u64,
    /// One entry for each limit that is set.
    pub limits: Vec<LimitSample>,
}

/// One token bucket. Its amounts are operations or bytes, according to `unit`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct LimitSample {
    pub unit: LimitUnit,
    pub scope: LimitScope,
    /// The configured rate per second.
    pub limit: u64,
    /// The rate per second that is allowed now. It exceeds `limit` while there is burst credit.
    pub permitted: u64,
    /// The total charged to this bucket. Its rate divided by `limit` is the share of the limit in
    /// use.
    pub charged: u64,
    /// The burst credit that is left.
    pub burst_balance: u64,
    /// The most credit that the bucket holds.
    pub burst_capacity: u64,
}

/// What a limit counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LimitUnit {
    #[default]
    Operations,
    Bytes,
}

/// The requests that a limit applies to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LimitScope {
    #[default]
    All,
    Read,
    Write,
}

/// One storage node or witness. A witness has no pools and no replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct MemberSample {
    pub id: NodeId,
    pub name: String,
    /// Changes when the process restarts.
    pub started_unix_ms: u64,
    /// When the sample was taken, on a monotonic clock.
    pub uptime_us: u64,
    pub pools: Vec<PoolSample>,
    pub replicas: Vec<ReplicaSample>,
    #[doc(hidden)]
    pub disks: Vec<crate::disk_health::DiskHealth>,
}

/// Disk operations on data and metadata, for initiators and for resyncs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct DiskStats {
    pub read: DiskOpStats,
    pub write: DiskOpStats,
    pub sync: DiskOpStats,
    /// Blocks whose data did not match their checksum.
    pub checksum_errors: u64,
}

/// The disk operations of one kind. All are counted, but only a sample is timed, so the count of
/// `latency_us` may be below `ops`.
pub type DiskOpStats = OpStats;

impl DiskStats {
    /// Adds the operations of `other`.
    pub fn merge(&mut self, other: &Self) {
        self.read.merge(&other.read);
        self.write.merge(&other.write);
        self.sync.merge(&other.sync);
        self.checksum_errors = self.checksum_errors.saturating_add(other.checksum_errors);
    }
}

/// One pool of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct PoolSample {
    pub name: String,
    /// Total bytes available to replicas.
    pub capacity: u64,
    /// Bytes free on the medium. The node measures space every few seconds.
    pub free: u64,
    /// The sum over its replicas, including deleted ones.
    pub disk: DiskStats,
}

/// One replica, as its node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ReplicaSample {
    pub replica: ReplicaId,
    pub volume: VolumeId,
    pub pool: String,
    /// Why the node cannot serve the replica; empty while the replica is open.
    pub problem: String,
    pub dirty_regions: u64,
    pub disk: DiskStats,
    /// The version of its on-disk layout; 0 if the node is too old to report it, or cannot open the
    /// replica.
    pub layout: u64,
    /// Bytes of the pool that it occupies, without its snapshot area; 0 if unknown. The node
    /// measures it every few seconds.
    pub data_bytes: u64,
    /// Bytes of its snapshot area that are in use.
    pub snapshot_bytes: u64,
    /// Bytes of the pool that its snapshot area has been given.
    pub area_bytes: u64,
    /// The snapshot area has no free space and could not grow, so writes that need space fail.
    pub area_full: bool,
    /// The pool has too little free space to finish the deletion of a snapshot.
    pub sweep_lacks_space: bool,
}
