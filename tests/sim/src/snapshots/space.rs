//! What saves a pool's space: the sweep's share of it (S9), and a clone's discards of empty ranges
//! (S11).

use node::replica::history::PoolShare;
use proto::limits::BLOCK_SIZE;

use crate::checker::Checker;
use crate::world::World;

impl World {
    /// What a node's sweeps may borrow. A tight pool has no limit once the faults have healed,
    /// except while it is full.
    pub(crate) fn pool_share(&self, node: usize) -> PoolShare {
        match self
            .setup
            .snapshots
            .and_then(|snapshots| snapshots.free_blocks)
        {
            Some(_) if self.nodes[node].faults.full => PoolShare::of(0, BLOCK_SIZE, 1),
            Some(blocks) if !self.injector.has_healed() => {
                PoolShare::of(blocks * BLOCK_SIZE, BLOCK_SIZE, 1)
            }
            _ => PoolShare::UNLIMITED,
        }
    }

    /// In a clone, some discards are long enough to span written blocks, the origin's blocks and
    /// empty space.
    pub(crate) fn discard_length(&self, count: u64) -> u64 {
        let volume = self.model.committed().volumes.get(&self.current().id);
        let is_clone = volume.is_some_and(|volume| volume.snapshots.origin.is_some());
        if is_clone && count.is_multiple_of(2) {
            4 * count
        } else {
            count
        }
    }

    /// Discards empty space in a clone with a snapshot, and then a range with blocks of the origin
    /// and of the clone.
    pub fn discard_in_a_clone(&mut self) {
        self.open();
        self.write_blocks(0, 64);
        let origin = self.take_snapshot();
        self.clone_snapshot(&origin);
        self.write_blocks(300, 4);
        self.take_snapshot();
        self.discard_blocks(400, 100);
        self.expect_versions_at_most(0);
        self.discard_blocks(32, 300);
        self.expect_versions_at_most(32 + 4);
        self.read_blocks(0, 80);
        self.read_blocks(296, 16);
    }

    fn expect_versions_at_most(&mut self, most: u64) {
        for replica in self.model.layered_mirrors(&self.replicas).concat() {
            let held = self.replicas[replica]
                .core
                .as_ref()
                .map_or(0, |core| core.history().versions);
            if held > most {
                let what = format!(
                    "S11: replica {replica} holds {held} versions after a discard of {most} mapped blocks"
                );
                self.env.fail(Checker::Areas, what);
            }
        }
    }
}
