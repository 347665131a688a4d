//! The mirror's public types: its configuration, inputs, outputs and status.

use std::sync::Arc;

use bytes::Bytes;
use proto_base::catalogue::{Catalogue, Failure};
use proto_base::id::{
    AttachId, BlockIndex, Epoch, Generation, MirrorId, NodeId, RegionIndex, ReplicaId, SetVersion,
};
use proto_cluster::cluster::{MirrorIo, MirrorWait, Reason, ReasonCode, Redefinition, WritePath};
use proto_frame::frame::{Reply, Request, SetView};

use crate::allocation::Allocation;

/// One replica of the mirror's definition. Its index in [`MirrorConfig::replicas`] is its *slot*.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaDef {
    pub replica: ReplicaId,
    pub node: NodeId,
    /// `host:port` of the node's data plane, for copies from node to node.
    pub data_addr: String,
}

/// A mirror's definition from the cluster metadata, and the session's settings for it.
#[derive(Clone, Debug)]
pub struct MirrorConfig {
    pub mirror: MirrorId,
    /// The session's epoch.
    pub epoch: Epoch,
    /// Size in blocks.
    pub blocks: u64,
    /// Blocks per chunk. Reads are spread over the members by chunk.
    pub chunk_blocks: u64,
    pub replicas: Vec<ReplicaDef>,
    /// The version and the members of the committed in-sync set when the session opened.
    pub version: SetVersion,
    pub members: Vec<ReplicaId>,
    /// Former members that a gateway of release 0.6.0 or older was waiting for. The session clears
    /// them in raft before it serves a read.
    pub awaited: Vec<ReplicaId>,
    /// Writes wait while fewer replicas are in sync.
    pub min_in_sync: usize,
    /// If false, every write is durable before it is acknowledged (R9).
    pub write_cache: bool,
    /// When the previous owner's lease ends, in milliseconds on the session's clock (R3). 0 if it
    /// has ended.
    pub old_lease_until: u64,
    /// The length of the session's leases. A replica that hears nothing for this long ends its
    /// attach (R1).
    pub lease_ms: u64,
    /// Random for every session. Block hashes are keyed with this seed and a counter (R7).
    pub hash_seed: [u8; 32],
}

/// What the metadata asks of an open mirror. It may be outdated, so raft checks each step again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Desired {
    /// A replica that its node has created, and that is to enter the definition.
    pub add: Option<ReplicaDef>,
    /// A replica that is to leave the definition.
    pub remove: Option<ReplicaId>,
    /// The replica that must be in sync before `remove` leaves.
    pub replacement: Option<ReplicaId>,
    /// Without a replacement, an in-sync replica leaves only if this many others are in sync.
    pub replicas: usize,
    /// Replaces [`MirrorConfig::min_in_sync`].
    pub min_in_sync: usize,
    /// The mirror's share of the cluster's rebuild limit, in bytes compared per second.
    pub rebuild_limit: Option<u64>,
    /// The nodes whose outages are planned, and so do not count as flapping.
    #[doc(hidden)]
    pub in_maintenance: Vec<NodeId>,
}

