//! Validated types for the cluster's metadata, refusals and status reports. [`crate::convert`] converts them to and
//! from gRPC messages.

use std::fmt;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::id::{ClusterId, Epoch, MirrorId, NodeId, ReplicaId, SetVersion, VolumeId};
use crate::level::{FeatureLevel, Software};

/// What a member does besides voting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Stores replicas.
    Node,
    /// Votes only, and is the preferred leader.
    Witness,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Node => "node",
            Self::Witness => "witness",
        })
    }
}

/// One voter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Starts at 1, and is never reused.
    pub id: NodeId,
    /// Unique in the cluster.
    pub name: String,
    /// Storage node or witness.
    pub role: Role,
    /// `host:port` of its gRPC services.
    pub control_addr: String,
    /// `host:port` of its replica server; empty for a witness.
    #[serde(default)]
    pub data_addr: String,
}

/// The cluster's definition, which `init` gives to every member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterDefinition {
    /// Generated at `init`.
    pub id: ClusterId,
    /// A display name.
    pub name: String,
    /// The voters, by id.
    pub members: Vec<Member>,
}

/// A storage pool, as its node last reported it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// The node that has the pool.
    pub node: NodeId,
    /// Unique on its node.
    pub name: String,
    /// The back end, such as `file` or `lvm`.
    pub kind: String,
    /// Directory or volume group.
    pub path: String,
    /// Total bytes available to replicas.
    pub capacity: u64,
    /// Bytes free on the medium.
    pub free: u64,
    /// Allocation unit and health. Reported only from [`FeatureLevel::LVM_POOLS`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<PoolDetail>,
}

/// A pool's allocation unit and health.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolDetail {
    /// Replicas take whole extents of this size; 0 for a directory.
    pub extent_bytes: u64,
    /// The pool takes no new replicas.
    pub closed: bool,
    /// Conditions that degrade the cluster's health, one sentence each.
    pub problems: Vec<String>,
    /// Conditions that are worth showing but do not degrade health.
    pub notes: Vec<String>,
}

/// A gateway that has registered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayInfo {
    /// Unique; a restarted gateway keeps its name and with it its sessions.
    pub name: String,
    /// `host:port` of its gRPC service.
    pub control_addr: String,
    /// `host:port` where initiators log in.
    pub portal: String,
}

/// One copy of one mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaInfo {
    /// Names its files or its logical volume.
    pub id: ReplicaId,
    /// The node that stores it.
    pub node: NodeId,
    /// The pool on that node.
    pub pool: String,
    /// The node has created it.
    pub ready: bool,
    /// Why the node could not create it, from its last attempt.
    pub failure: Option<String>,
}

/// The replicas of a mirror that hold every acknowledged write (R2).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InSyncSet {
    /// 0: not committed yet, the volume is being created.
    pub version: SetVersion,
    /// Sorted, without duplicates.
    pub members: Vec<ReplicaId>,
    /// Replicas that left the set and may hold the only good copy of blocked regions (R8). Sorted, and disjoint from
    /// `members`.
    #[serde(default)]
    pub awaited: Vec<ReplicaId>,
}

/// A mirror's definition and its in-sync set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorInfo {
    /// The mirror's id.
    pub id: MirrorId,
    /// Size in bytes, rounded up to whole chunks.
    pub size: u64,
    /// On distinct nodes, in the order of creation.
    pub replicas: Vec<ReplicaInfo>,
    /// The replicas that hold every acknowledged write.
    pub in_sync: InSyncSet,
}

/// A volume's life-cycle state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeState {
    /// Nodes are creating its replicas; it cannot be opened.
    Creating,
    /// It can be opened.
    Ready,
    /// A tombstone. Nodes delete the replicas, and the volume disappears with the last one.
    Deleting,
}

impl fmt::Display for VolumeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Creating => "creating",
            Self::Ready => "ready",
            Self::Deleting => "deleting",
        })
    }
}

/// Whether a gateway holds a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionState {
    /// It has never been opened.
    Never,
    /// This gateway owns it.
    Open {
        /// The owner.
        gateway: String,
    },
    /// Its owner closed it.
    Closed {
        /// The last owner.
        gateway: String,
        /// Everything was flushed and no region was dirty.
        clean: bool,
    },
}

/// A volume's latest session (R1).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSession {
    /// 0: never opened.
    pub epoch: Epoch,
    /// Whether it is open.
    pub state: SessionState,
    /// All older leases had expired when this session was opened.
    pub settled: bool,
}

impl VolumeSession {
    /// The gateway that owns the volume now.
    pub fn owner(&self) -> Option<&str> {
        match &self.state {
            SessionState::Open { gateway } => Some(gateway),
            _ => None,
        }
    }
}

