//! Scenarios in which node 0 loses a write at a power cut, and other in-sync replicas have it. Both
//! the tests and the planted faults use them. They need layout 7 on every node, and panic if they do
//! not unfold as scripted.

use node::replica::FileKind;

use crate::disk::{FilePage, PageDamage};
use crate::net::Party;
use crate::outages::Stop;
use crate::scattered::FAR;
use crate::world::{MS, SECOND, World};

/// A block with data, and the first of many without.
pub(super) const WRITTEN: u64 = FAR + 20;
pub(super) const UNWRITTEN: u64 = FAR + 100;
/// The first pages of the two slots for the recent blocks in the log (W12).
const RECENT_SLOTS: [u64; 2] = [1, 17];

/// The last flushed request before the power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// It has a record in the log.
    SmallOverwrite,
    /// The same in a clean region, so that a replica which loses it has nothing dirty.
    LoneOverwrite,
    /// A small overwrite of a block that has an older record. The flush stores it in place and in the
    /// block map too.
    StoredRewrite,
    /// The same, but so many writes share the flush that its stamp is no longer exact.
    BuriedRewrite,
    /// It has only an intent there.
    LargeOverwrite,
    /// These two have no record.
    LargeFirstWrite,
    Discard,
    /// An overwrite after a snapshot. It needs [`Setup::for_snapshots`](crate::Setup::for_snapshots).
    Version,
}

/// What the disk of node 0 does to that request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Harm {
    DropFlush,
    /// Damages the page with this position among those of the log and the metadata that the request
    /// has made durable.
    Page(usize, PageDamage),
    /// Flips a bit in the data of the request's record, or in its header.
    LoggedData,
    LoggedHeader,
}

/// The order of the boots. The other nodes follow 20 s later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Boot {
    DamagedFirst,
    /// It boots, is rebooted cleanly, and is still alone.
    DamagedTwice,
    /// The damaged node and one other.
    TwoSurvivors,
    /// The same, but the other one fails again before the two are compared.
    SecondFails,
    /// The session goes on without the damaged node, which then joins.
    DamagedLast,
}

impl World {
    /// Makes the change and flushes it. Most changes find their region dirty on every replica.
    fn flush_change(&mut self, change: Change) {
        self.open_with_data();
        if change == Change::Version {
            self.take_snapshot();
        }
        match change {
            Change::SmallOverwrite | Change::Version => self.write_and_wait(WRITTEN, 1, true),
            Change::StoredRewrite | Change::BuriedRewrite => {
                self.write_and_wait(WRITTEN, 1, true);
                // This write bypasses the log, so the next flush writes the map page.
                self.write_and_wait(UNWRITTEN, 32, false);
            }
            Change::LoneOverwrite => {}
            // These would wait until the log has no record of their blocks (W4).
            _ => self.write_and_wait(FAR, 1, true),
        }
        self.run_for(20 * MS);
        let replica = self.replicas_of(0)[0];
        self.replicas[replica].disk.forget_flushes();
        match change {
            Change::SmallOverwrite
            | Change::LoneOverwrite
            | Change::StoredRewrite
            | Change::Version => self.write_and_wait(WRITTEN, 1, false),
            Change::BuriedRewrite => {
                for block in WRITTEN..WRITTEN + 6 {
                    self.write_and_wait(block, 1, false);
                }
            }
            Change::LargeOverwrite => self.write_and_wait(WRITTEN, 32, false),
            Change::LargeFirstWrite => self.write_and_wait(UNWRITTEN, 32, false),
            Change::Discard => self.request(|w, it| w.zero(0, it, WRITTEN, 32, false, true)),
        }
        self.flush_and_wait();
    }

    /// W13: a flushed change survives harm to one replica, in any order of boots. Returns the number of
    /// pages that [`Harm::Page`] can damage.
    pub fn harm_a_flushed_change(&mut self, change: Change, harm: Harm, boot: Boot) -> usize {
        self.flush_change(change);
        let replica = self.replicas_of(0)[0];
        self.replicas[replica].disk.loses_unsynced = true;
        self.cut_power_with_the_gateway();
        let pages = self.replicas[replica].disk.flushed_metadata();
        match harm {
            Harm::DropFlush => self.drop_flushes(replica, usize::MAX),
            Harm::Page(index, damage) => {
                let at = pages[index % pages.len()];
                self.damage_metadata(replica, at, damage);
                self.allow_lost_history(replica, at);
            }
            Harm::LoggedData => {
                self.damage_metadata(replica, self.logged_page_of(0, WRITTEN), PageDamage::Flip)
            }
            Harm::LoggedHeader => self.damage_header_of(0, WRITTEN, PageDamage::Flip),
        }
        self.boot_in_order(boot);
        pages.len()
    }

