//! Flush passes, which make acknowledged writes durable (R9). One pass runs at a time, and requests that arrive
//! meanwhile share the next.
//!
//! ```text
//! sync data ──► write map pages ──► sync meta ──► answer
//! new presence bits, by a metadata pass ──────────┘
//! ```
//!
//! A pass covers every write acknowledged before it starts: the data write has completed, and the pass takes a snapshot
//! of the map pages with its checksums. Pages that allocate blocks are written only after the data is durable (R10). A
//! crash could otherwise leave the allocation without the data, and expose the block's earlier contents. If nothing was
//! allocated, layout 3 syncs the data while it writes the map pages. A container instead gets both syncs at once after those
//! writes, and the store merges them into one.
//!
//! A pass may also run without a request, to free map cache or journal pages or to shut down. See `map` and `journal`.

use bytes::Bytes;
use proto::frame::{Code, Kind, Reply};
use proto::id::{FlushNo, RegionIndex};
use proto::mutant::{self, Mutant};

use super::interface::{DiskData, DiskError, DiskIo, FaultReason, FileKind, Output};
use super::state::{Body, Io, Op, ReplicaCore};

/// The state of flushes and FUA writes.
#[derive(Debug)]
pub(super) struct FlushState {
    /// The current attach's highest flush number that has started.
    pub(super) begun: FlushNo,
    /// The highest flush number that has completed.
    pub(super) completed: FlushNo,
    /// The highest flush number that waits for the next pass, or 0.
    next: FlushNo,
    pending: Vec<u64>,
    /// A pass is needed even without a request, for example because allocations fill the map cache or the journal.
    pub(super) wanted: bool,
    /// Blocks were released since the last pass began; see `release`.
    pub(super) released: bool,
    running: Option<FlushPass>,
    /// The data file may have unsynced writes.
    pub(super) data_written: bool,
    /// Map pages have been written since the meta file was last synced.
    pub(super) meta_written: bool,
}

impl Default for FlushState {
    /// Both files start as unsynced, because an earlier process may have left writes in the page cache.
    fn default() -> Self {
        Self {
            begun: FlushNo(0),
            completed: FlushNo(0),
            next: FlushNo(0),
            pending: Vec::new(),
            wanted: false,
            released: false,
            running: None,
            data_written: true,
            meta_written: true,
        }
    }
}

#[derive(Debug)]
struct FlushPass {
    number: FlushNo,
    /// The pass covers the journal pages below this number.
    journal: u64,
    requests: Vec<u64>,
    /// Snapshots of map pages that are not submitted yet, as (first page, count, bytes).
    held: Vec<(u64, u64, Bytes)>,
    /// The held pages allocate blocks, so the data sync must complete first.
    data_first: bool,
    /// The pass covers released blocks, which older journal records may name.
    released: bool,
    /// Writes of map pages in flight.
    writing: u32,
    /// The data sync is needed, and has not been submitted.
    data_waits: bool,
    data_synced: bool,
    meta: MetaSync,
    presence_stored: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum MetaSync {
    Writing,
    Syncing,
    Done,
}

impl FlushState {
    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }
    /// Whether a pass is running or needed.
    pub(super) fn is_due(&self) -> bool {
        self.running.is_some() || self.wanted || !self.pending.is_empty()
    }
    /// Adds a flush request to the next pass.
    pub(super) fn request(&mut self, id: u64, flush: FlushNo) {
        self.next = self.next.max(flush);
        self.pending.push(id);
    }
    /// Resets the flush numbers for a new attach.
    pub(super) fn restart(&mut self) {
        assert!(self.running.is_none(), "a flush of an older attach is still running");
        self.pending.clear();
        (self.begun, self.completed, self.next) = (FlushNo(0), FlushNo(0), FlushNo(0));
    }
}

impl ReplicaCore {
    pub(super) fn flush_request(&mut self, id: u64, op: Op, flush: FlushNo, out: &mut Vec<Output>) {
        let current = self.attach.current.as_mut().expect("checked");
        if flush <= current.last_flush {
            return self.fail(op, Code::Invalid, 0, out);
        }
        current.last_flush = flush;
        if mutant::is(Mutant::FlushAtOnce) {
            return self.finish(op, Reply::Done(Kind::Flush), out);
        }
        if self.log.may_flush_or_wait(id, flush) {
            self.flush.request(id, flush);
        }
        self.ops.insert(id, op);
    }

    /// Queues a completed write that must be durable before it is acknowledged.
    pub(super) fn flush_write(&mut self, id: u64, op: Op) {
        self.flush.pending.push(id);
        self.ops.insert(id, op);
    }

