//! The coordinator: it owns the parts, passes each input to them, and carries their results from
//! one to another.
//!
//! This file has the main loop and the life cycle. The inputs are handled by these modules:
//!
//! - `opening`: runs the opening, and gives its result to the parts;
//! - `dispatch`: admits a request, runs its steps and answers it;
//! - `metadata`: the requests that concern only the dirty bitmap and the superblock;
//! - `completions`: the ends of disk operations, copies and passes;
//! - `fencing`: begins and ends attaches;
//! - `logging`: runs the write log;
//! - `comparison`: tells a gateway what it must compare after a crash;
//! - `resize`: grows the replica;
//! - `plain_reads`: spares reads the passes.
//!
//! `phase`, `attach` and `growth` hold the state of the life cycle, the attaches and a growth.

pub(super) mod attach;
mod comparison;
mod completions;
mod conversion;
mod dispatch;
mod fencing;
mod folds;
mod growth;
mod logging;
mod metadata;
mod opening;
mod phase;
mod plain_reads;
mod resize;

use proto_base::id::AttachId;
use proto_base::limits::REGION_BLOCKS;
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::{Code, Kind};

use self::attach::Attaches;
use self::growth::Growth;
use self::phase::Phase;
use crate::replica::dirty::deferral::Deferral;
use crate::replica::dirty::mark_count::MarkCount;
use crate::replica::dirty::recent::Recent;
use crate::replica::dirty::{DirtyLog, Waiter};
use crate::replica::flush::Flusher;
use crate::replica::flush::allocation_journal::AllocationJournal;
use crate::replica::flush::unflushed::{ChecksumMemory, Unflushed};
use crate::replica::format::Format;
use crate::replica::format::layout::Layout;
use crate::replica::format::superblock::{Stop, Superblock};
use crate::replica::history::{AreaLimits, History, HistoryStatus, PoolShare, Task, step_budget};
use crate::replica::io::changes::Changes;
use crate::replica::io::disk::{Disk, Io};
use crate::replica::io::requests::{OpState, Origin, Owner};
use crate::replica::io::{
    AttachEnd, Config, Create, FaultReason, FileLengths, Input, OpId, Output,
};
use crate::replica::log::Log;
use crate::replica::map::MapCache;
use crate::replica::ops::{Body, FoldOp, Next, Op, RecomputeOp, RelocateOp, Repairs, RequestTable};
use crate::replica::recovery::open::Opening;

/// Background work yields to requests for this long after one.
const BUSY_MS: u64 = 100;

/// The state machine of one replica. See [`super`].
pub struct ReplicaCore {
    config: Config,
    phase: Phase,
    /// Monotonic time in milliseconds.
    now: u64,
    /// More inputs follow at once; see [`Self::plug`].
    plugged: bool,
    /// Until this time, the passes have nothing to do unless an input gives them work.
    settled_until: u64,
    /// The process is shutting down, so no background work starts.
    is_ending: bool,
    /// The previous process ended with [`Stop::Whole`].
    has_stopped_whole: bool,
    /// The superblock as stored, or as it will be once the pending metadata pass completes.
    superblock: Superblock,
    disk: Disk,
    requests: RequestTable,
    attaches: Attaches,
    changes: Changes,
    dirty: DirtyLog,
    deferral: Deferral,
    mark_count: MarkCount,
    recent: Recent,
    map: MapCache,
    flush: Flusher,
    allocation_journal: AllocationJournal,
    unflushed: Unflushed,
    log: Log,
    history: History,
    readers_requests: usize,
    repairs: Repairs,
    growth: Option<Growth>,
}

impl ReplicaCore {
    /// Creates a layout 3 replica. The files must have the lengths that [`Layout`] gives
    /// and read as zeroes, except for the data file with [`Create::Rebuilt`]. Ends with
    /// [`Output::Opened`] or [`Output::OpenFailed`].
    pub fn create(config: Config, create: Create, out: &mut Vec<Output>) -> Self {
        Self::create_as(Format::V3, config, create, out)
    }

    /// Like [`create`](Self::create), in the given format. Layout 4 accepts any old contents.
    pub fn create_as(
        format: Format,
        config: Config,
        create: Create,
        out: &mut Vec<Output>,
    ) -> Self {
        let superblock = Superblock::new(format, config.ids, config.blocks);
        let opening = Opening::create(superblock, config, create);
        Self::start(format, config, opening, out)
    }

