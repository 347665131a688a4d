//! The growth of a volume.
//!
//! Nodes first extend their replicas' storage, which changes no replica and may fail. Only then
//! does raft commit the new size. The session's owner grows each replica into its storage when it
//! next uses the replica.

use std::collections::BTreeMap;

use proto_base::id::{NodeId, ReplicaId};
use serde::{Deserialize, Serialize};

use super::{MirrorInfo, VolumeInfo};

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
