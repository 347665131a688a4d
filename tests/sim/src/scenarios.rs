//! Scripted scenarios of take-overs, joins and damaged metadata, which both the tests and the
//! planted faults use.

use client::mirror::Standing;
use node::replica::layout::MAP_BLOCKS;

use super::history::BLOCK_SECTORS;
use super::net::Party;
use super::world::{MS, SECOND, World};

impl World {
    /// Gateway 1 takes over from gateway 0, and reaches node 0 alone, which has lost its cache. The
    /// other two keep running with an unflushed write, and leave the set after the wait of R8.
    fn go_on_with_a_restarted_node(&mut self, while_down: impl FnOnce(&mut Self)) {
        self.write(0, 0, 10, 8, false);
        self.await_replies();
        self.kill_gateway(0);
        self.kill_node(0, true);
        for (gateway, node) in [(0, 1), (0, 2), (1, 1), (1, 2)] {
            self.cut(Party::Gateway(gateway), Party::Node(node));
        }
        while_down(self);
        self.start_node(0);
        self.want_on(1, true);
        self.until_after_lone_wait("it goes on with one node", |w| {
            w.is_serving() && w.in_sync() == [0]
        });
    }

    /// Reattaches node 0 without a restart, from gateway 1's session or from a new one on
    /// gateway 0. Returns the gateway.
    fn reattach(&mut self, same_session: bool) -> usize {
        if same_session {
            self.reset_link(1, 0);
        } else {
            self.start_gateway(0);
            self.want_on(0, true);
        }
        self.run_for(SECOND / 10);
        self.until("it serves again", |w| w.is_serving());
        usize::from(same_session)
    }

    /// Nodes 1 and 2 return, and join node 0. The blocks must read the same before, meanwhile, and
    /// from those two alone.
    fn read_around_the_return_of_the_evicted(&mut self, gateway: usize, first: u64, count: u64) {
        let read = |w: &mut Self| {
            w.read(2, gateway, first, count);
            w.await_replies();
            w.history().last_read().to_vec()
        };
        let before = read(self);
        assert_eq!(before.len() as u64, count * BLOCK_SECTORS, "it is served");
        for node in [1, 2] {
            self.reconnect(Party::Gateway(gateway), Party::Node(node));
        }
        assert_eq!(read(self), before);
        self.until("all are back", |w| w.in_sync() == [0, 1, 2]);
        self.kill_node(0, false);
        assert_eq!(read(self), before);
    }

    /// The evicted replicas return with an unflushed write whose loss was reported.
    ///
    /// # Panics
    /// The scenario does not unfold as scripted.
    pub fn return_with_a_write_that_was_abandoned(&mut self, same_session: bool) {
        self.open();
        self.go_on_with_a_restarted_node(|_| {});
        let gateway = self.reattach(same_session);
        self.read_around_the_return_of_the_evicted(gateway, 10, 8);
    }

    /// The last in-sync replica takes a write while the others are away, restarts and is
    /// reattached. The others then return, and the block is read.
    ///
    /// # Panics
    /// The scenario does not unfold as scripted.
    pub fn read_write_that_evicted_replicas_missed(&mut self, same_session: bool) {
        self.open();
        self.go_on_with_a_restarted_node(|_| {});
        self.write(0, 1, 300, 8, false);
        self.await_replies();
        self.kill_node(0, true);
        self.run_for(SECOND);
        self.start_node(0);
        self.run_for(SECOND);
        let gateway = self.reattach(same_session);
        self.read_around_the_return_of_the_evicted(gateway, 300, 8);
    }

    /// While the others are away, a write makes the last in-sync replica find a bad map page, and
    /// it is reattached. The others then return, and the block is read.
    ///
    /// # Panics
    /// The scenario does not unfold as scripted.
    pub fn read_write_under_bad_map_page(&mut self, same_session: bool) {
        // Outside the map page of region 0, which the take-over loads.
        let block = MAP_BLOCKS + 40;
        self.open();
        self.write(0, 0, block - 4, 16, false);
        self.await_replies();
        self.until("nothing is dirty", |w| w.is_clean());
        self.go_on_with_a_restarted_node(|w| w.corrupt_map_page(0, block));
        self.write(0, 1, block, 4, false);
        self.await_replies();
        let gateway = self.reattach(same_session);
        self.read_around_the_return_of_the_evicted(gateway, block, 4);
    }

