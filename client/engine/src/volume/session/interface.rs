//! The inputs and outputs of a [`VolumeSession`](super::VolumeSession).

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use proto_base::catalogue::{Catalogue, Report};
use proto_base::id::{AttachId, NodeId, RegionIndex, ReplicaId, SetVersion};
use proto_cluster::cluster::{QosOptions, Redefinition, WritePath};
use proto_frame::frame::{Reply, Request};

use crate::block::{BlockOutcome, BlockRequest};
use crate::crypt::VolumeKey;
use crate::mirror::{Comparison, Congestion, Desired, Event, Reach, SetDecision, StopReason};
use crate::origin;
use crate::volume::nearby::Surroundings;
use crate::volume::offload::Work;

/// An input to an open volume. The caller chooses each request's `id`, which must be unique among
/// those in flight and below 2^63.
#[derive(Clone, Debug)]
pub enum SessionInput {
    Submit {
        id: u64,
        request: BlockRequest,
    },
    /// Like `Submit`. Requesters get equal shares of the limits.
    SubmitFor {
        id: u64,
        requester: u64,
        request: BlockRequest,
    },
    /// A flush that reaches every replica, and so proves that no other session has attached (R3).
    #[doc(hidden)]
    Confirm {
        id: u64,
    },
    /// Every later owner will write through during this session's lease, so flushes may leave out
    /// mirrors (R9).
    #[doc(hidden)]
    SkipIdleFlushes,
    /// Replaces the limits on IOPS and bandwidth.
    Limit(QosOptions),
    /// Starts the throttled requests that are due; see
    /// [`release_at`](super::VolumeSession::release_at).
    Release,
    Abort {
        id: u64,
    },
    /// See [`BlockDevice::query_allocation`](crate::block::BlockDevice::query_allocation).
    Allocation {
        id: u64,
        bytes: Range<u64>,
    },
    /// Compares a region of a mirror across its replicas; with `repair`, equalises it.
    Compare {
        id: u64,
        mirror: usize,
        region: RegionIndex,
        repair: bool,
    },
    LinkUp {
        node: NodeId,
    },
    LinkDown {
        node: NodeId,
    },
    /// The network delays the link to this node.
    Congested {
        node: NodeId,
        congestion: Congestion,
    },
    /// What the link to this node is like. Until the first such input, writes to the node are not
    /// relayed.
    Reach {
        node: NodeId,
        reach: Reach,
    },
    WritePath(WritePath),
    #[doc(hidden)]
    Surroundings(Surroundings),
    /// The node's data plane has moved to another `host:port`.
    Moved {
        node: NodeId,
        addr: String,
    },
    Reply {
        node: NodeId,
        channel: u32,
        tag: u64,
        attach: AttachId,
        reply: Reply,
    },
    SetDecided {
        mirror: usize,
        decision: SetDecision,
    },
    /// What the metadata asks of each mirror, in stripe order.
    Desire(Vec<Desired>),
    Recover,
    /// Limits the bytes per second that a resync of the volume compares.
    LimitResync(Option<u64>),
    /// The volume's committed size, and that of each mirror.
    /// See [`Input::Grow`](crate::mirror::Input::Grow).
    Grow {
        bytes: u64,
        blocks: Vec<u64>,
    },
    /// Gives a locked session its key.
    Unlock(Arc<VolumeKey>),
    /// A committed catalogue. One that is not newer than the last is ignored.
    #[doc(hidden)]
    Catalogue(Arc<Catalogue>),
    /// The answer to [`Report::Ready`]: all owners of the group are ready (S4).
    #[doc(hidden)]
    Switch {
        version: u64,
    },
    /// The answer to [`Report::Switched`]: all of them have switched.
    #[doc(hidden)]
    Resume {
        version: u64,
    },
    /// Where the volume's origin, and the origins below that, can be read.
    #[doc(hidden)]
    Sources(Vec<origin::Source>),
    #[doc(hidden)]
    Origin(origin::LinkInput),
    /// The answer to a [`SessionOutput::Fetch`].
    #[doc(hidden)]
    Fetched(origin::Output),
    /// The result of a [`SessionOutput::Work`].
    #[doc(hidden)]
    Worked {
        id: u64,
        pieces: Vec<Bytes>,
    },
    Close,
    Tick,
}

/// An action for the volume's driver.
#[derive(Clone, Debug)]
pub enum SessionOutput {
    Send {
        node: NodeId,
        channel: u32,
        attach: AttachId,
        tag: u64,
        request: Request,
    },
    /// The request has ended, under a live lease.
    Ended {
        id: u64,
        ended: Ended,
    },
    ProposeSet {
        mirror: usize,
        version: SetVersion,
        members: Vec<ReplicaId>,
        awaited: Vec<ReplicaId>,
    },
    /// See [`crate::mirror::Output::WithdrawSet`].
    #[doc(hidden)]
    WithdrawSet {
        mirror: usize,
        version: SetVersion,
        members: Vec<ReplicaId>,
    },
    /// Answer it with [`SessionInput::SetDecided`], like a proposed set.
    ProposeRedefinition {
        mirror: usize,
        version: SetVersion,
        members: Vec<ReplicaId>,
        step: Redefinition,
    },
    /// The volume has its first replica on this node. Keep a link to this `host:port` from now on.
    Connect {
        node: NodeId,
        addr: String,
    },
    /// The volume has no replica left on this node. Close the link.
    Disconnect {
        node: NodeId,
    },
    /// The caches of all of a mirror's replicas were lost, along with acknowledged writes (R8).
    /// `own` is set if this session acknowledged some of them, and not only earlier sessions.
    PowerOn {
        mirror: usize,
        own: bool,
    },
    Stop(StopReason),
    /// Every mirror has closed.
    Closed {
        clean: bool,
    },
    Log {
        mirror: usize,
        event: Event,
    },
    /// Tell the cluster, under the session's epoch, until it has answered definitely.
    #[doc(hidden)]
    Report(Report),
    #[doc(hidden)]
    Origin(origin::LinkOutput),
    #[doc(hidden)]
    Fetch(origin::Fetch),
    /// Run this on another thread.
    #[doc(hidden)]
    Work {
        id: u64,
        work: Work,
    },
}

/// How a request ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ended {
    Block(BlockOutcome),
    Compared(Comparison),
}
