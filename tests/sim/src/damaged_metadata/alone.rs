//! Scenarios in which the metadata of node 0 is damaged while it has the only in-sync replica. The
//! mirror may have no other. They need layout 7 on every node, and panic if they do not unfold as
//! scripted.

use node::replica::FileKind;

use super::outvoted::{UNWRITTEN, WRITTEN};
use crate::disk::{FilePage, PAGE, PageDamage};
use crate::outages::Stop;
use crate::scattered::FAR;
use crate::world::{MS, SECOND, World};

/// The first page of the checksum journal in the log (W10).
const JOURNAL_PAGE: u64 = 33;
/// The offset of the blocks' checksums in a map page.
const MAP_CHECKSUMS: usize = 512;

impl World {
    /// Kills the other nodes, and returns the replica that is left.
    fn leave_node_0_alone(&mut self) -> usize {
        for node in 1..self.nodes.len() {
            self.kill_node(node, false);
        }
        self.until("only node 0 is left", |w| w.in_sync() == [0]);
        self.run_for(200 * MS);
        let replica = self.replicas_of(0)[0];
        self.replicas[replica].disk.forget_flushes();
        replica
    }

    fn cut_power_of_node_0(&mut self) {
        self.kill_gateway(0);
        self.kill_node(0, true);
    }

    fn boot_all(&mut self) {
        self.boot(&Vec::from_iter(0..self.nodes.len()));
    }

    /// Every replica returns. No block fails to read, before or after their joins.
    fn boot_all_and_read(&mut self) {
        self.boot_all();
        self.await_service();
        self.read_without_errors(FAR, 140);
        self.await_full_redundancy();
        self.read_without_errors(FAR, 140);
    }

    /// Logs four overwrites, each in a record of its own, and cuts the power. Their blocks are durable
    /// in place too if `is_in_place`.
    fn cut_power_after_four_records(&mut self, is_in_place: bool) -> usize {
        self.open_with_data();
        let replica = self.leave_node_0_alone();
        for n in 0..4 {
            self.write_and_wait(WRITTEN + 2 * n, 1, true);
        }
        if is_in_place {
            // The log puts its blocks in place only once it has many.
            for n in 0..4 {
                self.write_and_wait(8 * n, 8, true);
            }
            self.until("the block is in place", |w| {
                let disk = &w.replicas[replica].disk;
                disk.data.cached(WRITTEN).as_ref() == disk.logged(WRITTEN)
            });
            // This write bypasses the log, so its flush syncs the data extent.
            self.write_and_wait(UNWRITTEN, 32, true);
        }
        self.replicas[replica].disk.loses_unsynced = true;
        self.cut_power_of_node_0();
        replica
    }

    /// W6: the header of an old record is damaged, and the next record restores it.
    pub fn damage_an_old_header(&mut self, damage: PageDamage) {
        self.cut_power_after_four_records(false);
        self.damage_header_of(0, WRITTEN, damage);
        self.boot_all_and_read();
    }

    /// W5: the data of an old record is damaged, and is not replayed over the good copy in place.
    pub fn damage_old_logged_data(&mut self, damage: PageDamage) {
        let replica = self.cut_power_after_four_records(true);
        self.damage_metadata(replica, self.logged_page_of(0, WRITTEN), damage);
        self.boot_all_and_read();
    }

    /// W6: two headers in a row are damaged, so the first record is lost and its block is unknown. The
    /// mirror must wait. A forced recovery then takes this member, and loses only that block.
    pub fn damage_two_headers_and_force(&mut self) {
        let replica = self.cut_power_after_four_records(false);
        let headers = [WRITTEN, WRITTEN + 2].map(|block| {
            let data = self.logged_page_of(0, block);
            FilePage {
                page: data.page - 1,
                ..data
            }
        });
        for header in headers {
            self.damage_metadata(replica, header, PageDamage::Flip);
        }
        self.boot_all();
        if !self.run_until(20 * SECOND, |w| w.is_serving()) {
            let volume = self.current().id;
            self.model.history_of(volume).give_up_block(WRITTEN);
            self.replicas[replica].was_replaced = true;
            assert!(self.recover_if_blocked(), "the mirror has no usable member");
            self.await_service();
        }
        self.read_without_errors(FAR, 140);
        self.await_full_redundancy();
    }

    /// W10: a page of the checksum journal is damaged, and the tail's parity restores it. It needs
    /// [`Setup::with_scattered_writes`](crate::Setup::with_scattered_writes).
    pub fn damage_the_checksum_journal(&mut self, damage: PageDamage) {
        self.open_with_data();
        let replica = self.leave_node_0_alone();
        self.write_and_wait(WRITTEN, 1, true);
        self.until("the segment is journaled", |w| {
            w.replicas[replica]
                .disk
                .journaled_checksum(WRITTEN)
                .is_some()
        });
        self.cut_power_of_node_0();
        let at = FilePage {
            file: FileKind::Log,
            page: JOURNAL_PAGE,
        };
        self.damage_metadata(replica, at, damage);
        self.boot_all_and_read();
    }