/// A volume with its mirrors and session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeInfo {
    /// The volume's id.
    pub id: VolumeId,
    /// Unique among volumes that are not being deleted.
    pub name: String,
    /// Bytes that initiators see.
    pub size: u64,
    /// Replicas per mirror.
    pub replicas: u32,
    /// Bytes per chunk of the stripe.
    pub chunk_size: u32,
    /// Writes wait while a mirror has fewer in-sync replicas than this (R2).
    pub min_in_sync: u32,
    /// Acknowledged writes may be volatile until flushed (R9).
    pub write_cache: bool,
    /// The life-cycle state.
    pub state: VolumeState,
    /// In stripe order; their number is the stripe's width.
    pub mirrors: Vec<MirrorInfo>,
    /// The gateway that is to serve it.
    pub export: Option<String>,
    /// The latest session.
    pub session: VolumeSession,
    /// When a forced recovery was requested, if no session has carried it out yet (R8).
    pub recover_unix_ms: Option<u64>,
    /// Maximum bytes per second that a resync compares; `None` means no limit.
    pub resync_limit: Option<u64>,
    /// When it was created.
    pub created_unix_ms: u64,
}

impl VolumeInfo {
    /// Mirrors in the stripe.
    pub fn stripes(&self) -> usize {
        self.mirrors.len()
    }
    /// The mirror of this id.
    pub fn mirror(&self, id: MirrorId) -> Option<&MirrorInfo> {
        self.mirrors.iter().find(|mirror| mirror.id == id)
    }
}

/// The whole metadata at one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterView {
    /// The cluster.
    pub id: ClusterId,
    /// Its name.
    pub name: String,
    /// The raft index of the last change; only ever rises.
    pub revision: u64,
    /// The sender knew of no leader, so a newer view may exist.
    pub stale: bool,
    /// The features that the cluster may use. It never decreases.
    pub feature_level: FeatureLevel,
    /// By id.
    pub members: Vec<Member>,
    /// By node and name.
    pub pools: Vec<Pool>,
    /// By name.
    pub gateways: Vec<GatewayInfo>,
    /// By id.
    pub volumes: Vec<VolumeInfo>,
}

impl ClusterView {
    /// The volume of this id.
    pub fn volume(&self, id: VolumeId) -> Option<&VolumeInfo> {
        self.volumes.iter().find(|volume| volume.id == id)
    }
    /// The volume of this name that is not being deleted.
    pub fn volume_named(&self, name: &str) -> Option<&VolumeInfo> {
        self.volumes.iter().find(|volume| volume.name == name && volume.state != VolumeState::Deleting)
    }
    /// The member of this id.
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }
    /// The gateway of this name.
    pub fn gateway(&self, name: &str) -> Option<&GatewayInfo> {
        self.gateways.iter().find(|gateway| gateway.name == name)
    }
}

/// What a request was about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ObjectKind {
    /// A cluster.
    Cluster,
    /// A node or witness.
    Member,
    /// A pool.
    Pool,
    /// A gateway.
    Gateway,
    /// A volume.
    Volume,
    /// A mirror.
    Mirror,
    /// A replica.
    Replica,
}

impl fmt::Display for ObjectKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Cluster => "cluster",
            Self::Member => "member",
            Self::Pool => "pool",
            Self::Gateway => "gateway",
            Self::Volume => "volume",
            Self::Mirror => "mirror",
            Self::Replica => "replica",
        })
    }
}