/// A volume request, in this mirror's blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MirrorOp {
    /// Reads `count` blocks, at most `MAX_REQUEST_BLOCKS`.
    Read { block: BlockIndex, count: u32 },
    /// Writes whole blocks, at most `MAX_REQUEST_BLOCKS`.
    Write {
        block: BlockIndex,
        data: Bytes,
        fua: bool,
    },
    /// Writes part of one block, by read-modify-write under the block's lock (R4).
    Merge {
        block: BlockIndex,
        offset: u32,
        data: Bytes,
        fua: bool,
    },
    /// Makes blocks read as zeroes, at most `MAX_DISCARD_BLOCKS`.
    Zero {
        block: BlockIndex,
        count: u32,
        fua: bool,
        discard: bool,
    },
    /// Makes every previously acknowledged write durable (R9).
    Flush,
    /// Compares a region across the in-sync replicas (verify). With `repair`, also equalises it
    /// (scrub).
    Compare { region: RegionIndex, repair: bool },
    /// Finds which of `count` blocks are mapped, at most `MAX_QUERY_BLOCKS`.
    Allocation { block: BlockIndex, count: u32 },
    /// Like `Merge`, for a clone. If the block is absent, it counts as `below` (S11).
    #[doc(hidden)]
    MergeOver {
        block: BlockIndex,
        offset: u32,
        data: Bytes,
        fua: bool,
        below: Bytes,
    },
    /// Durably writes those of these blocks that are absent in the root layer (S11).
    #[doc(hidden)]
    Fill { block: BlockIndex, data: Bytes },
    /// Like `Allocation`, but only the blocks that a clone may have written itself count as mapped.
    /// It can stand in for a `Zero`, so it waits whenever that would (S11).
    #[doc(hidden)]
    Written { block: BlockIndex, count: u32 },
}

/// How a request ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpOutcome {
    Done,
    Data(Bytes),
    /// A medium error: no in-sync replica has a good copy of this block (R10).
    Medium {
        block: BlockIndex,
    },
    WriteFailed,
    NoSpace,
    /// Dropped before it had any effect.
    Aborted,
    Compared(Comparison),
    /// In the mirror's byte offsets. It covers at least one block.
    Allocation(Allocation),
    /// A read of a clone, or a `Merge` that has had no effect. The blocks named by the bits of
    /// `absent` hold zeroes here.
    #[doc(hidden)]
    Partial {
        data: Bytes,
        absent: [u64; 4],
    },
}

/// How far a mirror has come with its volume's catalogue.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LayerState {
    /// The newest catalogue version that every live replica has stored.
    pub stored: u64,
    /// Why an in-sync replica cannot take new layers under that catalogue.
    pub failure: Option<Failure>,
    /// That failure stands for a disk error.
    pub is_disk_error: bool,
    /// The version of the newest pending change that the mirror has sealed.
    pub sealed: u64,
    /// The best watermark of an in-sync replica, if that is less than the catalogue needs.
    pub damaged: Option<u64>,
}

/// The result of comparing a region.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Comparison {
    /// Replicas that were compared.
    pub replicas: Vec<ReplicaId>,
    /// Replicas of the definition that were not compared, because they are not in sync.
    pub absent: Vec<ReplicaId>,
    /// Blocks whose contents differ between replicas, in ascending order.
    pub differ: Vec<BlockIndex>,
    /// Copies of blocks that fail their checksum or could not be read.
    pub bad: Vec<(ReplicaId, BlockIndex)>,
    /// Blocks compared.
    pub blocks: u64,
    /// The number of differing or bad blocks that are now correct on every compared replica.
    pub repaired: u64,
}

impl Comparison {
    /// The number of blocks that differ or are bad on some replica.
    pub fn damaged(&self) -> u64 {
        let blocks = self
            .differ
            .iter()
            .chain(self.bad.iter().map(|(_, block)| block));
        blocks.collect::<std::collections::BTreeSet<_>>().len() as u64
    }
}

