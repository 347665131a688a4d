//! The operator's requests to grow the volume.

use node::control::core::Request;
use node::metadata::Command;
use node::metadata::state::resize::ResizeCommand;
use proto::cluster::VolumeInfo;
use proto::id::NodeId;
use proto::limits::BLOCK_SIZE;

use crate::setup::Setup;
use crate::world::{MS, SECOND, World};

/// A volume grows by at most this many blocks in all.
pub(super) const MOST_GROWTH: u64 = 1_200;

/// The mean time between two requests.
const MEAN_INTERVAL: u64 = 2 * SECOND;

impl Setup {
    /// The same run with an operator who grows the volume.
    pub fn with_resizes(self) -> Self {
        let extra = MOST_GROWTH + self.chunk_blocks * self.stripes as u64;
        Self {
            resizes: true,
            pool_bytes: self.pool_bytes + extra * BLOCK_SIZE,
            ..self
        }
    }
}

impl World {
    /// The operator's next request for a size, if one is due. Some ask for less than the volume
    /// has.
    pub(super) fn size_change(&mut self, volume: &VolumeInfo) -> Option<Request> {
        if !self.setup.resizes || self.env.now() < self.operator.resize_at {
            return None;
        }
        // With tight pools, this only repeats a request that the scheduler does not follow.
        if self.setup.tight_pools
            && (volume.resize.target.is_none() || volume.resize.wanted.is_some())
        {
            return None;
        }
        let blocks = volume.size / BLOCK_SIZE;
        let left = self.setup.blocks + MOST_GROWTH;
        let size = match volume.resize.target {
            Some(size) => size,
            None if self.injector.has_healed() || self.issued() == 0 => return None,
            None if self.env.rng.chance(150) => (blocks - 1) * BLOCK_SIZE,
            None => {
                let step = self.env.rng.pick(&[3, 100, 600]);
                (blocks + self.env.rng.between(1, step)).min(left) * BLOCK_SIZE
            }
        };
        self.operator.resize_at =
            self.env.now() + self.env.rng.between(100 * MS, 2 * MEAN_INTERVAL);
        let down = (0..self.nodes.len()).filter(|node| self.nodes[*node].is_down());
        let absent = down.map(|node| NodeId(node as u64 + 1)).collect();
        let request = self.env.new_request(self.model.committed().applied);
        Some(Request::Lead(
            request,
            Command::Resize(ResizeCommand::Request {
                volume: volume.id,
                size,
                absent,
            }),
        ))
    }
}
