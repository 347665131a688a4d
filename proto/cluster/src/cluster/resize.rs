//! The growth of a volume.
//!
//! Nodes first extend their replicas' storage, which changes no replica and may fail. Only then
//! does raft commit the new size. The session's owner grows each replica into its storage when it
//! next uses the replica.
//!
//! If a pool lacks room, the size is first only *wanted*, and the scheduler moves replicas.

use std::collections::BTreeMap;

use proto_base::id::{NodeId, ReplicaId};
use serde::{Deserialize, Serialize};

use super::{Cause, MirrorInfo, VolumeInfo};

/// The state of a volume's growth.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeResize {
    /// The requested size in bytes, until it is committed or fails.
    pub target: Option<u64>,
    /// Nodes that were down at the request. The commit does not wait for them.
    pub absent: Vec<NodeId>,
    /// Why the last request failed.
    pub failure: Option<String>,
    /// The size has changed since the volume was created, so a replica may be smaller than its
    /// mirror.
    pub grown: bool,
    /// The mirror size, in bytes, that each replica's storage is known to hold. Other replicas were
    /// created at the current size.
    pub storage: BTreeMap<ReplicaId, u64>,
    /// A request that the scheduler carries out. It gets a `target` once every replica has room.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wanted: Option<Box<WantedSize>>,
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attempts: Option<ResizeAttempts>,
}

/// A size for which replicas must move first.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WantedSize {
    /// In bytes.
    pub size: u64,
    /// The index of the request's raft entry. An earlier request has the first claim on room.
    pub sequence: u64,
    /// The leader's wall clock, for display only.
    pub started_unix_ms: u64,
    /// The current plan, including its finished moves. The moves of one mirror run in this order.
    pub moves: Vec<ResizeMove>,
    /// The copies that have begun for this request.
    pub copies: u32,
}

/// A replica, and the pool in which its replacement can grow.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResizeMove {
    pub replica: ReplicaId,
    pub node: NodeId,
    pub pool: String,
}

/// The requests that have begun to copy. The record ends when the volume reaches `size`.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResizeAttempts {
    pub count: u32,
    /// The latest request's size in bytes.
    pub size: u64,
}

#[doc(hidden)]
impl VolumeResize {
    /// After this many attempts, only an admin's request moves replicas.
    pub const MAX_ATTEMPTS: u32 = 3;

    /// The size that the volume is growing to, in either phase.
    pub fn requested(&self) -> Option<u64> {
        self.target
            .or(self.wanted.as_ref().map(|wanted| wanted.size))
    }

    /// Ends the request. Replicas that have moved stay where they are.
    pub fn withdraw(&mut self) {
        self.target = None;
        self.wanted = None;
    }

    /// Whether a request for `size` bytes would exceed [`Self::MAX_ATTEMPTS`].
    pub fn is_out_of_attempts(&self, size: u64) -> bool {
        let count = self.attempts.map_or(0, |attempts| attempts.count);
        count >= Self::MAX_ATTEMPTS && self.requested() != Some(size)
    }

    /// The moves of the current plan.
    pub fn moves(&self) -> &[ResizeMove] {
        self.wanted.as_ref().map_or(&[], |wanted| &wanted.moves)
    }

    /// The planned move that the mirror's change carries out.
    pub fn running_move(&self, mirror: &MirrorInfo) -> Option<&ResizeMove> {
        let change = mirror.healing.change?;
        let added = mirror.added()?;
        self.moves().iter().find(|planned| {
            change.cause == Cause::Move
                && change.remove == Some(planned.replica)
                && (planned.node, &planned.pool) == (added.node, &added.pool)
        })
    }
}

/// The size of mirror `index` in a volume of `size` bytes: its share of the stripe in whole chunks,
/// and at least one.
pub fn mirror_share(size: u64, chunk_size: u32, stripes: u32, index: u32) -> u64 {
    let chunk = u64::from(chunk_size);
    let width = u64::from(stripes);
    let chunks = size.div_ceil(chunk);
    let mine = chunks / width + u64::from(u64::from(index) < chunks % width);
    mine.max(1).saturating_mul(chunk)
}

impl VolumeInfo {
    /// Each mirror with the size that it has when the volume has `size` bytes.
    pub fn mirrors_at(&self, size: u64) -> impl Iterator<Item = (&MirrorInfo, u64)> {
        let stripes = self.mirrors.len() as u32;
        (0..)
            .zip(&self.mirrors)
            .map(move |(i, mirror)| (mirror, mirror_share(size, self.chunk_size, stripes, i)))
    }

    /// The mirror size that a replica's storage is known to hold.
    pub fn storage_of(&self, mirror: &MirrorInfo, replica: ReplicaId) -> u64 {
        self.resize
            .storage
            .get(&replica)
            .copied()
            .unwrap_or(mirror.size)
    }

    /// The replicas whose storage is too small for the requested or the committed size, each with
    /// the size that it needs.
    pub fn extensions(&self) -> BTreeMap<ReplicaId, u64> {
        let mirrors = self.mirrors_at(self.resize.target.unwrap_or(self.size));
        let all = mirrors.flat_map(|(mirror, size)| {
            mirror
                .replicas
                .iter()
                .map(move |replica| (mirror, replica.id, size))
        });
        all.filter(|(mirror, id, size)| self.storage_of(mirror, *id) < *size)
            .map(|(_, id, size)| (id, size))
            .collect()
    }
}