/// An event for [`Mirror::step`](super::Mirror::step).
#[derive(Clone, Debug)]
pub enum Input {
    /// A new volume request. Each `id` must be higher than the last.
    Submit { id: u64, op: MirrorOp },
    /// Drops the request if it has had no effect yet (R4).
    Abort { id: u64 },
    /// The connection to the slot's node has completed its handshake.
    LinkUp { slot: usize },
    /// The connection was lost or could not be made. Repeated for every failed attempt.
    LinkDown { slot: usize },
    /// The network delays the slot's requests or replies. Repeated while that lasts.
    Congested { slot: usize, congestion: Congestion },
    /// What the link to the slot's node is like. It is [`Reach::DirectOnly`] until the first such
    /// input.
    Reach { slot: usize, reach: Reach },
    /// The volume's write path, and the mirror's index in the stripe.
    WritePath { path: WritePath, position: usize },
    /// The slot's node has a new [`ReplicaDef::data_addr`].
    Moved { slot: usize, addr: String },
    /// The reply to the [`Output::Send`] with this `tag`.
    Reply {
        slot: usize,
        tag: u64,
        attach: AttachId,
        reply: Reply,
    },
    /// The definite answer to the last [`Output::ProposeSet`] or [`Output::ProposeRedefinition`].
    SetDecided(SetDecision),
    /// The plan or the settings in the metadata have changed.
    Desire(Box<Desired>),
    /// An operator accepts the loss of data that only unreachable replicas may hold (R8).
    Recover,
    /// Limits background equalising, in bytes compared per second. `None` removes the limit.
    LimitResync(Option<u64>),
    /// The committed sizes of the mirror and its volume. Later requests may use the new blocks at
    /// once. Until the first such input, a replica that is too small is rejected rather than grown.
    Grow { blocks: u64, volume_bytes: u64 },
    /// A newer catalogue, for the replicas to store (S1).
    #[doc(hidden)]
    Catalogue(Arc<Catalogue>),
    /// Later writes carry this generation, and the mirror seals the pending change `version` (S2,
    /// S3).
    #[doc(hidden)]
    Seal {
        version: u64,
        generation: Generation,
    },
    /// Ends the session: finishes open requests, flushes, clears dirty bits and detaches.
    Close,
    /// Drives timers. Due about every [`super::TICK_MS`].
    Tick,
}

/// How near a replica is to the session's owner, nearest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Proximity {
    Host,
    Zone,
    #[default]
    Far,
}

/// What the link to a node is like, for the choice between direct and relayed writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reach {
    /// The node is too old to take part in a relay.
    #[default]
    DirectOnly,
    /// The node runs on the gateway's host.
    Local,
    Lan,
    /// The link is slow or distant.
    Slow,
}

/// How a slow network affects a link whose node is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Congestion {
    /// The link is moving data, but is known to have carried only what was sent before this time,
    /// in either direction.
    Backlog { since: u64 },
    /// A reply is arriving slowly.
    SlowReply,
    /// The node's copies to other nodes are slow, but advancing.
    SlowCopies,
}

/// Raft's answer to a proposed in-sync set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SetDecision {
    Committed(SetVersion),
    /// Refused because the committed set has a different version. The fields describe that set.
    Refused {
        version: SetVersion,
        members: Vec<ReplicaId>,
        awaited: Vec<ReplicaId>,
    },
    /// Refused because another session owns the volume.
    Superseded,
}

/// Why a session must end at once.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    #[error("another session owns the volume")]
    Superseded,
    /// If `epoch` is a later session's, this is the same as `Superseded`. If raft has not issued
    /// it, raft's metadata was rolled back.
    #[error("replica {replica} is attached to session epoch {epoch}")]
    Fenced { replica: ReplicaId, epoch: Epoch },
    #[error(
        "replica {replica} has epoch {epoch} and set version {version}, which is newer than the cluster metadata: \
         the voters were restored from an old backup"
    )]
    MetadataIsOld {
        replica: ReplicaId,
        epoch: Epoch,
        version: SetVersion,
    },
}

