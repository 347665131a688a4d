//! Scripted scenarios with snapshots, which both the tests and the planted faults use. They need
//! [`Setup::for_snapshots`](crate::Setup::for_snapshots), and panic if they do not unfold as
//! scripted.

use proto::cluster::{CloneSpec, MAX_HOLD_MS, SnapshotRef, SnapshotRequest, SnapshotSpec};
use proto::id::VolumeId;

use super::faults::HistoryFault;
use super::orders::Order;
use crate::checker::Checker;
use crate::model::Version;
use crate::net::Party;
use crate::world::{MS, SECOND, World};

/// A request that waits this long has waited for a slow write of a catalogue.
const DELAYED_AFTER: u64 = 300 * MS;

impl World {
    pub(super) fn begin_snapshot(&mut self, volumes: Vec<VolumeId>) -> SnapshotRef {
        let snapshot = SnapshotRef {
            volume: volumes[0],
            name: self.snapshots.new_name(),
        };
        let spec = SnapshotSpec {
            hold_ms: MAX_HOLD_MS,
            ..SnapshotSpec::new(volumes, snapshot.name.clone())
        };
        self.give_order(Order::Request(SnapshotRequest::Create(spec)));
        snapshot
    }

    fn is_complete(&self, snapshot: &SnapshotRef) -> bool {
        self.model.images().named(snapshot).is_some()
    }

    pub(super) fn await_snapshot(&mut self, snapshot: &SnapshotRef) {
        self.await_that(Checker::Waits, "a snapshot does not complete", |w| {
            w.is_complete(snapshot)
        });
    }

    pub(crate) fn take_snapshot(&mut self) -> SnapshotRef {
        let snapshot = self.begin_snapshot(vec![self.current().id]);
        self.await_snapshot(&snapshot);
        snapshot
    }

    pub(super) fn delete_snapshot(&mut self, snapshot: &SnapshotRef) {
        self.give_order(Order::Request(SnapshotRequest::Delete(vec![
            snapshot.clone(),
        ])));
    }

    /// Gives an order that interrupts the initiators, and waits until they can continue.
    fn branch(&mut self, order: Order) {
        self.give_order(order);
        self.until("the volume is served", |w| {
            w.is_serving() && w.snapshots.has_settled_catalogue(&w.model, w.current().id)
        });
    }

    pub(super) fn clone_snapshot(&mut self, origin: &SnapshotRef) {
        let spec = CloneSpec {
            name: self.snapshots.new_name(),
            ..CloneSpec::default()
        };
        self.branch(Order::Request(SnapshotRequest::Clone {
            origin: origin.clone(),
            spec,
        }));
    }

    /// Returns the snapshot of the state before.
    fn roll_back_to(&mut self, target: &SnapshotRef) -> SnapshotRef {
        let keep_as = self.snapshots.new_name();
        self.branch(Order::Request(SnapshotRequest::Rollback {
            target: target.clone(),
            keep_as: keep_as.clone(),
        }));
        SnapshotRef {
            volume: target.volume,
            name: keep_as,
        }
    }

    /// Sends one request through the serving gateway, and waits for its reply.
    pub(crate) fn request(&mut self, send: impl FnOnce(&mut Self, usize)) {
        if let Some(gateway) = self.operator.wanted()
            && self.failure().is_none()
        {
            send(self, gateway);
            self.await_replies();
        }
    }

    pub(super) fn write_blocks(&mut self, block: u64, count: u64) {
        self.request(|w, gateway| w.write(0, gateway, block, count, false));
    }

    pub(super) fn discard_blocks(&mut self, block: u64, count: u64) {
        self.request(|w, gateway| w.zero(0, gateway, block, count, false, true));
    }

    pub(super) fn read_blocks(&mut self, block: u64, count: u64) {
        self.request(|w, gateway| w.read(0, gateway, block, count));
    }