    /// Opens a layout 3 replica whose files have the given lengths. Ends with [`Output::Opened`] or
    /// [`Output::OpenFailed`].
    pub fn open(config: Config, lengths: FileLengths, out: &mut Vec<Output>) -> Self {
        Self::open_as(Format::V3, config, lengths, out)
    }

    /// Like [`open`](Self::open), for the format that the store found on the disk.
    pub fn open_as(
        format: Format,
        config: Config,
        lengths: FileLengths,
        out: &mut Vec<Output>,
    ) -> Self {
        Self::start(format, config, Opening::open(format, config, lengths), out)
    }

    fn start(format: Format, config: Config, opening: Opening, out: &mut Vec<Output>) -> Self {
        let layout = Layout::new(config.blocks);
        assert!(config.blocks > 0, "a replica has blocks");
        let superblock = Superblock::new(format, config.ids, config.blocks);
        let codec = superblock.codec();
        let mut core = Self {
            config,
            phase: Phase::Opening(Box::new(opening)),
            now: 0,
            plugged: false,
            settled_until: 0,
            is_ending: false,
            has_stopped_whole: false,
            superblock,
            disk: Disk::new(layout, codec),
            requests: RequestTable::default(),
            attaches: Attaches::default(),
            changes: Changes::default(),
            dirty: DirtyLog::new(&layout),
            deferral: Deferral::default(),
            mark_count: MarkCount::default(),
            recent: Recent::default(),
            map: MapCache::new(config.map_cache_pages, layout.map_pages),
            flush: Flusher::default(),
            allocation_journal: AllocationJournal::default(),
            unflushed: Unflushed::default(),
            log: Log::default(),
            history: History::default(),
            readers_requests: 0,
            repairs: Repairs::default(),
            growth: None,
        };
        core.resume_opening(None, out);
        core
    }

    /// The replica's identity, size and limits.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Whether no disk operation is outstanding.
    pub fn is_quiet(&self) -> bool {
        self.disk.is_quiet()
    }

    /// Whether an outstanding disk operation is a read for hashing, which the driver may run at
    /// lower priority.
    pub fn is_for_hashes(&self, op: OpId) -> bool {
        self.request_of(op) == Some(Kind::Hashes)
    }

    /// The kind of the request that an outstanding disk operation belongs to.
    fn request_of(&self, op: OpId) -> Option<Kind> {
        let Io::Op { op: id, .. } = self.disk.purpose(op)? else {
            return None;
        };
        self.requests.get(*id).map(|op| op.state.kind)
    }

    /// The number of dirty regions and the number of suspect regions.
    pub fn dirty_regions(&self) -> (u64, u64) {
        (self.dirty.dirty().ones(), self.dirty.suspect().ones())
    }

    /// The attach whose requests the replica accepts.
    pub fn current_attach(&self) -> Option<AttachId> {
        self.attaches.current()
    }

    /// Changes the limit on cached map pages. The cache shrinks during later steps.
    pub fn set_cache_limit(&mut self, pages: usize) {
        self.map.set_limit(pages);
    }

    /// Uses only this many pages of the write log, so that a test reaches its end sooner. Call it
    /// before the first request.
    pub fn set_log_pages(&mut self, pages: u64) {
        self.log.set_max_pages(pages);
    }

    /// Keeps hashed data after copies of as few as this many blocks, so that a test with small
    /// writes uses such data.
    pub fn set_bulk_copy_blocks(&mut self, blocks: u64) {
        self.repairs.hashed().set_bulk_blocks(blocks);
    }

    #[cfg(test)]
    pub(crate) fn map(&mut self) -> &mut MapCache {
        &mut self.map
    }

    /// Begins a batch of inputs, which [`Input::Unplug`] must end. Log records, allocation journal
    /// writes and passes wait until then, so that the whole batch shares them. Returns false if a
    /// batch had begun already.
    pub fn plug(&mut self) -> bool {
        !std::mem::replace(&mut self.plugged, true)
    }

