//! The scripted creation of a volume and a clone while nodes are down. It needs
//! [`Setup::for_snapshots`](crate::Setup::for_snapshots).

use super::orders::Order;
use crate::checker::Checker;
use crate::world::{SECOND, World};

impl World {
    /// A new volume waits on one node and starts on two. It is snapshotted and cloned, and the third node then fills both.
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
        self.until("the volume is served by two nodes", |w| w.is_serving() && w.in_sync() == [0, 1]);
        self.write_blocks(0, 40);
        let origin = self.take_snapshot();
        self.write_blocks(8, 8);
        self.clone_snapshot(&origin);
        self.write_blocks(20, 8);
        self.take_snapshot();
        self.write_blocks(24, 8);
        self.discard_blocks(2, 4);
        // The dirty bits are cleared meanwhile, so they cannot tell the third replicas what to copy.
        self.run_for(15 * SECOND);
        self.start_node(2);
        self.await_that(Checker::Waits, "the returning node does not get its replicas", |w| {
            let mut mirrors = w.model.visible_volumes().flat_map(|volume| &volume.mirrors);
            mirrors.all(|mirror| mirror.in_sync.members.len() == 3)
        });
        self.read_blocks(0, 40);
    }
}