    /// S12: a page of the snapshot area's journal is damaged, and the next one restores it. It needs
    /// [`Setup::for_snapshots`](crate::Setup::for_snapshots).
    pub fn damage_the_journal_of_the_area(&mut self, damage: PageDamage) {
        self.open_with_data();
        self.take_snapshot();
        let replica = self.leave_node_0_alone();
        self.write_and_wait(FAR, 1, true);
        self.replicas[replica].disk.forget_flushes();
        self.write_and_wait(WRITTEN, 1, true);
        let pages = self.replicas[replica].disk.flushed_metadata();
        let at = pages.into_iter().find(|at| at.file == FileKind::Area);
        self.write_and_wait(WRITTEN + 2, 1, true);
        self.cut_power_of_node_0();
        self.damage_metadata(replica, at.expect("the version is journaled"), damage);
        self.boot_all_and_read();
    }

    /// S12: the `nth` page that the last flush wrote to the area's journal is damaged, after a superblock
    /// has vouched for that flush. It needs [`Setup::for_snapshots`](crate::Setup::for_snapshots).
    pub fn damage_the_last_flush_of_the_area(&mut self, nth: usize, damage: PageDamage) {
        self.open_with_data();
        self.take_snapshot();
        self.write_and_wait(FAR, 1, true);
        let replica = self.replicas_of(0)[0];
        self.replicas[replica].disk.forget_flushes();
        self.write_and_wait(WRITTEN, 1, true);
        let mut pages = self.replicas[replica].disk.flushed_metadata();
        pages.retain(|at| at.file == FileKind::Area);
        pages.sort_by_key(|at| at.page);
        // The new in-sync set is stored in the superblock.
        self.leave_node_0_alone();
        self.cut_power_of_node_0();
        self.damage_metadata(replica, pages[nth], damage);
        self.boot_all_and_read();
    }

    /// W7: the disk loses the write of a dirty bit, the only trace of what the other replicas miss.
    pub fn lose_a_dirty_bit_of_the_only_member(&mut self) {
        self.open_with_data();
        let replica = self.leave_node_0_alone();
        self.write_and_wait(UNWRITTEN, 32, true);
        self.cut_power_of_node_0();
        let page = self.replicas[replica].layout.dirty(0) / PAGE;
        let at = FilePage {
            file: FileKind::Meta,
            page,
        };
        self.damage_metadata(replica, at, PageDamage::RollBack);
        self.boot_all_and_read();
    }

    /// W11, W12: the list of recent blocks is damaged after a flushed write that has no record. It
    /// needs [`Setup::with_scattered_writes`](crate::Setup::with_scattered_writes).
    pub fn damage_the_list_of_the_only_member(&mut self, damage: PageDamage) {
        self.agree_on_cuts();
        let replica = self.leave_node_0_alone();
        self.write_and_wait(UNWRITTEN, 32, true);
        self.cut_power_of_node_0();
        self.damage_metadata(replica, self.newest_recent_list(), damage);
        self.boot_all_and_read();
    }

    /// W1: a bit flips in one block's checksum, and another in the data of its neighbour. The region is
    /// dirty, so the only member compares it alone. The other replicas return with both blocks.
    pub fn damage_a_checksum_and_its_neighbour(&mut self) {
        self.open_with_data();
        let replica = self.leave_node_0_alone();
        self.write_and_wait(FAR, 1, true);
        self.kill_gateway(0);
        self.stop_node(0, Stop::Reboot);

        let r = &mut self.replicas[replica];
        let page = r.layout.map(0) / PAGE;
        let stored = r.disk.meta.durable(page).as_deref();
        let mut bytes = stored.expect("the map page is written").to_vec();
        bytes[MAP_CHECKSUMS + 4 * (WRITTEN + 1) as usize] ^= 1;
        r.disk.meta.replace_durable(page, Some(bytes.into()));
        assert!(r.disk.data.flip(WRITTEN, PAGE as usize, &mut self.env.rng));
        self.replicas
            .on_unread_metadata(&mut self.model, replica, page..page + 1);
        let replicas = &mut self.replicas;
        self.model
            .on_corrupted(&self.env, replicas, &self.gateways, replica, WRITTEN);

        self.boot(&[0]);
        self.await_service();
        self.read_without_errors(FAR, WRITTEN - FAR);
        self.read_after_the_others_return();
    }

    /// R10: a map page is damaged, and a host writes one block under it before the other replicas
    /// return. They restore all the other blocks.
    pub fn write_under_a_damaged_map_page(&mut self, damage: PageDamage) {
        self.open_with_data();
        self.kill_gateway(0);
        for node in 0..3 {
            self.stop_node(node, Stop::Reboot);
        }
        let replica = self.replicas_of(0)[0];
        let page = self.replicas[replica].layout.map(0) / PAGE;
        let at = FilePage {
            file: FileKind::Meta,
            page,
        };
        self.damage_metadata(replica, at, damage);
        self.boot(&[0]);
        self.await_service();
        self.write_and_wait(WRITTEN, 1, true);
        self.read_after_the_others_return();
    }
}
