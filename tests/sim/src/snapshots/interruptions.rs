//! Scripted scenarios in which a failure meets a rollback, a deletion or a flattening. See
//! `scenarios` for what they need.

use proto::cluster::SnapshotRequest;

use super::orders::Order;
use crate::disk::PAGE;
use crate::model::Version;
use crate::net::Party;
use crate::world::{SECOND, World};

/// The most attempts to tear a map page with a power cut.
const TEAR_ATTEMPTS: usize = 200;

impl World {
    /// Gateway 1 takes over and closes at once for a rollback. Gateway 0 does not learn of it, and
    /// keeps its lease.
    pub fn roll_back_after_a_take_over(&mut self) {
        self.open();
        self.write_blocks(0, 8);
        let target = self.take_snapshot();
        self.write_blocks(0, 8);
        self.until("nothing is dirty", |w| w.is_clean());
        let cuts = [
            (0, Party::Control),
            (0, Party::Node(0)),
            (0, Party::Node(1)),
            (1, Party::Node(2)),
        ];
        let cuts = cuts.map(|(gateway, other)| {
            [
                (Party::Gateway(gateway), other),
                (other, Party::Gateway(gateway)),
            ]
        });
        let cuts = cuts.concat();
        for (from, to) in cuts.iter() {
            self.cut(*from, *to);
        }
        self.want_on(1, true);
        self.until("the other gateway has opened the volume", |w| {
            w.session(1).is_some()
        });
        let keep_as = self.snapshots.new_name();
        self.give_order(Order::Request(SnapshotRequest::Rollback {
            target,
            keep_as,
        }));
        for (from, to) in cuts.iter() {
            self.reconnect(*from, *to);
        }
        self.until("the volume is served", |w| w.is_serving());
        self.read_blocks(0, 8);
    }

    /// A node is killed between writing and syncing a deletion. It restarts without its gateway,
    /// and sweeps.
    pub fn kill_a_node_while_it_stores_a_deletion(&mut self) {
        self.open();
        self.write_blocks(0, 16);
        let first = self.take_snapshot();
        self.write_blocks(0, 16);
        self.take_snapshot();
        self.until("nothing is dirty", |w| w.is_clean());
        let replica = self.replicas_of(2)[0];
        self.delete_snapshot(&first);
        self.until("the deletion is in the page cache", |w| {
            let file = &w.replicas[replica].disk.catalogue;
            file.cached(0) != file.durable(0)
        });
        self.kill_node(2, false);
        self.cut(Party::Gateway(0), Party::Node(2));
        self.start_node(2);
        self.run_for(5 * SECOND);
        self.model
            .check_snapshots_on(&mut self.env, &self.replicas, replica);
        self.reconnect(Party::Gateway(0), Party::Node(2));
    }

    /// All nodes lose power while a flattening fills the root under a snapshot. That tears the map
    /// page of every replica.
    pub fn tear_map_pages_during_a_flattening(&mut self) {
        self.open();
        self.write_blocks(0, 200);
        let origin = self.take_snapshot();
        self.clone_snapshot(&origin);
        self.write_blocks(0, 8);
        self.take_snapshot();
        self.until("nothing is dirty", |w| w.is_clean());
        let volume = self.current().id;
        self.give_order(Order::Request(SnapshotRequest::Flatten { volume }));
        self.tear_next_map_pages();
        self.read_blocks(0, 200);
    }

    /// All nodes lose power while they store the checksum of a logged write whose layer is sealed
    /// already. That tears the map page of every replica.
    pub fn tear_map_pages_under_a_sealed_layer(&mut self) {
        self.open();
        self.write_blocks(0, 200);
        self.until("nothing is dirty", |w| w.is_clean());
        let snapshot = self.begin_snapshot(vec![self.current().id]);
        self.until("the catalogue is being stored", |w| {
            w.replicas.iter().any(|r| r.disk.area.bytes() > 0)
        });
        // The flush that seals the layer leaves this write in the log (W3).
        self.write_blocks(7, 1);
        self.await_snapshot(&snapshot);
        self.tear_next_map_pages();
        self.read_blocks(0, 200);
    }

    /// Cuts the power of each node while it writes its first map page, and then starts all again.
    fn tear_next_map_pages(&mut self) {
        let mut running = self.model.members_of(&self.replicas, self.current().id, 0);
        while !running.is_empty() && self.failure().is_none() {
            let is_writing_map = |w: &Self, replica: usize| {
                let r = &w.replicas[replica];
                let page = r.layout.map(0) / PAGE;
                r.disk.meta.cached(page) != r.disk.meta.durable(page)
            };
            self.until("a map page is being written", |w| {
                running.iter().any(|replica| is_writing_map(w, *replica))
            });
            let Some(at) = running
                .iter()
                .position(|replica| is_writing_map(self, *replica))
            else {
                return;
            };
            self.tear_map_page(running.remove(at));
        }
        for node in 0..3 {
            self.start_node(node);
        }
    }

    /// Cuts the power of a replica's node so that its first map page is torn.
    fn tear_map_page(&mut self, replica: usize) {
        let cached = self.replicas[replica].disk.clone();
        for _ in 0..TEAR_ATTEMPTS {
            let r = &mut self.replicas[replica];
            r.disk = cached.clone();
            r.disk.lose_cache(&mut self.snapshots.rng);
            if matches!(r.versions(0..1, None, false)[0], Version::Unknown) {
                return self.kill_node(self.replicas[replica].node, true);
            }
        }
        panic!("no power cut tears the map page");
    }
}