    /// Handles one input and appends the resulting actions to `out`. `now_ms` comes from a
    /// monotonic clock.
    pub fn step(&mut self, now_ms: u64, input: Input, out: &mut Vec<Output>) {
        self.now = self.now.max(now_ms);
        let earlier_outputs = out.len();
        let is_unplug = matches!(input, Input::Unplug);
        let is_read = self.is_settled() && self.is_read(&input);
        if self.attaches.has_expired(self.now) {
            self.settled_until = 0;
            self.end_attach(AttachEnd::LeaseOver, out);
        }
        match input {
            Input::Request {
                conn,
                channel,
                tag,
                attach,
                request,
            } => {
                self.request(
                    Origin {
                        conn,
                        channel,
                        tag,
                        attach,
                    },
                    request,
                    out,
                );
            }
            Input::Heard { conn } => self.attaches.heard(self.now, conn),
            Input::ConnectionLost { conn } => self.connection_lost(conn, out),
            Input::DiskDone { op, result } => self.disk_done(op, result, out),
            Input::CopySent { token, result } => self.copy_sent(token, result, out),
            Input::Grown(result) => self.grown(result, out),
            Input::Tick => {
                if let Phase::Open { last_request_ms } = self.phase {
                    self.map.retry_reads(&mut self.disk, out);
                    self.map.trim(
                        self.now - last_request_ms,
                        self.flush.is_due(),
                        &self.requests,
                        &mut self.disk,
                        out,
                    );
                }
                self.repairs.hashed().expire(self.now);
            }
            Input::Ending => {
                self.is_ending = true;
                self.flush.want();
                self.log.want_checkpoint();
                self.history.want_checkpoint();
            }
            Input::Unplug => self.plugged = false,
        }
        let has_changed_nothing = match &out[earlier_outputs..] {
            [] => is_unplug,
            [output] => is_read && plain_reads::is_read_progress(output),
            _ => false,
        };
        if !(has_changed_nothing && self.is_settled()) {
            self.run_until_blocked(out);
            self.note_settled();
        }
    }

    /// Resumes requests and starts passes until all remaining work is waiting.
    ///
    /// Each round takes these steps:
    /// 1. The requests that have been woken run. While the core is plugged, the round ends here.
    /// 2. The write log advances, and checksums are adopted. Both can wake more requests, which run
    ///    before any pass starts.
    /// 3. The map cache shrinks, and the allocation journal, the flush pass and the history start
    ///    their disk operations.
    /// 4. The metadata pass starts. It comes late, because the steps before it queue bits and
    ///    superblocks for it.
    /// 5. An attach, a detach or a growth goes on if the I/O that it waits for has drained.
    fn run_until_blocked(&mut self, out: &mut Vec<Output>) {
        loop {
            while let Some(id) = self.requests.next_ready() {
                if let Some(op) = self.requests.take(id) {
                    self.run(op, out, Body::advance);
                }
            }
            if self.plugged
                || !self.is_open()
                || self.growth.as_ref().is_some_and(Growth::is_storing)
            {
                return;
            }
            if let Err(reason) = self.advance_log(out) {
                return self.fault(reason, out);
            }
            let was_adopting = self.unflushed.is_adopting();
            self.adopt_checksums(out);
            if was_adopting && !self.unflushed.is_adopting() && self.disk.is_layout_7() {
                continue;
            }
            // The log's writes should join the passes below.
            if self.requests.has_ready() {
                continue;
            }
            self.map
                .make_room(self.flush.is_due(), &mut self.requests, &mut self.disk, out);
            if self.map.take_flush_need() {
                self.flush.want();
            }
            if self.config.keeps_allocation_journal() {
                let is_half_full =
                    self.allocation_journal
                        .start_write(&self.config, &mut self.disk, out);
                if is_half_full && !self.flush.is_running() {
                    self.flush.want();
                }
            }
            if self.flush.can_start(&self.map) {
                self.log.begin_pass();
            }
            let Self {
                flush,
                map,
                allocation_journal,
                unflushed,
                history,
                recent,
                dirty,
                disk,
                ..
            } = self;
            let pass = flush.start_pass(
                map,
                allocation_journal,
                unflushed,
                history,
                recent,
                dirty,
                disk,
                out,
            );
            // A pass without disk operations may have let the log of layout 7 go on.
            let may_log = pass.is_some() && self.disk.is_layout_7();
            self.flushed(pass, out);
            let may_sweep = self.advance_history(out);
            self.mark_count.advance(
                self.now,
                self.is_ending,
                self.history.sweep.regions_to_clear(),
                &mut self.superblock,
                &mut self.dirty,
            );
            self.deferral.advance(
                self.now,
                self.is_ending,
                &mut self.superblock,
                &mut self.dirty,
            );
            if self.is_ending {
                self.record_clean_stop();
            }
            self.dirty
                .start_pass(&mut self.superblock, &mut self.disk, out);
            // The driver writes the next generation for a growth.
            self.unflushed
                .note_superblock(self.superblock.generation + u64::from(self.growth.is_some()));
            self.continue_attach(out);
            self.finish_detach(out);
            let has_work = self.requests.has_ready()
                || may_sweep
                || may_log
                || self.recent.can_start()
                || self.dirty.can_start()
                || self.flush.can_start(&self.map);
            if has_work {
                continue;
            }
            if !self.continue_growth(out) {
                return;
            }
        }
    }

