//! Power cuts at which one replica's disk drops its last flushes, or damages one page of its log or
//! metadata. No flushed write may be lost (W13), and the checks excuse none.
//!
//! This file has the fault that seeds inject. `outvoted` has the scenarios in which other in-sync
//! replicas must win against the damaged one, and `alone` those in which it is the only one.

mod alone;
mod outvoted;

use node::replica::FileKind;

pub use self::outvoted::{Boot, Change, Harm};
use crate::checker::Checker;
use crate::disk::{FilePage, PageDamage};
use crate::faults::Fault;
use crate::node::Replica;
use crate::outages::Stop;
use crate::scattered::FAR;
use crate::setup::Setup;
use crate::world::{SECOND, World};

impl Setup {
    #[must_use]
    pub(crate) fn with_damaged_metadata(mut self) -> Self {
        // It needs a healthy cluster, so most attempts find nothing to do.
        self.faults.extend([Fault::DamagedMetadata; 3]);
        self.single_faults = false;
        self.with_only_layout_7()
    }
}

/// The fault that seeds inject.
impl World {
    /// Returns whether the replica's mirror is reconciled and has stamps. The flushes from now on are
    /// then neither those of a replay nor those of a join.
    pub(crate) fn prepare_metadata_damage(&mut self, replica: usize) -> bool {
        let Replica { volume, mirror, .. } = self.replicas[replica];
        let members = self.model.members_of(&self.replicas, volume, mirror);
        let is_ready = |member: &usize| {
            let superblock = self.replicas[*member].superblock(true);
            superblock.is_some_and(|it| it.has_stamps)
        };
        if !self.replicas_are_compared(replica) || !members.iter().all(is_ready) {
            return false;
        }
        self.replicas[replica].disk.forget_flushes();
        true
    }

    /// Whether a session serves the replica's mirror, and has nothing left to reconcile.
    fn replicas_are_compared(&self, replica: usize) -> bool {
        let r = &self.replicas[replica];
        let mut sessions = self.gateways.iter().filter_map(|it| it.session(r.volume));
        !r.gone && sessions.any(|it| it.core.mirrors()[r.mirror].is_settled())
    }

    /// The replica's node loses power. Each other node does too, or is killed, or keeps running. They
    /// boot so far apart that the damaged replica is often the first, or one of the first two.
    /// Returns false if the mirror has changed too much since the preparation.
    pub(crate) fn cut_power_and_damage_metadata(&mut self, replica: usize) -> bool {
        let Replica {
            node,
            volume,
            mirror,
            ..
        } = self.replicas[replica];
        if !self.replicas_are_compared(replica)
            || self.model.members_of(&self.replicas, volume, mirror).len() < 2
        {
            return false;
        }
        if self.env.rng.chance(700) {
            for gateway in 0..self.gateways.len() {
                self.kill_gateway_for_a_while(gateway);
            }
        }
        let is_total = self.env.rng.chance(700);
        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            let fate = self
                .env
                .rng
                .pick(&[Some(Stop::PowerCut), Some(Stop::Kill), None]);
            if let Some(how) = if is_total { Some(Stop::PowerCut) } else { fate } {
                let longest = self.env.rng.pick(&[SECOND, 25 * SECOND]);
                self.stop_node_for(other, how, longest);
            }
        }
        let drops_flushes = self.env.rng.chance(300);
        if drops_flushes {
            self.replicas[replica].disk.loses_unsynced = true;
        }
        self.stop_node_for(node, Stop::PowerCut, 2 * SECOND);
        if drops_flushes {
            let count = self.env.rng.between(1, 4);
            self.drop_flushes(replica, count as usize);
        } else {
            self.damage_a_page(replica);
        }
        true
    }

    /// Most of the damage hits the pages that were written last.
    fn damage_a_page(&mut self, replica: usize) {
        let disk = &self.replicas[replica].disk;
        let rng = &mut self.env.rng;
        let mut pages = disk.flushed_metadata();
        let mut damage = rng.pick(&PageDamage::ALL);
        if pages.is_empty() || rng.chance(300) {
            pages = disk.written_metadata();
            damage = rng.pick(&[PageDamage::Flip, PageDamage::Zero]);
        }
        // Most pages belong to the log, so the file is drawn first.
        let mut files: Vec<FileKind> = pages.iter().map(|at| at.file).collect();
        files.sort_unstable();
        files.dedup();
        let file = rng.pick(&files);
        pages.retain(|at| at.file == file);
        let at = rng.pick(&pages);
        self.damage_metadata(replica, at, damage);
        self.allow_lost_history(replica, at);
    }

    /// The index of a snapshot area has no second copy, so damage to it costs a full resync (S12).
    fn allow_lost_history(&mut self, replica: usize, at: FilePage) {
        if matches!(at.file, FileKind::Area | FileKind::Catalogue) {
            let now = self.env.moment();
            self.replicas[replica].was_replaced = true;
            self.replicas[replica].observed.on_history_damaged(now);
        }
    }

    /// Whether a replica whose metadata was damaged still awaits its repair.
    pub(crate) fn has_damaged_metadata(&self) -> bool {
        let mut replicas = self.replicas.iter();
        replicas.any(|r| !r.gone && r.observed.has_damaged_metadata)
    }
}

/// Building blocks of the scenarios.
impl World {
    /// The page of a node's log that has the newest data of a block.
    fn logged_page_of(&self, node: usize, block: u64) -> FilePage {
        let disk = &self.replicas[self.replicas_of(node)[0]].disk;
        FilePage {
            file: FileKind::Log,
            page: disk.log_page_of(block).expect("the block is logged"),
        }
    }

    /// Damages the header of the record that has only this block.
    pub(crate) fn damage_header_of(&mut self, node: usize, block: u64, damage: PageDamage) {
        let mut header = self.logged_page_of(node, block);
        header.page -= 1;
        self.damage_metadata(self.replicas_of(node)[0], header, damage);
    }

    /// The volume must be served again, without an operator.
    fn await_service(&mut self) {
        if !self.run_until(30 * SECOND, |w| w.is_serving()) {
            let what = "the volume is not served, although its replicas are back";
            self.env.fail(Checker::Waits, what.to_owned());
        }
    }

    /// Reads blocks of which an undamaged copy is within reach.
    fn read_without_errors(&mut self, block: u64, count: u64) {
        let errors = self.counters.medium;
        self.read_and_wait(block, count);
        if self.counters.medium > errors {
            let what =
                format!("R10: {count} blocks from {block} have good copies, and fail to read");
            self.env.fail(Checker::Medium, what);
        }
    }

    /// Nodes 1 and 2 join, and supply the blocks that are bad on node 0.
    fn read_after_the_others_return(&mut self) {
        self.start_node(1);
        self.start_node(2);
        // A block that stays bad keeps its region dirty, and the reads then show it.
        self.run_until(60 * SECOND, World::is_clean);
        self.read_without_errors(0, 128);
        self.read_without_errors(FAR, 140);
        self.await_full_redundancy();
    }

    fn flush_and_wait(&mut self) {
        self.request(|w, gateway| w.flush(0, gateway));
    }
}