    /// A write finds a bad map page, and the other blocks under that page are hardly read.
    ///
    /// # Panics
    /// The scenario does not unfold as scripted.
    pub fn write_under_bad_map_page(&mut self) {
        self.open();
        for first in (0..MAP_BLOCKS).step_by(64) {
            self.write(0, 0, first, 64, false);
            self.await_replies();
        }
        self.until("nothing is dirty", |w| w.is_clean());
        self.kill_node(2, false);
        self.corrupt_map_page(2, 0);
        self.start_node(2);
        self.until("node 2 is back", |w| {
            w.in_sync() == [0, 1, 2] && w.is_clean()
        });
        self.write(0, 0, 300, 4, false);
        self.await_replies();
        assert_eq!(self.suspect(2), 3, "node 2 has found its page bad");
    }

    /// The last in-sync replica loses power and a map page of a dirty region. Clients then read
    /// written and unwritten blocks of that region.
    ///
    /// # Panics
    /// The scenario does not unfold as scripted.
    pub fn lose_a_map_page_over_old_contents(&mut self) {
        self.open();
        self.kill_node(1, false);
        self.kill_node(2, false);
        self.until("only node 0 is left", |w| w.in_sync() == [0]);
        self.write(0, 0, 10, 8, false);
        self.await_replies();
        self.kill_node(0, true);
        self.corrupt_map_page(0, 0);
        self.start_node(0);
        self.read(1, 0, 100, 8);
        self.read(2, 0, 10, 8);
        self.await_replies();
        self.start_node(1);
        self.start_node(2);
    }

    /// The last in-sync replica loses power while writing a map page. The page's other regions must
    /// stay readable, although no other replica is available.
    ///
    /// # Panics
    /// The scenario does not unfold as scripted.
    pub fn tear_map_page_of_clean_regions(&mut self) {
        self.open();
        for (client, first) in [(0, 0), (1, 256), (2, 512)] {
            self.write(client, 0, first, 64, false);
        }
        self.await_replies();
        self.flush(0, 0);
        self.until("nothing is dirty", |w| w.is_clean());
        self.kill_node(1, false);
        self.kill_node(2, false);
        self.until("only node 0 is left", |w| w.in_sync() == [0]);
        self.write(0, 0, 10, 8, false);
        let wait = self.env.rng.between(4 * MS, 14 * MS);
        self.run_for(wait);
        self.kill_node(0, true);
        self.start_node(0);
        for (client, first) in [(1, 256), (2, 512)] {
            self.read(client, 0, first, 64);
        }
        self.await_replies();
        self.start_node(1);
        self.start_node(2);
    }

    /// A replica joins while the last in-sync replica cannot read, so the blocks that it missed are
    /// marked bad. It then becomes the last replica, and those blocks are read after a neighbouring
    /// write has failed.
    ///
    /// # Panics
    /// The scenario does not unfold as scripted.
    pub fn read_blocks_marked_bad_in_a_join(&mut self) {
        self.open();
        self.write(0, 0, 0, 64, false);
        self.await_replies();
        self.kill_node(1, false);
        self.kill_node(2, false);
        self.until("only node 0 is left", |w| w.in_sync() == [0]);
        self.write(0, 0, 40, 4, false);
        self.await_replies();
        self.nodes[0].faults.read_errors = 1000;
        self.start_node(1);
        self.until("node 1 is in sync, with its blocks marked bad", |w| {
            w.in_sync() == [0, 1]
        });
        self.kill_node(0, false);
        self.until("only node 1 is left", |w| w.in_sync() == [1]);
        // The failed write may have left anything, so a block that matches no checksum could be
        // accepted.
        self.nodes[1].faults.full = true;
        self.write(0, 0, 40, 4, false);
        self.await_replies();
        self.end_fault(Party::Node(1));
        self.read(1, 0, 40, 4);
        self.await_replies();
        self.end_fault(Party::Node(0));
        self.start_node(0);
        self.start_node(2);
    }