/// An action for the mirror's driver. Actions must be carried out in order.
#[derive(Clone, Debug)]
pub enum Output {
    /// Send a request to the slot's node. The slot identifies the channel.
    Send {
        slot: usize,
        attach: AttachId,
        tag: u64,
        request: Request,
    },
    /// This attach has ended. The mirror ignores further replies under it.
    GiveUp { slot: usize, attach: AttachId },
    /// Request `id` has ended. Pass the outcome on only while the lease is valid (R3).
    Complete { id: u64, outcome: OpOutcome },
    /// Ask raft to replace set `version` with this set. Retry until there is a definite answer
    /// (R2).
    ProposeSet {
        version: SetVersion,
        members: Vec<ReplicaId>,
        awaited: Vec<ReplicaId>,
    },
    /// Stop repeating the open [`Output::ProposeSet`], unless it has been answered. Propose these
    /// `members`, which set `version` has already, in its place. Whichever of the two raft commits,
    /// answer once, with [`SetDecision::Refused`] and the committed set.
    #[doc(hidden)]
    WithdrawSet {
        version: SetVersion,
        members: Vec<ReplicaId>,
    },
    /// Ask raft to take this step, if set `version` of these `members` is still current. Retry as
    /// for a set (R2).
    ProposeRedefinition {
        version: SetVersion,
        members: Vec<ReplicaId>,
        step: Redefinition,
    },
    /// The slot now holds this replica, or none. A new replica's link is down until
    /// [`Input::LinkUp`].
    SlotChanged {
        slot: usize,
        replica: Option<ReplicaDef>,
    },
    /// Acknowledged writes may have been lost, and initiators must be told (R8). `own`: they
    /// include writes that this session acknowledged.
    PowerOn { own: bool },
    /// The mirror has stopped. The session must end without replying to any further request.
    Stop(StopReason),
    /// The mirror has closed. `clean`: no dirty region is left.
    Closed { clean: bool },
    /// Write this event to the log.
    Log(Event),
    #[doc(hidden)]
    Layers(LayerState),
}

/// An event that operators should see in the log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Event {
    #[error("replica {replica} faulted: {reason}")]
    Lost {
        replica: ReplicaId,
        reason: FaultReason,
    },
    #[error("in-sync set version {version}: {members:?}")]
    SetChanged {
        version: SetVersion,
        members: Vec<ReplicaId>,
    },
    #[doc(hidden)]
    #[error(
        "raft has lost in-sync set version {version}, so a voter's disk has dropped writes; committing it again"
    )]
    SetLost { version: SetVersion },
    #[error("replica {replica} was added to the mirror")]
    Added { replica: ReplicaId },
    #[error("replica {replica} is no longer needed, and leaves the in-sync set")]
    Retiring { replica: ReplicaId },
    #[error("replica {replica} was removed from the mirror")]
    Removed { replica: ReplicaId },
    #[error("resyncing replica {replica}: {regions} of {total} regions to compare")]
    Joining {
        replica: ReplicaId,
        regions: usize,
        total: u32,
    },
    /// A take-over blocks no region, so `blocked` is 0 and `awaited` is empty.
    #[error("took over with replicas {kept:?}; {dirty} dirty regions")]
    TookOver {
        kept: Vec<ReplicaId>,
        dirty: usize,
        blocked: usize,
        awaited: Vec<ReplicaId>,
    },
    #[error(
        "every in-sync replica has restarted; replaying {writes} acknowledged writes ({bytes} bytes)"
    )]
    Replaying { writes: usize, bytes: u64 },
    /// Replaced by [`Self::ChecksumRecomputed`], and no longer logged.
    #[error(
        "region {region}: {blocks} blocks fail their checksum on every replica; using the data on {replica}"
    )]
    Restamped {
        region: RegionIndex,
        blocks: u32,
        replica: ReplicaId,
    },
    #[error(
        "region {region}: {blocks} blocks are bad on every in-sync replica; marking them bad on {replica} too"
    )]
    Distrusted {
        region: RegionIndex,
        blocks: u32,
        replica: ReplicaId,
    },
    #[error("block {block} of replica {replica} fails its checksum")]
    BadBlock {
        replica: ReplicaId,
        block: BlockIndex,
    },
    #[error(
        "a write that node {from} was to relay to node {to} was lost, late or corrupt; avoiding that route for {pause_ms} ms"
    )]
    RelayFailed {
        from: NodeId,
        to: NodeId,
        pause_ms: u64,
    },
    #[error("flattening has paused at byte {offset}, because {cause}")]
    FlattenFailed { offset: u64, cause: &'static str },
    #[doc(hidden)]
    #[error(
        "a disk error keeps replica {replica} from creating its snapshot area; its node's log has the cause"
    )]
    AreaFailed { replica: ReplicaId },
    /// No replica could verify these consecutive blocks of the mirror, so their contents were
    /// accepted unverified (R10).
    #[doc(hidden)]
    #[error(
        "{count} blocks from block {block} fail their checksum on every replica; using the data on {replica}"
    )]
    ChecksumRecomputed {
        block: BlockIndex,
        count: u32,
        replica: ReplicaId,
    },
}