    /// Begins to adopt the checksums that a killed predecessor listed (R10).
    ///
    /// No attach is answered until all adoptions have ended, so a gateway never sees a mismatch
    /// that the list explains.
    fn adopt_checksums(&mut self, out: &mut Vec<Output>) {
        while let Some(mut adoption) = self.unflushed.next_adoption() {
            // The write log has newer data, with its checksums.
            adoption
                .blocks
                .retain(|block, _| !self.log.names(*block..*block + 1));
            if adoption.blocks.is_empty() {
                self.unflushed.adopted(false);
                continue;
            }
            let state = OpState {
                generation: adoption.layer,
                ..OpState::internal(self.disk.number(), Owner::Adoption)
            };
            self.run(
                Op {
                    state,
                    body: Body::Recompute(RecomputeOp::adopt(adoption)),
                },
                out,
                Body::begin,
            );
        }
    }

    /// Once the last flush has stored every checksum, tells the next process that any mismatch is
    /// damage (R10).
    ///
    /// The record needs a drained and flushed replica without a current or pending attach. A write
    /// after the record could leave a late checksum, which the next process would take for damage.
    fn record_clean_stop(&mut self) {
        let is_flushed = self.requests.has_only_readers()
            && !self.flush.is_due()
            && !self.map.has_modified()
            && self.log.is_empty()
            && !self.unflushed.is_adopting();
        let may_be_written = self.attaches.current().is_some() || self.attaches.is_pending();
        if is_flushed
            && !may_be_written
            && self.unflushed.is_complete()
            && !mutant::is(Mutant::CleanStopUnrecorded)
        {
            self.dirty.store_clean_stop(self.kind_of_stop());
        }
    }

    /// An earlier crash may have cost writes, even in regions that look clean. Only a session that
    /// has kept the replica and has compared its suspect regions rules that out (R8).
    fn kind_of_stop(&self) -> Stop {
        let is_reconciled = self.attaches.has_stored_set()
            && self.dirty.suspect().ones() == 0
            && !self.deferral.has_unlisted_loss();
        let is_whole =
            self.has_stopped_whole || is_reconciled || mutant::is(Mutant::UnreconciledStopTrusted);
        if is_whole && !mutant::is(Mutant::CleanStopLosesCache) {
            Stop::Whole
        } else {
            Stop::Clean
        }
    }

    /// Runs the updates of the catalogue, the sweep and the area. Returns true if the sweep can go
    /// on at once.
    fn advance_history(&mut self, out: &mut Vec<Output>) -> bool {
        loop {
            let Self {
                now,
                history,
                superblock,
                dirty,
                requests,
                disk,
                ..
            } = self;
            let Some((id, reply)) =
                history.advance_update(*now, superblock, dirty, requests, disk, out)
            else {
                break;
            };
            if let Some(op) = self.requests.take(id) {
                self.dispose(op, Next::Reply(reply), out);
            }
        }
        // A fold copies a version's checksum to the home, so the sweep also waits until the listed
        // checksums are adopted.
        if self.history.area.is_some()
            && !self.must_drain()
            && !self.is_ending
            && !self.unflushed.is_adopting()
        {
            self.advance_sweep(out);
        }
        let may_sweep = self.history.advance_area(
            self.now,
            self.map.limit(),
            &mut self.requests,
            &mut self.disk,
            out,
        );
        // The area journal stands for the deferred dirty bits until a checkpoint drops it (W8).
        if let Some(area) = &mut self.history.area {
            area.hold_new_checkpoint(|| {
                if !self.superblock.defers_marks() {
                    return false;
                }
                !self.dirty.marks_stored_or_wait(Waiter::Area)
            });
        }
        may_sweep
    }