    /// A take-over finds two dirty regions, and reaches the one that differs only much later.
    ///
    /// # Panics
    /// The scenario does not unfold as scripted.
    pub fn clear_dirty_bits_during_reconciliation(&mut self) {
        self.open();
        // Allocated, so that there is something to compare.
        self.write(0, 0, 0, 8, false);
        self.write(1, 0, 300, 8, false);
        self.await_replies();
        self.until("nothing is dirty", |w| w.is_clean());
        self.write(0, 0, 0, 8, false);
        self.await_replies();
        self.cut(Party::Gateway(0), Party::Node(2));
        self.write(0, 0, 300, 8, false);
        self.run_for(100 * MS);
        self.kill_gateway(0);
        self.want_on(1, true);
        self.until("the session is there", |w| w.session(1).is_some());
        // The second region starts in 16 seconds.
        self.limit_resync(1, Some(64 << 10));
        self.until("the first region is reconciled", |w| {
            w.takes_requests(1) && w.status(1).unsettled == 1
        });
        self.run_for(10 * SECOND);
        assert_eq!(
            (self.in_sync(), self.status(1).unsettled),
            (vec![0, 1, 2], 1)
        );
        self.limit_resync(1, None);
    }

    /// Gateway 0 loses node 2, which leaves the set.
    fn cut_off_node_2(&mut self) {
        self.cut(Party::Gateway(0), Party::Node(2));
        self.reset_link(0, 2);
        self.until("node 2 has left", |w| w.in_sync() == [0, 1]);
    }

    fn has_joining_replica(&self, gateway: usize) -> bool {
        self.status(gateway)
            .replicas
            .iter()
            .any(|r| matches!(r.standing, Standing::Joining { .. }))
    }

    /// A replica returns while a write to an unallocated region is pending on the others. Another
    /// region delays its join.
    ///
    /// # Panics
    /// The scenario does not unfold as scripted.
    pub fn join_with_write_in_flight(&mut self) {
        self.open();
        self.write(0, 0, 0, 8, false);
        self.write(1, 0, 300, 8, false);
        self.await_replies();
        // Its process keeps running, so it knows what it has allocated.
        self.cut_off_node_2();
        self.write(0, 0, 0, 8, false);
        self.write(1, 0, 300, 8, false);
        self.await_replies();
        // The second region in 16 seconds.
        self.limit_resync(0, Some(64 << 10));
        self.run_for(SECOND);
        for node in &mut self.nodes[..2] {
            node.faults.slow = 5_000;
        }
        self.write(0, 0, 600, 8, false);
        self.reconnect(Party::Gateway(0), Party::Node(2));
        self.until("node 2 is attached", |w| w.has_joining_replica(0));
        self.run_for(50 * MS);
        assert!(!self.client_is_idle(0), "the write is in flight");
        for node in &mut self.nodes[..2] {
            node.faults.slow = 0;
        }
        self.await_replies();
        self.limit_resync(0, None);
        self.until("node 2 is back", |w| w.in_sync() == [0, 1, 2]);
    }

    /// A node comes back with files from before a write that it had answered.
    ///
    /// # Panics
    /// The scenario does not unfold as scripted.
    pub fn return_rolled_back(&mut self) {
        self.open();
        self.write(0, 0, 0, 64, false);
        self.await_replies();
        self.until("nothing is dirty", |w| w.is_clean());
        self.back_up_replicas(2);
        self.write(0, 0, 0, 64, false);
        self.await_replies();
        self.kill_node(2, true);
        self.until("node 2 has left", |w| w.in_sync() == [0, 1]);
        self.roll_back_replicas(2);
        self.start_node(2);
        self.until("node 2 is back", |w| w.in_sync() == [0, 1, 2]);
    }