/// Why a request was refused. Except for [`Self::NotLeader`], [`Self::Unavailable`] and [`Self::Rejudge`], a refusal is
/// final: the request has not been applied and never will be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// Ask the leader instead.
    #[error("this member is not the leader")]
    NotLeader {
        /// The leader's id and control address, if known.
        leader: Option<(NodeId, String)>,
    },
    /// There is no quorum or no leader. The request may or may not be applied.
    #[error("the cluster cannot answer: {why}")]
    Unavailable {
        /// What is missing.
        why: String,
    },
    /// It does not exist.
    #[error("there is no {kind} {name}")]
    NotFound {
        /// The kind of object.
        kind: ObjectKind,
        /// Its name or id.
        name: String,
    },
    /// The name is taken.
    #[error("{kind} {name} already exists")]
    AlreadyExists {
        /// The kind of object.
        kind: ObjectKind,
        /// The name that is taken.
        name: String,
    },
    /// Another gateway's session is open, and its lease may still be valid (R1).
    #[error("volume {volume} is open on gateway {gateway} (epoch {epoch})")]
    InUse {
        /// The volume's name.
        volume: String,
        /// The owner.
        gateway: String,
        /// Its session.
        epoch: Epoch,
    },
    /// The request's session epoch is not the current one, or the session is closed (R1).
    #[error("volume {volume} is at session epoch {epoch}, last owned by {gateway:?}")]
    Superseded {
        /// The volume's name.
        volume: String,
        /// The current or last owner, if any.
        gateway: String,
        /// The current epoch.
        epoch: Epoch,
    },
    /// The request's set version is not the current one (R2).
    #[error("mirror {mirror}'s in-sync set is at version {}", current.version)]
    SetChanged {
        /// The mirror.
        mirror: MirrorId,
        /// The current set.
        current: InSyncSet,
    },
    /// Each replica of a mirror needs a node of its own.
    #[error("{wanted} replicas need as many storage nodes with pools, and there are {available}")]
    TooFewNodes {
        /// Replicas per mirror.
        wanted: u32,
        /// Nodes with pools.
        available: u32,
    },
    /// A pool is too small.
    #[error("{place} has {available} bytes left, and {wanted} are needed")]
    NoSpace {
        /// The pool or node that lacks space.
        place: String,
        /// Bytes needed there.
        wanted: u64,
        /// Bytes not yet assigned to replicas.
        available: u64,
    },
    /// The request is invalid.
    #[error("{what}: {why}")]
    Invalid {
        /// The offending part.
        what: String,
        /// What is wrong with it.
        why: String,
    },
    /// The object's state does not allow the request.
    #[error("{kind} {name} is {state}")]
    WrongState {
        /// The kind of object.
        kind: ObjectKind,
        /// Its name or id.
        name: String,
        /// The state that it is in.
        state: String,
    },
    /// The request is older than the oldest remembered reply. It may have been applied long ago, so it is not applied
    /// now.
    #[error("the request is older than the oldest remembered reply (revision {revision})")]
    Forgotten {
        /// The oldest revision from which answers are remembered.
        revision: u64,
    },
    /// The session changed between the leader's lease check and the commit, so the leader must check again.
    #[error("the session changed to epoch {epoch} while the request was being checked")]
    Rejudge {
        /// The epoch found.
        epoch: Epoch,
    },
    /// The member belongs to another cluster.
    #[error("this member belongs to cluster {ours}, the request is for cluster {theirs}")]
    OtherCluster {
        /// The member's cluster.
        ours: ClusterId,
        /// The cluster that the request named.
        theirs: ClusterId,
    },
}

impl Refusal {
    /// Whether retrying the same request, possibly at another member, may give a different result.
    pub fn may_retry(&self) -> bool {
        matches!(self, Self::NotLeader { .. } | Self::Unavailable { .. } | Self::Rejudge { .. })
    }
    /// Builds a [`Self::NotFound`].
    pub fn not_found(kind: ObjectKind, name: impl ToString) -> Self {
        Self::NotFound { kind, name: name.to_string() }
    }
    /// Builds a [`Self::Invalid`].
    pub fn invalid(what: impl ToString, why: impl ToString) -> Self {
        Self::Invalid { what: what.to_string(), why: why.to_string() }
    }
    /// Builds a [`Self::Unavailable`].
    pub fn unavailable(why: impl ToString) -> Self {
        Self::Unavailable { why: why.to_string() }
    }
}

/// Identifies a request across retries, so that it is applied once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestId {
    /// Random.
    pub id: Uuid,
    /// A revision that the sender had seen before the first attempt.
    pub since: u64,
}

/// How the session before this one ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PreviousSession {
    /// There was none.
    Never,
    /// Closed, with nothing dirty.
    Clean,
    /// Lost, taken over, or closed with something dirty: reconcile (R8).
    Unclean,
}

/// The answer to a gateway that opened a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenedSession {
    /// The new session's epoch.
    pub epoch: Epoch,
    /// The volume as of the opening.
    pub volume: VolumeInfo,
    /// How long after this reply an older lease may still be valid; 0 if none is (R3).
    pub old_lease_ms: u64,
    /// How the previous session ended.
    pub previous: PreviousSession,
    /// The revision of the opening.
    pub revision: u64,
}

/// One session's part of a lease renewal.
#[derive(Clone, Debug, PartialEq)]
pub struct SessionRenewal {
    /// The volume.
    pub volume: VolumeId,
    /// The session.
    pub epoch: Epoch,
    /// The volume's state, for `status`.
    pub report: Option<SessionReport>,
}

/// The result of one session's renewal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RenewalResult {
    /// The volume.
    pub volume: VolumeId,
    /// The session.
    pub epoch: Epoch,
    /// The decision, confirmed by a quorum.
    pub outcome: RenewalOutcome,
}

/// Granted or not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RenewalOutcome {
    /// The lease lasts this long from when the gateway *sent* its request.
    Granted {
        /// Milliseconds, before the gateway's own margin for drift.
        lease_ms: u64,
    },
    /// The session is not current, or is being taken over. Without a current session the volume is gone.
    Refused {
        /// The session that is current.
        current: Option<VolumeSession>,
    },
}