    /// A fold that finds no space ends at once, so one step can start several batches.
    fn advance_sweep(&mut self, out: &mut Vec<Output>) {
        let is_busy = matches!(self.phase, Phase::Open { last_request_ms } if self.now < last_request_ms + BUSY_MS);
        let mut budget = step_budget(is_busy);
        loop {
            let tasks = self.history.advance_sweep(
                self.now,
                is_busy,
                &mut budget,
                &self.changes,
                &mut self.disk,
                out,
            );
            if tasks.is_empty() {
                return;
            }
            for Task {
                versions,
                relocates,
            } in tasks
            {
                let region = u64::from(versions[0].block) / REGION_BLOCKS;
                let state = OpState::internal(self.disk.number(), Owner::Sweep(region));
                let body = if relocates {
                    Body::Relocate(RelocateOp::new(versions))
                } else {
                    Body::Fold(FoldOp::new(versions))
                };
                self.run(Op { state, body }, out, Body::begin);
            }
        }
    }

    /// An attach, a detach and a growth wait until no request or fold is left.
    fn must_drain(&self) -> bool {
        self.attaches.is_pending() || self.attaches.detaching().is_some() || self.growth.is_some()
    }

    fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open { .. })
    }

    /// Refuses all current and future requests, because the disk's contents are no longer known. A
    /// failed sync is never retried (R2).
    ///
    /// The requests are forgotten although their disk operations may still run. The driver waits
    /// for those operations before it opens a new core, which decides from the disk alone.
    fn fault(&mut self, reason: FaultReason, out: &mut Vec<Output>) {
        if !self.is_open() {
            return;
        }
        self.phase.enter(Phase::Faulted);
        let mut requests = std::mem::take(&mut self.requests);
        for Op { state: op, .. } in [Owner::Attach, Owner::Reader]
            .map(|owner| requests.of(owner))
            .concat()
            .into_iter()
            .filter_map(|id| requests.take(id))
        {
            if !op.ended {
                let code = if op.kind == Kind::Flush {
                    Code::FlushFailed
                } else {
                    Code::Faulted
                };
                out.push(op.from.refusal(op.kind, code, 0));
            }
        }
        if let Some(Growth { from, held, .. }) = self.growth.take() {
            out.push(from.refusal(Kind::Grow, Code::Faulted, 0));
            out.extend(
                held.iter()
                    .map(|(from, request)| from.refusal(request.kind(), Code::Faulted, 0)),
            );
        }
        if let Some(from) = self.attaches.take_pending() {
            out.push(from.refusal(Kind::Attach, Code::Faulted, 0));
        }
        self.attaches.end();
        out.push(Output::Faulted(reason));
    }
}

#[doc(hidden)]
impl ReplicaCore {
    /// Lists the checksums of unflushed writes in this memory. Call it before the first input.
    /// Without it, a kill loses those checksums as a power cut does.
    pub fn set_checksum_memory(&mut self, memory: ChecksumMemory) {
        self.unflushed.set_memory(memory);
    }

    /// Says that discarded blocks read as zeroes on this medium, as they do in a file. Call it
    /// before the first input.
    pub fn trust_punches(&mut self) {
        self.disk.punch_erases = true;
    }

    /// Defers dirty bits and journals checksums at the first chance, so that a test with a small
    /// replica does both.
    pub fn treat_writes_as_scattered(&mut self) {
        self.deferral.set_eager();
        self.map.set_eager();
    }

    /// Whether the replica lists the region as dirty.
    pub fn is_dirty(&self, region: u64) -> bool {
        region < self.disk.layout().regions && self.dirty.dirty().get(region)
    }

    /// Replaces the sizes of the snapshot area's parts. Call it before the first input.
    pub fn set_area_limits(&mut self, limits: AreaLimits) {
        self.history.limits = limits;
        if let Phase::Opening(opening) = &mut self.phase {
            opening.set_area_limits(limits);
        }
    }

    /// Sets how much of its pool the sweep may hold (S9), from the next step on. With `None` it
    /// folds nothing. A new core has no limit.
    pub fn set_pool_share(&mut self, share: Option<PoolShare>) {
        self.history.sweep.set_share(share);
    }

    pub fn history(&self) -> HistoryStatus {
        self.history.status()
    }

    /// The version of the on-disk layout.
    pub fn layout_version(&self) -> u32 {
        self.superblock.version()
    }

    /// Checks that no slot of a settled snapshot area is leaked.
    pub fn check_area(&self) -> Result<(), String> {
        self.history
            .check()
            .map_err(|mismatch| mismatch.to_string())
    }
}