/// Why a replica is not in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FaultReason {
    #[error("not reached yet")]
    NeverSeen,
    #[error("connection lost")]
    LinkLost,
    #[error("request timed out")]
    TimedOut,
    #[error("request failed with {0:?}")]
    Refused(proto_frame::frame::Code),
    #[error("restarted")]
    Restarted,
    #[error("a copy to it was interrupted")]
    CopyInDoubt,
    #[error("refused a copy")]
    CopyRefused,
    #[error("sent an invalid reply")]
    Nonsense,
    #[error("being removed")]
    Retired,
    /// The replica can never join, because its layout cannot hold the volume's snapshots (S7).
    #[doc(hidden)]
    #[error("has layout 3, which cannot hold the volume's snapshots")]
    OldLayout,
    #[doc(hidden)]
    #[error(
        "its node is flapping, so it is held out until the node has answered for {hold_secs} s"
    )]
    Flapping { hold_secs: u16 },
}

/// A replica's state, for operators.
#[derive(Clone, Debug, PartialEq)]
pub struct ReplicaStatus {
    pub replica: ReplicaId,
    pub node: NodeId,
    pub standing: Standing,
    /// It has answered the current attach, so the fault in its standing is over.
    pub is_attached: bool,
    /// When the replica last entered or left service, in milliseconds on the session's clock.
    pub since: u64,
}

/// A replica's relation to the in-sync set.
#[derive(Clone, Debug, PartialEq)]
pub enum Standing {
    InSync,
    /// Still in the set, but no longer attached as a member.
    Leaving(FaultReason),
    /// Being resynced since `started`, with `todo` of `total` regions left to equalise.
    Joining {
        todo: usize,
        total: usize,
        copied_bytes: u64,
        started: u64,
    },
    /// Neither in the set nor joining.
    Missing(FaultReason),
}

/// A mirror's state, for operators.
#[derive(Clone, Debug, PartialEq)]
pub struct MirrorStatus {
    pub mirror: MirrorId,
    pub set: SetView,
    pub replicas: Vec<ReplicaStatus>,
    /// Why requests are waiting, if they are.
    pub waits: Option<String>,
    /// The code of `waits`.
    pub wait_code: Option<ReasonCode>,
    /// How a wait for replicas can end.
    #[doc(hidden)]
    pub replica_wait: Option<MirrorWait>,
    /// Open volume requests.
    pub in_flight: usize,
    pub dirty_regions: usize,
    /// Regions still to be reconciled after a take-over.
    pub unsettled: usize,
    /// Bytes copied between replicas since the session opened.
    pub copied_bytes: u64,
    /// The part of `copied_bytes` that went to replicas that were not joining.
    pub reconciled_bytes: u64,
    /// Bytes compared between replicas since the session opened.
    pub compared_bytes: u64,
    /// Blocks that failed their checksum on every replica and were given a new one.
    pub restamped_blocks: u64,
    /// Whether requests complete. The volume's session fills in the ages, `failure` and `at`.
    pub io: MirrorIo,
    /// Why a request failed recently, if one did.
    pub failure: Option<&'static str>,
    /// `failure` with its code.
    pub failure_reason: Option<Reason>,
    /// When the status was taken, on the session's clock.
    pub at: u64,
}