    /// A copy is still in transit when its source is lost, and arrives after a newer write.
    ///
    /// # Panics
    /// The scenario does not unfold as scripted.
    pub fn deliver_copy_after_its_source_is_lost(&mut self) {
        self.open();
        // Nodes connect for their first copy; that connection is there when the paths are cut.
        for last in [false, true] {
            self.write(0, 0, 0, 64, false);
            self.await_replies();
            self.cut_off_node_2();
            self.write(0, 0, 0, 64, false);
            self.await_replies();
            if last {
                for node in 0..2 {
                    self.cut(Party::Node(node), Party::Node(2));
                }
            }
            self.reconnect(Party::Gateway(0), Party::Node(2));
            if !last {
                self.until("node 2 is back", |w| w.in_sync() == [0, 1, 2]);
            }
        }
        self.until("node 2 is attached", |w| w.has_joining_replica(0));
        self.run_for(100 * MS);
        for node in 0..2 {
            self.reset_link(0, node);
        }
        self.until("node 2 is back, by way of the gateway", |w| {
            w.in_sync() == [0, 1, 2]
        });
        self.write(1, 0, 0, 64, false);
        self.await_replies();
        for node in 0..2 {
            self.reconnect(Party::Node(node), Party::Node(2));
        }
        self.run_for(SECOND);
        self.until("nothing is dirty", |w| w.is_clean());
    }

    /// A node with a slow disk returns under continuous writes. With `flushes`, one client only
    /// flushes.
    ///
    /// # Panics
    /// The scenario does not unfold as scripted.
    pub fn join_under_writes(&mut self, flushes: bool) {
        self.open();
        self.write(0, 0, 0, 64, false);
        self.await_replies();
        self.cut_off_node_2();
        self.write(0, 0, 0, 64, false);
        self.await_replies();
        self.nodes[2].faults.slow = 100;
        self.reconnect(Party::Gateway(0), Party::Node(2));
        let mut block = 64;
        for _ in 0..4_000 {
            for client in (0..3)
                .filter(|client| self.client_is_idle(*client))
                .collect::<Vec<_>>()
            {
                if flushes && client == 0 {
                    self.flush(client, 0);
                    continue;
                }
                self.write(client, 0, block, 1, false);
                block = 64 + (block - 63) % 400;
            }
            self.run_for(MS);
            if self.in_sync() == [0, 1, 2] {
                break;
            }
        }
        self.nodes[2].faults.slow = 0;
        self.await_replies();
        self.until("node 2 is back", |w| w.in_sync() == [0, 1, 2]);
    }

    /// The volume's owner dies after a write that did not reach these nodes.
    fn kill_owner_after_partial_write(&mut self, nodes: &[usize]) {
        self.open();
        self.write(0, 0, 0, 64, false);
        self.await_replies();
        self.until("nothing is dirty", |w| w.is_clean());
        for node in nodes {
            self.cut(Party::Gateway(0), Party::Node(*node));
        }
        self.write(0, 0, 10, 8, false);
        self.run_for(100 * MS);
        self.kill_gateway(0);
    }

    /// A write reaches one node and its gateway dies. The next gateway equalises a second node, but
    /// has lost the third and cannot commit its eviction. The block is read, and later read again
    /// from the third node alone.
    ///
    /// # Panics
    /// The scenario does not unfold as scripted.
    pub fn read_write_that_an_unevicted_replica_lacks(&mut self) {
        self.kill_owner_after_partial_write(&[1, 2]);
        // Until it has a lease of its own, it waits for all replicas.
        self.cut(Party::Gateway(1), Party::Node(2));
        self.want_on(1, true);
        self.until("the session is there", |w| w.session(1).is_some());
        // The region is equalised at once, and again in 16 seconds.
        self.limit_resync(1, Some(64 << 10));
        self.run_for(1500 * MS);
        self.reconnect(Party::Gateway(1), Party::Node(2));
        self.until("it has decided", |w| {
            w.takes_requests(1) && w.status(1).unsettled > 0
        });
        self.cut(Party::Gateway(1), Party::Control);
        self.reset_link(1, 2);
        self.until("node 2 is attached again", |w| w.has_joining_replica(1));
        assert_eq!(self.in_sync(), [0, 1, 2], "its removal is not committed");
        self.flush(1, 1);
        self.run_for(200 * MS);
        self.read(2, 1, 10, 8);
        self.run_for(SECOND);
        self.kill_gateway(1);
        for node in 0..2 {
            self.kill_node(node, false);
        }
        self.start_gateway(0);
        self.reconnect(Party::Gateway(0), Party::Node(2));
        self.want_on(0, true);
        self.until("it goes on with node 2", |w| {
            w.takes_requests(0) && w.in_sync() == [2]
        });
        self.read(3, 0, 10, 8);
        self.await_replies();
        for node in 0..2 {
            self.start_node(node);
        }
    }