    /// Serves the current volume on gateway 0, and a companion on `gateway`.
    pub(super) fn open_two_volumes_on(&mut self, gateway: usize) -> [VolumeId; 2] {
        self.open();
        let first = self.current().id;
        self.branch(Order::NewVolume);
        self.snapshots.companion = Some((first, gateway));
        self.until("the companion is served", |w| {
            w.gateways[gateway]
                .session(first)
                .is_some_and(|it| it.is_serving())
        });
        [self.current().id, first]
    }

    /// Keeps four clients writing single blocks of each volume until the snapshot is complete.
    /// Returns the longest wait.
    fn write_until_complete(&mut self, snapshot: &SnapshotRef, volumes: &[VolumeId]) -> u64 {
        let mut longest = 0;
        let mut writes = 0;
        for _ in 0..20 * SECOND / MS {
            if self.is_complete(snapshot) || self.failure().is_some() {
                break;
            }
            for (client, volume) in volumes.iter().flat_map(|volume| [*volume; 4]).enumerate() {
                let gateway =
                    (0..self.gateways.len()).find(|g| self.gateways[*g].session(volume).is_some());
                if let Some(gateway) = gateway
                    && self.client_is_idle(client)
                {
                    writes += 1;
                    self.on_volume(volume, |w| {
                        w.write(client, gateway, writes * 67 % w.setup.blocks, 1, false)
                    });
                }
            }
            self.run_for(MS);
            longest = longest.max(
                self.work
                    .oldest_request(&self.env, 0)
                    .map_or(0, |(_, age)| age),
            );
        }
        self.await_snapshot(snapshot);
        self.await_replies();
        longest
    }

    /// Takes snapshots under continuous writes, while one node is slow to store the catalogue. No
    /// write may wait for that node.
    pub fn take_snapshots_under_writes(&mut self) {
        self.open();
        for slow_catalogue in [2 * DELAYED_AFTER, 0, 0] {
            self.nodes[2].faults.slow_catalogue = slow_catalogue;
            let snapshot = self.begin_snapshot(vec![self.current().id]);
            let longest = self.write_until_complete(&snapshot, &[snapshot.volume]);
            if longest > DELAYED_AFTER || self.counters.lost > 0 {
                let what = format!(
                    "S2: a snapshot costs {} replicas, and delays a write {longest} µs",
                    self.counters.lost
                );
                return self.env.fail(Checker::Quiet, what);
            }
        }
    }

    /// Takes snapshots while writes of the old layer are slow to reach one disk.
    pub fn take_snapshots_over_a_slow_disk(&mut self) {
        self.open();
        self.nodes[1].faults.slow = 100;
        for _ in 0..4 {
            let snapshot = self.begin_snapshot(vec![self.current().id]);
            self.write_until_complete(&snapshot, &[snapshot.volume]);
        }
    }

    /// Takes snapshots of two volumes under writes. The second gateway hears from the leader much
    /// later than the first.
    pub fn take_group_snapshots(&mut self) {
        let volumes = self.open_two_volumes_on(1);
        self.net.set_slow(Party::Gateway(1), true);
        for _ in 0..2 {
            let snapshot = self.begin_snapshot(volumes.to_vec());
            self.write_until_complete(&snapshot, &volumes);
        }
    }

    /// A gateway closes its volume while it holds a reply for the group's other owner (S4).
    pub fn close_while_a_group_switches(&mut self) {
        let volumes = self.open_two_volumes_on(1);
        self.begin_snapshot(volumes.to_vec());
        self.freeze(Party::Gateway(0));
        self.run_for(SECOND);
        self.freeze(Party::Gateway(1));
        self.thaw(Party::Gateway(0));
        self.run_for(SECOND);
        self.read(0, 0, 0, 1);
        self.run_for(SECOND / 4);
        assert!(!self.idle(), "the reply is held");
        self.close_session(0);
        self.run_for(SECOND / 4);
        assert!(self.idle(), "the close does not wait for the group");
        self.thaw(Party::Gateway(1));
    }