    pub(super) fn start_flush_pass(&mut self, out: &mut Vec<Output>) {
        // Wait for write-backs, or a page could have two concurrent writes. No new write-back starts while a flush is
        // due.
        if self.flush.running.is_some() || !self.flush.is_due() || self.map.writing_back > 0 {
            return;
        }
        self.flush.wanted = false;
        let requests = std::mem::take(&mut self.flush.pending);
        self.flush.begun = self.flush.begun.max(std::mem::take(&mut self.flush.next));
        let journal = self.journal.begin_pass();
        let (held, data_first) = self.take_modified_map();
        let presence_stored = !self.store_presence();
        let unsynced = std::mem::take(&mut self.flush.data_written);
        self.flush.running = Some(FlushPass {
            number: self.flush.begun,
            journal,
            requests,
            held,
            data_first,
            released: std::mem::take(&mut self.flush.released),
            writing: 0,
            data_waits: unsynced,
            data_synced: !unsynced,
            meta: MetaSync::Writing,
            presence_stored,
        });
        if data_first || !self.has_old_contents() {
            self.sync_data(out);
        }
        self.continue_flush(out);
    }

    fn sync_data(&mut self, out: &mut Vec<Output>) {
        if self.flush.running.as_mut().is_some_and(|pass| std::mem::take(&mut pass.data_waits)) {
            self.disk(Io::FlushSync(FileKind::Data), DiskIo::Sync { file: FileKind::Data, map: false }, out);
        }
    }

    /// Handles the completion of one of this pass's map writes.
    pub(super) fn flush_map_written(&mut self, out: &mut Vec<Output>) {
        let pass = self.flush.running.as_mut().expect("the pass of this write");
        pass.writing -= 1;
        self.continue_flush(out);
    }

    pub(super) fn flush_presence_stored(&mut self, failed: bool, out: &mut Vec<Output>) {
        if failed {
            return self.fault(FaultReason::MetaWrite(DiskError::NoSpace), out);
        }
        let pass = self.flush.running.as_mut().expect("a flush waits for its presence bits");
        pass.presence_stored = true;
        self.continue_flush(out);
    }

    pub(super) fn flush_synced(&mut self, file: FileKind, result: Result<DiskData, DiskError>, out: &mut Vec<Output>) {
        if result.is_err() {
            return self.fault(FaultReason::Sync(file), out);
        }
        let pass = self.flush.running.as_mut().expect("the pass of this sync");
        match file {
            FileKind::Data => pass.data_synced = true,
            FileKind::Meta | FileKind::Log => pass.meta = MetaSync::Done,
        }
        self.continue_flush(out);
    }

    fn continue_flush(&mut self, out: &mut Vec<Output>) {
        let old_contents = self.has_old_contents();
        let Some(pass) = &mut self.flush.running else { return };
        // Layout 4 does not sweep. A page that allocates blocks without its presence bit would be ignored after a power
        // cut, and would bring those blocks back if the presence page were lost later.
        let may_allocate = pass.data_synced && (pass.presence_stored || !old_contents);
        if !pass.data_first || may_allocate || mutant::is(Mutant::AllocatedAhead) {
            let held = std::mem::take(&mut pass.held);
            pass.writing += held.len() as u32;
            held.into_iter().for_each(|(first, count, bytes)| self.write_map(first, count, bytes, true, out));
        }
        if self.flush.running.as_ref().is_some_and(|pass| pass.writing == 0) {
            self.sync_data(out);
        }
        let pass = self.flush.running.as_mut().expect("seen above");
        if pass.meta == MetaSync::Writing && pass.held.is_empty() && pass.writing == 0 {
            if std::mem::take(&mut self.flush.meta_written) {
                pass.meta = MetaSync::Syncing;
                return self.disk(Io::FlushSync(FileKind::Meta), DiskIo::Sync { file: FileKind::Meta, map: true }, out);
            }
            pass.meta = MetaSync::Done;
        }
        if !(pass.data_synced && pass.meta == MetaSync::Done && pass.presence_stored) {
            return;
        }
        let pass = self.flush.running.take().expect("seen above");
        self.flush.completed = self.flush.completed.max(pass.number);
        self.journal.flushed(pass.journal);
        if pass.released && self.journals() {
            self.journal.drop_flushed_records();
        }
        for id in pass.requests {
            if let Some(Op { body: Body::Release(release), .. }) = self.ops.get_mut(&id) {
                release.flushed();
                self.ready.push_back(id);
            } else if let Some(op) = self.ops.remove(&id) {
                let done = if op.kind == Kind::Flush { self.flush_reply() } else { Reply::Done(op.kind) };
                self.finish(op, done, out);
            }
        }
    }

    /// A flush reply reports the first run of newly damaged regions. The gateway flushes again to learn of further
    /// runs.
    fn flush_reply(&mut self) -> Reply {
        let found = &mut self.attach.found_bad;
        let Some(first) = found.first().copied().filter(|_| !mutant::is(Mutant::BadMapUntold)) else {
            return Reply::Done(Kind::Flush);
        };
        let count = (first..).take_while(|region| found.remove(region)).count() as u32;
        Reply::FlushedFoundBad { first: RegionIndex(first as u32), count }
    }
}
