//! Scripted late writes of NVMe hosts. Each host repeats a write, and writes newer data, before the
//! first attempt arrives.

use crate::checker::Checker;
use crate::net::Party;
use crate::pair::Pair;
use crate::world::{MS, SECOND, World};

/// Every lane sends a command within this time.
const LANES_BUSY: u64 = 600 * MS;

impl Pair {
    /// Waits until every lane can have written twice.
    fn await_writes(&mut self, world: &mut World, what: &str) {
        let writes = self.hosts.writes;
        self.expect(world, 20 * SECOND, what, |pair, _| {
            pair.hosts.writes > writes + 20
        });
    }
}

impl World {
    /// The hosts only write, so that each lane has a write in flight at a fault.
    fn start_nvme_pair(&mut self, cards: usize) -> Pair {
        self.setup.nvme = true;
        let mut pair = self.start_pair(cards);
        pair.expect(self, 30 * SECOND, "all paths are up", |pair, _| {
            pair.hosts.has_all_paths()
        });
        pair.hosts.prefer = Some(pair.owner);
        pair.await_writes(self, "the hosts write");
        pair
    }

    /// The owner is cut off with writes on their way to the replicas. They arrive after the partner
    /// has taken over, and the epoch must fence them (R1).
    pub fn deliver_nvme_writes_from_an_old_owner(&mut self) {
        let mut pair = self.start_nvme_pair(1);
        let old = pair.owner;
        pair.isolate(self, old, 8 * SECOND);
        pair.hosts
            .reset_controllers(old, self.now() + LANES_BUSY, 0);
        pair.run_for(self, LANES_BUSY);
        pair.await_writes(self, "writes resume at the partner");
        // Only a read shows a write of an older epoch.
        pair.hosts.only_reads = true;
        pair.run_for(self, LANES_BUSY);
        pair.finish(self);
    }

    /// The hosts lose only their paths to the owner. The partner is Inaccessible, so they wait
    /// until those paths return.
    pub fn stall_nvme_paths_to_the_owner(&mut self) {
        let mut pair = self.start_nvme_pair(1);
        pair.hosts.stall(pair.owner, u64::MAX);
        pair.hosts
            .reset_controllers(pair.owner, self.now() + LANES_BUSY, 0);
        let completed = self.counters.forwarded;
        pair.run_for(self, 5 * SECOND);
        if self.counters.forwarded > completed {
            return self.env.fail(
                Checker::Ghost,
                "the partner serves commands that may still reach the owner".to_owned(),
            );
        }
        pair.hosts.stall(pair.owner, 0);
        pair.await_writes(self, "writes resume at the owner");
        pair.finish(self);
    }

    /// Writes stall on their way to the owner. They arrive after that gateway has lost the volume
    /// and regained it, so no epoch fences them.
    pub fn deliver_nvme_writes_to_a_returned_owner(&mut self) {
        let mut pair = self.start_nvme_pair(1);
        let old = pair.owner;
        pair.hosts.stall(old, u64::MAX);
        pair.hosts
            .reset_controllers(old, self.now() + LANES_BUSY, 0);
        pair.run_for(self, LANES_BUSY);
        // Without a view, the owner learns of the take-over from the replicas, and ends its session
        // without a close.
        pair.freeze(self, old, 4 * SECOND);
        pair.cut(self, Party::Gateway(old), Party::Control, 6 * SECOND);
        pair.await_writes(self, "writes resume at the partner");
        pair.run_for(self, 4 * SECOND);
        self.want_on(old, false);
        pair.expect(
            self,
            20 * SECOND,
            "the first gateway serves again",
            |_, world| world.is_offered(old),
        );
        pair.run_for(self, SECOND);
        pair.hosts.stall(old, 0);
        pair.await_writes(self, "writes resume at the first gateway");
        pair.finish(self);
    }

    /// The hosts reconnect to the owner, and the writes of their earlier controllers arrive
    /// afterwards.
    pub fn reconnect_with_nvme_writes_in_the_network(&mut self) {
        let mut pair = self.start_nvme_pair(1);
        pair.hosts
            .reset_controllers(pair.owner, self.now() + LANES_BUSY, self.now() + 3 * SECOND);
        pair.run_for(self, 4 * SECOND);
        pair.await_writes(self, "the new controllers write");
        pair.finish(self);
    }

    /// The hosts have two paths to the owner, and give up the one in use. Its writes arrive after
    /// the shorter keep-alive timers have expired, and before host 0's has.
    pub fn lose_one_of_two_nvme_paths_to_the_owner(&mut self) {
        let mut pair = self.start_nvme_pair(2);
        let arrival = self.now() + 14 * SECOND;
        pair.hosts
            .reset_controllers(pair.owner, self.now() + LANES_BUSY, arrival);
        pair.run_for(self, 2 * LANES_BUSY);
        let writes = pair.hosts.writes;
        pair.expect(self, 12 * SECOND, "the second paths serve", |pair, _| {
            pair.hosts.writes > writes
        });
        let left = (arrival + SECOND).saturating_sub(self.now());
        pair.run_for(self, left);
        pair.await_writes(self, "the hosts keep writing");
        pair.finish(self);
    }

    /// The hosts reconnect to the owner while the writes of their earlier controllers wait for a
    /// replica.
    pub fn reconnect_with_nvme_writes_in_the_device(&mut self) {
        let mut pair = self.start_nvme_pair(1);
        pair.cut(
            self,
            Party::Gateway(pair.owner),
            Party::Node(0),
            2 * LANES_BUSY,
        );
        pair.hosts
            .reset_controllers(pair.owner, self.now() + LANES_BUSY, 0);
        pair.await_writes(self, "the new controllers write");
        pair.finish(self);
    }
}