    /// A volume grows while its snapshot waits for the rest of its group, so the snapshot's layer
    /// gets a write beyond the snapshot's size. The next incremental backup must have that write.
    /// It needs backups and resizes.
    pub fn grow_during_a_snapshot(&mut self) {
        let volumes = self.open_two_volumes_on(1);
        // The operator grows a volume only after the first random request.
        self.allow(1);
        self.until("that request is answered", |w| w.spent() && w.idle());
        self.freeze(Party::Gateway(1));
        let snapshot = self.begin_snapshot(volumes.to_vec());
        let old_blocks = self.current().blocks;
        self.await_that(Checker::Waits, "the volume does not grow", |w| {
            w.blocks_at(0) > old_blocks
        });
        self.write_blocks(old_blocks, 1);
        assert!(
            !self.is_complete(&snapshot),
            "the snapshot is still pending"
        );
        self.thaw(Party::Gateway(1));
        self.await_that(Checker::Waits, "the group is not backed up", |w| {
            w.counters.backups == 2
        });
        self.take_snapshot();
        self.await_that(
            Checker::Waits,
            "the second snapshot is not backed up",
            |w| w.counters.backups == 3,
        );
    }

    /// Overwrites and discards between snapshots, rolls back, undoes that, and deletes the branch.
    pub fn roll_back_and_forth(&mut self) {
        self.open();
        self.write_blocks(0, 40);
        let first = self.take_snapshot();
        self.write_blocks(20, 40);
        self.write_blocks(300, 8);
        let second = self.take_snapshot();
        self.write_blocks(30, 40);
        self.discard_blocks(0, 8);
        self.discard_blocks(300, 4);
        self.read_blocks(296, 16);
        let before = self.roll_back_to(&first);
        self.read_blocks(0, 80);
        self.write_blocks(10, 40);
        let branch = self.roll_back_to(&before);
        self.read_blocks(0, 80);
        self.delete_snapshot(&branch);
        self.delete_snapshot(&second);
    }

    /// Writes to a clone in every way, clones it again, deletes the origins' snapshots, and
    /// flattens under them.
    pub fn write_to_clones(&mut self) {
        self.open();
        self.write_blocks(0, 64);
        for base in [0, 32] {
            let origin = self.take_snapshot();
            self.clone_snapshot(&origin);
            self.delete_snapshot(&origin);
            self.request(|w, gateway| w.query(0, gateway, base, 16));
            self.write_blocks(base, 4);
            self.discard_blocks(base + 8, 4);
            self.request(|w, gateway| w.merge(0, gateway, base + 16, 2, 3, false));
            self.read_blocks(0, 80);
        }
        self.flatten();
    }

    /// A node with layout 3 is cut off during the first snapshot, and returns.
    pub fn take_a_snapshot_without_an_old_replica(&mut self) {
        self.open();
        self.write_blocks(0, 40);
        self.cut(Party::Gateway(0), Party::Node(2));
        self.reset_link(0, 2);
        self.until("node 2 has left", |w| w.in_sync() == [0, 1]);
        self.take_snapshot();
        self.write_blocks(8, 8);
        self.reconnect(Party::Gateway(0), Party::Node(2));
    }

    /// A node misses writes, discards and snapshots. While it joins slowly, it is asked for one of
    /// them, and stores that snapshot's deletion long before the other nodes do.
    pub fn take_snapshots_without_a_node(&mut self) {
        self.open();
        self.write_blocks(0, 40);
        self.take_snapshot();
        self.cut(Party::Gateway(0), Party::Node(2));
        self.reset_link(0, 2);
        self.until("node 2 has left", |w| w.in_sync() == [0, 1]);
        self.write_blocks(8, 8);
        self.write_blocks(300, 8);
        self.discard_blocks(20, 4);
        let second = self.take_snapshot();
        self.write_blocks(12, 8);
        self.write_blocks(304, 8);
        self.take_snapshot();
        self.limit_resync(0, Some(512 << 10));
        self.reconnect(Party::Gateway(0), Party::Node(2));
        self.run_for(SECOND / 2);
        if let Some(image) = self.model.images().named(&second) {
            self.probe_all(self.replicas_of(2)[0], image, None, false);
        }
        for node in &mut self.nodes[..2] {
            node.faults.slow_catalogue = 2 * SECOND;
        }
        self.delete_snapshot(&second);
        self.until("node 2 is back", |w| w.in_sync() == [0, 1, 2]);
        self.limit_resync(0, None);
        if self.counters.lost > 1 {
            self.env.fail(
                Checker::Quiet,
                "S6: a new catalogue interrupts the join".to_owned(),
            );
        }
    }