    /// W5: a small FUA write follows a large overwrite that is not settled, and its logged data is
    /// damaged on node 0. The block in place still has the overwrite. Node 0 goes on alone, and the
    /// other replicas return with the block.
    pub fn damage_a_record_after_an_intent(&mut self) {
        self.open_with_data();
        self.write_and_wait(WRITTEN, 32, false);
        // The second record calls the first one durable.
        for block in [WRITTEN, FAR] {
            self.write_and_wait(block, 1, true);
        }
        let replica = self.replicas_of(0)[0];
        let overwritten = self.replicas[replica].disk.data.cached(WRITTEN).clone();
        self.cut_power_with_the_gateway();
        let data = &mut self.replicas[replica].disk.data;
        data.replace_durable(WRITTEN, overwritten);
        self.damage_metadata(replica, self.logged_page_of(0, WRITTEN), PageDamage::Flip);
        self.boot(&[0]);
        self.run_for(2 * 60 * SECOND);
        self.await_service();
        self.read_without_errors(FAR, WRITTEN - FAR);
        self.read_after_the_others_return();
    }

    /// S7: the disk of node 0 drops the flushes of a snapshot, and so its watermark. It needs
    /// [`Setup::for_snapshots`](crate::Setup::for_snapshots).
    pub fn drop_the_flushes_of_a_snapshot(&mut self) {
        self.open_with_data();
        let replica = self.replicas_of(0)[0];
        self.replicas[replica].disk.forget_flushes();
        self.take_snapshot();
        self.write_and_wait(WRITTEN, 1, true);
        self.cut_power_with_the_gateway();
        self.drop_flushes(replica, usize::MAX);
        let stored = self.replicas[replica].stored_catalogue();
        assert!(stored.is_ok_and(|(_, watermark)| watermark == 0));
        let file = FileKind::Catalogue;
        self.allow_lost_history(replica, FilePage { file, page: 0 });
        self.boot(&Vec::from_iter(0..self.nodes.len()));
        self.await_service();
        self.read_without_errors(FAR, 140);
        self.await_full_redundancy();
    }

    /// A host reads as soon as the volume is served, and again when every replica is back.
    fn boot_in_order(&mut self, boot: Boot) {
        let first: &[usize] = match boot {
            Boot::DamagedFirst | Boot::DamagedTwice | Boot::SecondFails => &[0],
            Boot::TwoSurvivors => &[0, 1],
            Boot::DamagedLast => &[1, 2],
        };
        let nodes = 0..self.nodes.len();
        let (first, late): (Vec<usize>, Vec<usize>) = nodes.partition(|it| first.contains(it));
        self.boot(&first);
        if boot == Boot::DamagedTwice {
            self.run_for(3 * SECOND);
            self.stop_node(0, Stop::Reboot);
            self.start_node(0);
        }
        if boot == Boot::SecondFails {
            self.start_node(1);
            self.await_service();
            self.kill_node(1, false);
        }
        self.run_for(20 * SECOND);
        if first.len() > 1 {
            self.await_service();
        }
        if self.is_serving() {
            self.read_without_errors(FAR, 140);
        }
        for node in late {
            self.start_node(node);
        }
        self.await_service();
        self.read_without_errors(FAR, 140);
        self.await_full_redundancy();
    }

    /// Overwrites blocks until the replicas have agreed on a cut, and keep lists of recent blocks.
    pub(super) fn agree_on_cuts(&mut self) {
        self.open_with_data();
        for n in 0..20 {
            self.write_and_wait(n * 2, 1, true);
        }
        self.run_for(50 * MS);
    }

    /// The slot to which node 0 has stored its recent blocks since its flushes were last forgotten.
    pub(super) fn newest_recent_list(&self) -> FilePage {
        let pages = self.replicas[self.replicas_of(0)[0]]
            .disk
            .flushed_metadata();
        let is_list = |at: &FilePage| at.file == FileKind::Log && RECENT_SLOTS.contains(&at.page);
        pages
            .into_iter()
            .rfind(is_list)
            .expect("the list was stored")
    }

    /// W12: a large first write reaches only node 0, whose list of recent blocks is then damaged. It
    /// needs [`Setup::with_scattered_writes`](crate::Setup::with_scattered_writes).
    pub fn damage_the_only_list_of_a_write(&mut self) {
        self.agree_on_cuts();
        let replica = self.replicas_of(0)[0];
        self.replicas[replica].disk.forget_flushes();
        for node in [1, 2] {
            self.cut(Party::Gateway(0), Party::Node(node));
        }
        self.write(0, 0, UNWRITTEN, 32, true);
        self.run_for(200 * MS);
        self.cut_power_with_the_gateway();
        for node in [1, 2] {
            self.reconnect(Party::Gateway(0), Party::Node(node));
        }
        self.damage_metadata(replica, self.newest_recent_list(), PageDamage::Flip);
        self.boot(&[0, 1, 2]);
        self.recover_and_read();
    }

    /// W9: every replica loses an acknowledged write whose dirty bit it has deferred. No trace of it
    /// is left, and the loss must still be reported. It needs the same set-up.
    pub fn lose_a_deferred_write_everywhere(&mut self) {
        self.open_with_data();
        self.write_and_wait(5, 1, false);
        self.until("dirty bits are deferred", |w| {
            w.replicas.iter().all(|r| r.defers_marks())
        });
        self.write_and_wait(WRITTEN, 1, false);
        for r in self.replicas.iter_mut() {
            r.disk.loses_unsynced = true;
        }
        self.cut_power_with_the_gateway();
        self.boot(&[0, 1, 2]);
        self.recover_and_read();
    }
}