    /// An owner dies with a write on two replicas. The next owner reaches only the third, and dies
    /// too.
    ///
    /// # Panics
    /// The scenario does not unfold as scripted.
    pub fn read_without_partial_write_of_dead_owner(&mut self) {
        self.kill_owner_after_partial_write(&[2]);
        for node in 0..2 {
            self.cut(Party::Gateway(1), Party::Node(node));
        }
        self.want_on(1, true);
        self.until("it serves", |w| {
            w.session(1).is_some_and(|session| session.is_serving())
        });
        self.cut(Party::Gateway(1), Party::Control);
        self.read(1, 1, 10, 8);
        self.run_for(SECOND);
        assert_eq!(self.in_sync(), [0, 1, 2], "no eviction is committed");
        self.kill_gateway(1);
        self.reconnect(Party::Gateway(0), Party::Node(2));
        self.start_gateway(0);
        self.want_on(0, true);
        self.until("it serves", |w| {
            w.session(0).is_some_and(|session| session.is_serving())
        });
        self.read(2, 0, 10, 8);
        self.await_replies();
    }

    /// The owner freezes before it acknowledges a completed write, and every node loses power.
    /// Gateway 1 takes over, and the old owner resumes within its lease. Gateway 1 then flushes,
    /// and the blocks are read after a second cache loss.
    ///
    /// # Panics
    /// The scenario does not unfold as scripted.
    pub fn resume_owner_after_its_write_is_lost(&mut self) {
        let is_settled = |w: &mut Self| {
            w.session(1)
                .is_some_and(|session| session.core.mirrors()[0].is_settled())
        };
        self.open();
        // A reply shows that the owner has its first lease.
        self.read(0, 0, 10, 2);
        self.await_replies();
        self.write(0, 0, 10, 2, false);
        self.freeze(Party::Gateway(0));
        self.run_for(100 * MS);
        self.power_cycle_all_nodes();
        self.want_on(1, true);
        self.until("the session is there", |w| w.session(1).is_some());
        // Long enough for a take-over that does not wait for the old lease.
        self.run_until(SECOND, is_settled);
        assert!(!self.client_is_idle(0), "the write is not acknowledged yet");
        let completed = self.counters.completed;
        self.thaw(Party::Gateway(0));
        self.await_replies();
        assert_eq!(
            self.counters.completed,
            completed + 1,
            "the old owner acknowledges the write"
        );
        self.until("gateway 1 has reconciled the mirror", is_settled);
        self.flush(1, 1);
        self.await_replies();
        // The history lets a write that spans a POWER ON precede the surviving value. Only at the
        // next loss does it require that the flushed write has replaced that value.
        self.kill_gateway(1);
        self.power_cycle_all_nodes();
        self.start_gateway(1);
        self.until("gateway 1 has reconciled the mirror again", is_settled);
        self.read(1, 1, 10, 2);
        self.await_replies();
    }

    fn power_cycle_all_nodes(&mut self) {
        for node in 0..3 {
            self.kill_node(node, true);
        }
        for node in 0..3 {
            self.start_node(node);
        }
    }

    /// The evicted replicas return with an unflushed write whose loss was reported, and are lost
    /// again before they have joined.
    ///
    /// # Panics
    /// The scenario does not unfold as scripted.
    pub fn lose_evicted_replicas_again(&mut self) {
        self.open();
        self.go_on_with_a_restarted_node(|_| {});
        for node in [1, 2] {
            self.reconnect(Party::Gateway(1), Party::Node(node));
        }
        self.until("one has begun to join", |w| w.has_joining_replica(1));
        for node in [1, 2] {
            self.reset_link(1, node);
            self.cut(Party::Gateway(1), Party::Node(node));
        }
        assert_eq!(self.in_sync(), [0], "no join has ended");
        self.read_around_the_return_of_the_evicted(1, 10, 8);
    }
}