    /// A node returns with a stale replica that has the snapshot, and the next owner finds that it
    /// needs a full resync. It keeps its watermark for as long as raft counts it as in sync.
    pub fn take_over_with_a_stale_node(&mut self) {
        self.open();
        self.write_blocks(0, 40);
        self.take_snapshot();
        for round in 0..4 {
            self.write_blocks(8, 8);
            self.until("everything is clean", |w| w.is_clean());
            if round == 0 {
                self.back_up_replicas(2);
            }
        }
        self.kill_gateway(0);
        self.kill_node(2, true);
        self.roll_back_replicas(2);
        self.start_node(2);
        self.run_for(2 * SECOND);
        self.want_on(1, false);
        let replica = self.replicas_of(2)[0];
        self.until("node 2 has left", |w| {
            let is_member = w.in_sync().contains(&2);
            if is_member
                && w.replicas[replica]
                    .stored_catalogue()
                    .is_ok_and(|(_, watermark)| watermark == 0)
            {
                w.env.fail(
                    Checker::Sealed,
                    "S7: a replica loses its watermark while it is in sync".to_owned(),
                );
            }
            !is_member
        });
        self.until("node 2 is back", |w| w.in_sync() == [0, 1, 2]);
    }

    /// The owner dies with a write that one node lacks. A snapshot is requested long before the
    /// next owner reaches that region.
    pub fn take_a_snapshot_during_reconciliation(&mut self) {
        self.open();
        self.write_blocks(0, 8);
        self.write_blocks(300, 8);
        self.cut(Party::Gateway(0), Party::Node(2));
        self.write(0, 0, 300, 8, false);
        self.run_for(100 * MS);
        self.kill_gateway(0);
        self.want_on(1, true);
        self.until("the session is there", |w| w.session(1).is_some());
        self.limit_resync(1, Some(64 << 10));
        self.until("the first region is reconciled", |w| {
            w.takes_requests(1) && w.status(1).unsettled == 1
        });
        let snapshot = self.begin_snapshot(vec![self.current().id]);
        self.run_for(SECOND);
        self.limit_resync(1, None);
        self.await_snapshot(&snapshot);
    }

    /// Unflushed blocks are overwritten and zeroed after the switch, and every node loses power
    /// before the seal's flush.
    pub fn lose_every_cache_during_a_snapshot(&mut self) {
        self.open();
        self.take_snapshot();
        self.until("nothing is dirty", |w| w.is_clean());
        self.write_blocks(0, 8);
        self.nodes[2].faults.slow_catalogue = 100 * MS;
        let snapshot = self.begin_snapshot(vec![self.current().id]);
        let version = self.model.committed().catalogues[&snapshot.volume].version;
        let replica = self.replicas_of(0)[0];
        let has_stored = |w: &mut Self| {
            w.replicas[replica]
                .core
                .as_ref()
                .is_some_and(|it| it.history().catalogue == version)
        };
        self.until("node 0 has the catalogue", has_stored);
        self.run_for(50 * MS);
        // The seal waits for this write.
        self.write(1, 0, 20, 1, false);
        self.nodes[0].faults.slow = 20_000;
        self.until("the write is on its way to the disk", |w| {
            w.replicas[replica].disk.is_busy()
        });
        self.nodes[0].faults.slow = 0;
        // Until after the switch, and before the periodic flush.
        self.run_for(180 * MS);
        self.write(0, 0, 0, 4, false);
        self.zero(2, 0, 4, 4, false, false);
        self.until("the new layer has both", |w| {
            w.client_is_idle(0) && w.client_is_idle(2)
        });
        assert!(
            !self.client_is_idle(1) || self.failure().is_some(),
            "the snapshot is not sealed yet"
        );
        self.nodes[2].faults.slow_catalogue = 0;
        for node in 0..3 {
            self.kill_node(node, true);
        }
        for node in 0..3 {
            self.start_node(node);
        }
        self.await_snapshot(&snapshot);
        self.read_blocks(0, 8);
    }