/// Answers to a lease renewal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renewals {
    /// One per session asked for, in the same order.
    pub results: Vec<RenewalResult>,
    /// The metadata's revision.
    pub revision: u64,
}

/// A replica's state, as the session's owner reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReplicaCondition {
    /// Holds everything.
    InSync,
    /// Is being resynchronised.
    Joining,
    /// Cannot be reached.
    Missing,
    /// Answers, but cannot be used.
    Refused,
}

impl fmt::Display for ReplicaCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::InSync => "in-sync",
            Self::Joining => "joining",
            Self::Missing => "missing",
            Self::Refused => "refused",
        })
    }
}

/// One replica in a [`MirrorReport`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// The replica's id.
    pub replica: ReplicaId,
    /// Its state.
    pub condition: ReplicaCondition,
    /// When it entered that state.
    pub since_unix_ms: u64,
    /// Regions left to equalise.
    pub regions_todo: u64,
    /// Regions that were to be equalised when it began to join.
    pub regions_total: u64,
    /// Bytes copied to it since then.
    pub bytes_copied: u64,
    /// The recent copy rate.
    pub bytes_per_second: u64,
    /// Estimated time left, if known.
    pub eta_ms: Option<u64>,
    /// Why it is not in sync, or what its join waits for; may be empty.
    pub reason: String,
}

/// One mirror in a [`SessionReport`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorReport {
    /// The mirror's id.
    pub mirror: MirrorId,
    /// Its replicas.
    pub replicas: Vec<ReplicaReport>,
    /// Why its I/O waits (R12); `None` while it is serving.
    pub waiting: Option<String>,
    /// Requests in flight.
    pub in_flight: u64,
    /// Regions that are dirty.
    pub dirty_regions: u64,
}

/// An owner's report on its volume. Only the leader stores it, in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionReport {
    /// In stripe order.
    pub mirrors: Vec<MirrorReport>,
}

/// A member as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// The member's id.
    pub id: NodeId,
    /// Heard within the last election time-out.
    pub up: bool,
    /// When it went up or down, if known.
    pub since_unix_ms: Option<u64>,
    /// The last log index that it is known to have.
    pub matched: u64,
    /// As last reported to the leader.
    pub software: Option<Software>,
}

/// A gateway as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GatewayStatus {
    /// The gateway's name.
    pub name: String,
    /// When this leader last heard from it; `None` if it never has.
    pub heard_unix_ms: Option<u64>,
    /// As last reported to the leader.
    pub software: Option<Software>,
}

/// A session as its owner reported it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionStatus {
    /// The volume.
    pub volume: VolumeId,
    /// The session.
    pub epoch: Epoch,
    /// When its owner last renewed.
    pub heard_unix_ms: u64,
    /// The owner's last report.
    pub report: SessionReport,
}

/// Everything that `status` shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterStatus {
    /// The metadata.
    pub view: ClusterView,
    /// Not confirmed by a quorum.
    pub stale: bool,
    /// The leader, as far as the answering member knows.
    pub leader: Option<NodeId>,
    /// When the answering member became the leader.
    pub leader_since_unix_ms: Option<u64>,
    /// The raft term.
    pub term: u64,
    /// The last log index applied.
    pub applied: u64,
    /// Empty in a stale answer: only a leader knows.
    pub members: Vec<MemberStatus>,
    /// Empty in a stale answer.
    pub gateways: Vec<GatewayStatus>,
    /// The sessions that have reported to this leader.
    pub sessions: Vec<SessionStatus>,
    /// The member that answered.
    pub answered_by: NodeId,
    /// The answering member's clock, which the other times are relative to.
    pub now_unix_ms: u64,
}

impl ClusterStatus {
    /// The last report about this volume's *current* session, if its owner was heard by this leader.
    pub fn session(&self, volume: &VolumeInfo) -> Option<&SessionStatus> {
        self.sessions.iter().find(|session| session.volume == volume.id && session.epoch == volume.session.epoch)
    }
}

/// The parameters of a new volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSpec {
    /// Unique name.
    pub name: String,
    /// Bytes, a multiple of 4096.
    pub size: u64,
    /// Copies of every mirror.
    pub replicas: u32,
    /// Mirrors in the stripe.
    pub stripes: u32,
    /// Bytes per chunk, a power of two from 4 KiB to 16 MiB.
    pub chunk_size: u32,
    /// From 1 to `replicas`.
    pub min_in_sync: u32,
    /// Whether acknowledged writes may be volatile until flushed.
    pub write_cache: bool,
    /// The gateway that is to serve it.
    pub export: Option<String>,
}
