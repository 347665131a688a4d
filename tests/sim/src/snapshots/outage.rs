//! The creation of volumes while nodes are down. The scenario needs
//! [`Setup::for_snapshots`](crate::Setup::for_snapshots).

use proto::cluster::VolumeState;
use proto::level::FeatureLevel;

use super::orders::Order;
use crate::checker::Checker;
use crate::world::{SECOND, World};

impl World {
    /// Whether a new volume must wait for the space of deleted ones. The leader could otherwise
    /// leave out a node that is down, and a run without moves would never add the missing replicas.
    pub(crate) fn awaits_deleted_replicas(&self) -> bool {
        let deleted = self
            .model
            .committed()
            .volumes
            .values()
            .filter(|volume| volume.state == VolumeState::Deleting);
        let held_bytes: u64 = deleted
            .flat_map(|volume| &volume.mirrors)
            .map(|mirror| mirror.size)
            .sum();
        let mut members =
            (0..self.control.member_count()).filter_map(|member| self.control.core(member));
        !self.setup.moves
            && held_bytes > 0
            && held_bytes + self.setup.replica_bytes() > self.setup.pool_bytes
            && members.any(|core| core.machine().feature_level() >= FeatureLevel::DEGRADED_CREATION)
    }

    /// A new volume waits on one node and starts on two. It is snapshotted and cloned, and the
    /// third node then fills both.
    ///
    /// # Panics
    /// The scenario does not unfold as scripted.
    pub fn create_and_clone_without_a_node(&mut self) {
        self.open();
        // The scheduler runs, and the owners follow its plans.
        self.setup.moves = true;
        for node in [1, 2] {
            self.kill_node(node, false);
        }
        // One of them may have led.
        self.run_for(10 * SECOND);
        self.give_order(Order::NewVolume);
        self.run_for(5 * SECOND);
        if self.failure().is_some() {
            return;
        }
        self.start_node(1);
        self.until("the volume is served by two nodes", |w| {
            w.is_serving() && w.in_sync() == [0, 1]
        });
        self.write_blocks(0, 40);
        let origin = self.take_snapshot();
        self.write_blocks(8, 8);
        self.clone_snapshot(&origin);
        self.write_blocks(20, 8);
        self.take_snapshot();
        self.write_blocks(24, 8);
        self.discard_blocks(2, 4);
        // The dirty bits are cleared meanwhile, so they cannot tell the third replicas what to
        // copy.
        self.run_for(15 * SECOND);
        self.start_node(2);
        self.await_that(
            Checker::Waits,
            "the returning node does not get its replicas",
            |w| {
                let mut mirrors = w.model.visible_volumes().flat_map(|volume| &volume.mirrors);
                mirrors.all(|mirror| mirror.in_sync.members.len() == 3)
            },
        );
        self.read_blocks(0, 40);
    }
}