    /// Two partial writes leave a clone's block full of zeroes, and every process is killed before
    /// its checksum is stored.
    pub fn kill_a_clone_after_zeroing_sectors(&mut self) {
        self.open();
        self.write_blocks(0, 8);
        let origin = self.take_snapshot();
        self.clone_snapshot(&origin);
        self.request(|w, gateway| w.zero_sectors(0, gateway, 0, 4, true, false));
        self.until("nothing is dirty", |w| w.is_clean());
        self.request(|w, gateway| w.zero_sectors(0, gateway, 4, 4, false, false));
        self.kill_gateway(0);
        for node in 0..3 {
            self.kill_node(node, false);
        }
        for node in 0..3 {
            self.start_node(node);
        }
        self.start_gateway(0);
        self.until("the clone is served", |w| w.is_serving());
        self.read_blocks(0, 2);
    }

    /// Checks that a power cut after first overwrites leaves each block old or new, and never with
    /// its slot's earlier contents.
    pub fn preview_power_cuts_before_a_flush(&mut self) {
        self.open();
        self.take_snapshot();
        self.write_blocks(0, 8);
        let replica = self.replicas_of(0)[0];
        for _ in 0..20 {
            self.after_power_cut(replica, |w| {
                if !w.replicas[replica]
                    .versions(0..8, None, false)
                    .into_iter()
                    .all(Version::is_intact)
                {
                    w.env.fail(
                        Checker::OldContents,
                        "S12: a power cut leaves a version without its data".to_owned(),
                    );
                }
            });
        }
    }

    /// Checks what a power cut could leave after each write to one disk, during checkpoints and
    /// while a layer is folded.
    pub fn preview_power_cuts(&mut self) {
        self.open();
        self.write_blocks(0, 16);
        let first = self.take_snapshot();
        self.write_blocks(8, 32);
        self.take_snapshot();
        let replica = self.replicas_of(0)[0];
        let mut previewed = 0;
        let mut preview = |w: &mut Self| {
            let disk = &w.replicas[replica].disk;
            let version = [&disk.data, &disk.meta, &disk.area.file]
                .map(|file| file.version(false))
                .iter()
                .sum();
            if std::mem::replace(&mut previewed, version) != version {
                for _ in 0..2 {
                    w.after_power_cut(replica, |w| {
                        w.model.check_snapshots_on(&mut w.env, &w.replicas, replica)
                    })
                }
            }
            w.idle()
        };
        for round in 0..20 {
            self.write(0, 0, round % 5 * 8, 8, false);
            self.until("the write is answered", &mut preview);
        }
        self.delete_snapshot(&first);
        self.run_until(2 * SECOND, |w| {
            preview(w);
            false
        });
    }

    /// A node restarts without its area, and then another without its catalogue.
    pub fn lose_an_area_and_a_catalogue(&mut self) {
        self.open();
        self.write_blocks(0, 40);
        self.take_snapshot();
        self.write_blocks(20, 40);
        self.take_snapshot();
        for (node, fault) in [
            (2, HistoryFault::RemoveArea),
            (1, HistoryFault::FlipCatalogues(2)),
        ] {
            self.until("nothing is dirty", |w| w.is_clean());
            self.kill_node(node, true);
            self.damage_history(self.replicas_of(node)[0], fault);
            self.start_node(node);
            self.run_for(3 * SECOND);
        }
    }
}
