//! Runs the procedure that opens or creates the replica, and gives its result to the parts.

use std::task::Poll;

use proto_base::assert_rule;
use proto_base::catalogue::Layer;
use proto_base::limits::REGION_BLOCKS;
use proto_base::mutant::{self, Mutant};

use super::ReplicaCore;
use super::phase::Phase;
use crate::replica::dirty::Waiter;
use crate::replica::format::segment::Intent;
use crate::replica::format::superblock::Stop;
use crate::replica::io::{DiskData, DiskError, OpenReport, Output};
use crate::replica::recovery::home::StoredLog;
use crate::replica::recovery::open::Recovered;

impl ReplicaCore {
    /// Every call but the first passes the completion of one of the opening's disk operations.
    pub(super) fn resume_opening(
        &mut self,
        completed: Option<(u32, Result<DiskData, DiskError>)>,
        out: &mut Vec<Output>,
    ) {
        let Phase::Opening(opening) = &mut self.phase else {
            panic!("opening while {:?}", self.phase)
        };
        match opening.resume(completed, &mut self.disk, out) {
            Poll::Pending => {}
            Poll::Ready(Ok(recovered)) => {
                let report = self.take_recovered(recovered);
                self.phase.enter(Phase::Open { last_request_ms: 0 });
                out.push(Output::Opened(report));
            }
            Poll::Ready(Err(error)) => {
                self.phase.enter(Phase::OpenFailed);
                out.push(Output::OpenFailed(error));
            }
        }
    }

    fn take_recovered(&mut self, recovered: Recovered) -> OpenReport {
        assert_rule!(
            R1,
            self.disk.is_quiet(),
            "a disk operation of the opening could land after a request's"
        );
        self.config = recovered.config;
        self.superblock = recovered.superblock;
        self.disk.set_kind(self.superblock.layout_kind());
        self.dirty = recovered.dirty;
        self.allocation_journal = recovered.allocation_journal;
        for page in recovered.unswept_pages {
            self.map.sweep_later(page);
        }
        let intents = self.begin_replay(recovered.log);

        let report = recovered.report;
        if let (Some(loaded), Some(mark)) = (recovered.history, self.superblock.history) {
            self.history.opened(loaded, mark);
        }
        if report.lost_history {
            self.history.lost();
        }

        for block in recovered.journaled_blocks {
            self.unflushed.expect_zeroes(block);
        }
        let has_lost_writes = report.lost_log_records || report.lost_history;
        let has_stopped_cleanly = recovered.stop.is_some() && !has_lost_writes;
        self.recover_checksums(recovered.found_generation, has_stopped_cleanly, &intents);
        if recovered.has_stop_record {
            // A crash after the next write must not look like a clean stop. No attach is answered
            // before this pass has removed the record.
            self.dirty.store_superblock(Waiter::Background);
        }

        self.has_stopped_whole = recovered.stop == Some(Stop::Whole) && !self.superblock.rebuilt;
        if self.disk.is_layout_7() {
            let is_whole = self.allocation_journal.was_intact_at_open() || self.has_stopped_whole;
            self.deferral.inherit(self.superblock.deferred, is_whole);
        }
        self.update_intact();
        self.attaches.opened(self.superblock.epoch);
        OpenReport {
            epoch: self.superblock.epoch,
            rebuilt: self.superblock.rebuilt,
            dirty: self.dirty.dirty().ones(),
            ..report
        }
    }

    /// Gives the log its blocks, which it writes in place before an attach is answered. Returns the
    /// intents that may be unfinished.
    fn begin_replay(&mut self, stored: StoredLog) -> Vec<Intent> {
        for block in stored.dirty_blocks() {
            assert_rule!(
                W8,
                self.dirty.is_durable(block / REGION_BLOCKS),
                "the record of block {block} could be retired without a durable dirty bit"
            );
        }
        let Self {
            log,
            changes,
            dirty,
            ..
        } = self;
        match stored {
            StoredLog::None => Vec::new(),
            StoredLog::Layout5(contents) => {
                log.replay_layout_5(contents.blocks, changes, dirty);
                Vec::new()
            }
            StoredLog::Layout7(mut stored) => {
                let intents = std::mem::take(&mut stored.contents.intents);
                log.replay(stored.contents, changes, dirty);
                self.map.set_versions(stored.versions);
                self.recent = stored.recent;
                intents
            }
        }
    }

    /// Finds out whether the previous process has left every checksum behind (R10), and plans the
    /// adoption of those that it has not stored. `generation` is that of its last superblock.
    fn recover_checksums(&mut self, generation: u64, has_stopped: bool, intents: &[Intent]) {
        self.unflushed
            .open(self.config.era, generation, has_stopped);
        if let Some(torn) = &mut self.superblock.torn {
            // The replay retires the intents, so a second crash must find their blocks here (W5).
            if !intents.is_empty() && !mutant::is(Mutant::TornBlockUnlisted) {
                torn.add(intents.iter().map(|intent| intent.block));
                self.dirty.store_superblock(Waiter::Torn);
            }
            self.unflushed.inherit_intents(intents);
            self.unflushed.set_torn(torn.clone());
            torn.shorten();
        }
        let regions = self.disk.layout().regions;
        let is_dirty = |region| region < regions && self.dirty.dirty().get(region);
        let catalogue = self.history.catalogue();
        let layer_of = |generation| catalogue.layer_of(generation).map(Layer::id);
        self.unflushed.plan_adoptions(is_dirty, layer_of);
    }
}
