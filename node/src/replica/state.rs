//! The core's state, and the dispatch of requests and disk completions.

use std::collections::VecDeque;

use proto::frame::{Code, Kind, Reply, Request};
use proto::id::{AttachId, BlockIndex};
use proto::limits::{MAX_ATTACH_IN_FLIGHT, MAX_REPLICAS};

use super::allocation::AllocationOp;
use super::attach::AttachState;
use super::dirty_log::{MetaPasses, PassWrite, Regions};
use super::flush::FlushState;
use super::format::PageCodec;
use super::growth::Growth;
use super::interface::{
    CloseReason, Config, ConnId, DiskData, DiskError, DiskIo, FaultReason, FileKind, Input, OpId, Output,
};
use super::io::{ReadOp, WriteOp, ZeroOp};
use super::journal::Journal;
use super::layout::Layout;
use super::map::MapCache;
use super::open::Opening;
use super::phase::Phase;
use super::release::ReleaseOp;
use super::repair::{CopyOp, HashOp, MAX_COPIES_OUT, RecomputeOp, RepairState};
use super::superblock::Superblock;
use super::write_log::WriteLog;

/// Limit on concurrent incoming copies from peers. Further copies are refused with `Busy`.
pub(super) const MAX_INCOMING_COPIES: usize = (MAX_REPLICAS - 1) * MAX_COPIES_OUT;

/// A fast hash map for small integer keys. It does not resist chosen keys, and nothing may depend on its order.
pub(super) type ById<K, V> = rustc_hash::FxHashMap<K, V>;

/// The state machine of one replica. See [`super`].
pub struct ReplicaCore {
    pub(super) config: Config,
    pub(super) layout: Layout,
    pub(super) codec: PageCodec,
    pub(super) phase: Phase,
    /// Monotonic time in milliseconds.
    pub(super) now: u64,
    /// The superblock as stored, or as it will be once the pending metadata pass completes.
    pub(super) superblock: Superblock,
    pub(super) regions: Regions,
    pub(super) passes: MetaPasses,
    pub(super) map: MapCache,
    pub(super) attach: AttachState,
    pub(super) flush: FlushState,
    pub(super) journal: Journal,
    pub(super) log: WriteLog,
    pub(super) repair: RepairState,
    pub(super) growth: Option<Growth>,
    pub(super) ops: ById<u64, Op>,
    ios: ById<u64, Io>,
    /// Requests that are ready to resume.
    pub(super) ready: VecDeque<u64>,
    /// More inputs follow at once; see [`Self::plug`].
    plugged: bool,
    next: u64,
}

/// The sender of a request, which also receives the reply.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin {
    pub(super) conn: ConnId,
    pub(super) channel: u32,
    pub(super) tag: u64,
    pub(super) attach: AttachId,
}

/// The regions in which a request counts as an in-flight change (R6).
#[derive(Debug)]
pub(super) enum Changing {
    Nothing,
    Span(u32, u32),
    List(Vec<u32>),
}

impl Changing {
    fn regions(self) -> impl Iterator<Item = u32> {
        let (span, list) = match self {
            Self::Nothing => (None, Vec::new()),
            Self::Span(first, last) => (Some(first..=last), Vec::new()),
            Self::List(list) => (None, list),
        };
        span.into_iter().flatten().chain(list)
    }
}

/// A request in flight.
#[derive(Debug)]
pub(super) struct Op {
    pub(super) from: Origin,
    pub(super) kind: Kind,
    /// Disk operations in flight.
    pub(super) ios: u32,
    /// The request's attach has ended and the request has been refused. It remains until its disk operations complete.
    pub(super) ended: bool,
    pub(super) changing: Changing,
    /// The request has changed the disk or the block map.
    pub(super) touched: bool,
    /// First and last map page that the request pins in the cache.
    pub(super) pinned: Option<(u64, u64)>,
    /// The request holds a repair slot.
    pub(super) repairing: bool,
    /// The write log has issued the request. It belongs to no attach, and gets no reply.
    pub(super) internal: bool,
    pub(super) body: Body,
}

impl Op {
    fn new(from: Origin, kind: Kind, body: Body) -> Self {
        Self {
            from,
            kind,
            ios: 0,
            ended: false,
            changing: Changing::Nothing,
            touched: false,
            pinned: None,
            repairing: false,
            internal: false,
            body,
        }
    }

    pub(super) fn internal(body: Body) -> Self {
        let from = Origin { conn: ConnId(0), channel: 0, tag: 0, attach: AttachId::default() };
        Self { internal: true, ..Self::new(from, Kind::Write, body) }
    }
}

#[derive(Debug)]
pub(super) enum Body {
    Write(WriteOp),
    Read(ReadOp),
    Zero(ZeroOp),
    /// Replaces `Zero` in layout 4.
    Release(ReleaseOp),
    /// Waits for a flush pass.
    Flush,
    /// Waits for a metadata pass. `cleaned` lists the regions whose dirty bits the request clears.
    Meta {
        cleaned: Vec<u32>,
    },
    Hash(HashOp),
    Copy(CopyOp),
    Restamp(RecomputeOp),
    Allocation(AllocationOp),
}

/// The purpose of a disk operation.
#[derive(Debug)]
pub(super) enum Io {
    Open(u32),
    Op { op: u64, piece: u32 },
    PassWrite(PassWrite),
    PassSync,
    MapLoad { page: u64, unread_since: Option<u64> },
    MapWrite { first: u64, count: u64, flush: bool },
    Sweep { page: u64, at: u64, count: u64 },
    FlushSync(FileKind),
    Journal,
    LogFill,
    LogCommit,
}

impl ReplicaCore {
    pub(super) fn new(config: Config, superblock: Superblock, opening: Opening) -> Self {
        let layout = Layout::new(config.blocks);
        assert!(config.blocks > 0, "a replica has blocks");
        Self {
            config,
            layout,
            codec: PageCodec { format: superblock.format, replica: config.ids.replica },
            phase: Phase::Opening(Box::new(opening)),
            now: 0,
            superblock,
            regions: Regions::new(&layout),
            passes: MetaPasses::default(),
            map: MapCache::new(config.map_cache_pages, layout.map_pages),
            attach: AttachState::default(),
            flush: FlushState::default(),
            journal: Journal::default(),
            log: WriteLog::default(),
            repair: RepairState::default(),
            growth: None,
            ops: ById::default(),
            ios: ById::default(),
            ready: VecDeque::new(),
            plugged: false,
            next: 1,
        }
    }

    /// The replica's identity, size and limits.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Whether no disk operation is outstanding.
    pub fn is_quiet(&self) -> bool {
        self.ios.is_empty()
    }

    /// Whether an outstanding disk operation is a read for hashing, which the driver may run at lower priority.
    pub fn is_for_hashes(&self, op: OpId) -> bool {
        let Some(Io::Op { op: id, .. }) = self.ios.get(&op.0) else { return false };
        self.ops.get(id).is_some_and(|op| op.kind == Kind::Hashes)
    }

    /// The number of dirty regions and the number of suspect regions.
    pub fn dirty_regions(&self) -> (u64, u64) {
        (self.regions.dirty.ones(), self.regions.suspect.ones())
    }

    /// The attach whose requests the replica accepts.
    pub fn current_attach(&self) -> Option<AttachId> {
        self.attach.current.as_ref().map(|c| c.id)
    }

    /// Changes the limit on cached map pages. The cache shrinks during later steps.
    pub fn set_cache_limit(&mut self, pages: usize) {
        self.map.set_limit(pages);
    }

    /// Uses only this many pages of the write log, so that a test reaches its end sooner. Call it before the first request.
    pub fn set_log_pages(&mut self, pages: u64) {
        self.log.set_pages(pages);
    }

    /// Keeps hashed data after copies of as few as this many blocks, so that a test with small writes uses such data.
    pub fn set_bulk_copy_blocks(&mut self, blocks: u64) {
        self.repair.hashed.bulk_blocks = blocks;
    }

    /// Begins a batch of inputs, which [`Input::Unplug`] must end. Log records, journal writes and passes wait until then, so
    /// that the whole batch shares them. Returns false if a batch had begun already.
    pub fn plug(&mut self) -> bool {
        !std::mem::replace(&mut self.plugged, true)
    }

    /// Handles one input and appends the resulting actions to `out`. `now_ms` comes from a monotonic clock.
    pub fn step(&mut self, now_ms: u64, input: Input, out: &mut Vec<Output>) {
        self.now = self.now.max(now_ms);
        self.expire_attach(out);
        match input {
            Input::Request { conn, channel, tag, attach, request } => {
                self.request(Origin { conn, channel, tag, attach }, request, out);
            }
            Input::Heard { conn } => self.heard(conn),
            Input::ConnectionLost { conn } => self.connection_lost(conn, out),
            Input::DiskDone { op, result } => self.disk_done(op, result, out),
            Input::CopySent { token, result } => self.copy_sent(token, result, out),
            Input::Grown(result) => self.grown(result, out),
            Input::Tick => {
                self.retry_map_reads(out);
                self.trim_map(out);
                self.repair.hashed.expire(self.now);
            }
            Input::Ending => (self.flush.wanted, self.log.checkpoint_wanted) = (true, true),
            Input::Unplug => self.plugged = false,
        }
        self.run_until_blocked(out);
    }

    /// Resumes requests and starts passes until all remaining work is waiting.
    fn run_until_blocked(&mut self, out: &mut Vec<Output>) {
        loop {
            while let Some(id) = self.ready.pop_front() {
                self.advance(id, out);
            }
            if self.plugged || !self.is_open() || self.is_storing_growth() {
                return;
            }
            self.advance_log(out);
            // The log may have faulted the replica, or have issued writes that should join the passes below.
            if !self.is_open() || !self.ready.is_empty() {
                continue;
            }
            self.make_room(out);
            self.start_journal_write(out);
            self.start_flush_pass(out);
            self.start_meta_pass(out);
            self.continue_attach(out);
            self.finish_detach(out);
            if self.ready.is_empty() && !self.passes.can_start() && !self.continue_growth(out) {
                return;
            }
        }
    }

    pub(super) fn request(&mut self, from: Origin, request: Request, out: &mut Vec<Output>) {
        let kind = request.kind();
        match &mut self.phase {
            Phase::Opening(_) => return self.refuse(from, kind, Code::Busy, 0, out),
            Phase::OpenFailed | Phase::Faulted => return self.refuse(from, kind, Code::Faulted, 0, out),
            Phase::Open { last_request_ms } => *last_request_ms = self.now,
        }
        self.heard(from.conn);
        let Some(request) = self.hold(from, request, out) else { return };
        match request {
            Request::Attach { replica, mirror, lease_ms, .. } => {
                return self.begin_attach(from, replica, mirror, lease_ms, out);
            }
            Request::Ping => return out.push(reply(from, Reply::Done(Kind::Ping))),
            // The driver handles these.
            Request::Hello { .. }
            | Request::WriteHeader { .. }
            | Request::Payload { .. }
            | Request::PayloadCheck
            | Request::Lane { .. } => return self.refuse(from, kind, Code::Invalid, 0, out),
            Request::CopyWrite { replica, .. } => {
                if let Err((code, block)) = self.check_copy(from, replica) {
                    return self.refuse(from, kind, code, block, out);
                }
                if self.attach.copies >= MAX_INCOMING_COPIES {
                    return self.refuse(from, kind, Code::Busy, 0, out);
                }
                self.attach.copies += 1;
            }
            _ => {
                if let Err((code, block)) = self.check_attach(from) {
                    return self.refuse(from, kind, code, block, out);
                }
                if self.attach.requests >= MAX_ATTACH_IN_FLIGHT {
                    let reason = CloseReason::TooManyRequests { limit: MAX_ATTACH_IN_FLIGHT };
                    out.push(Output::CloseConnection { conn: from.conn, reason });
                    return self.connection_lost(from.conn, out);
                }
                if let Request::Detach = request {
                    return self.detach(from.tag);
                }
                self.attach.last_tag = self.attach.last_tag.max(from.tag);
                if let Request::Grow { blocks, volume_bytes } = request {
                    return self.begin_growth(from, blocks, volume_bytes, out);
                }
                self.attach.requests += 1;
            }
        }
        let op = |body| Op::new(from, kind, body);
        let id = self.number();
        match request {
            Request::Read { block, count } => self.read(id, op(Body::Read(ReadOp::new(block, count))), out),
            Request::Write { block, fua, sums, data } => {
                self.write(id, op(Body::Write(WriteOp::new(block, fua, sums, data))), out);
            }
            Request::CopyWrite { block, count, sums, data, .. } if sums.is_empty() && data.is_empty() => {
                self.zero(id, op(Body::Zero(ZeroOp::new(block, count, false))), out);
            }
            Request::CopyWrite { block, sums, data, .. } => {
                self.write(id, op(Body::Write(WriteOp::new(block, false, sums, data))), out);
            }
            Request::WriteZeroes { block, count, fua } => {
                self.zero(id, op(Body::Zero(ZeroOp::new(block, count, fua))), out);
            }
            Request::Discard { block, count } => {
                self.zero(id, op(Body::Zero(ZeroOp::new(block, count, false))), out);
            }
            Request::Flush { flush } => self.flush_request(id, op(Body::Flush), flush, out),
            Request::ListRegions { first, count } => {
                let reply = self.list_regions(first, count);
                self.finish(op(Body::Flush), reply, out);
            }
            Request::Clean { clean, entries } => {
                self.clean(id, op(Body::Meta { cleaned: Vec::new() }), clean, &entries, out);
            }
            Request::Settle { entries } => {
                self.settle(&entries);
                self.finish(op(Body::Flush), Reply::Done(kind), out);
            }
            Request::MarkAllDirty => self.mark_all_dirty(id, op(Body::Meta { cleaned: Vec::new() })),
            Request::StoreSet { set, accounted } => {
                self.store_set(id, op(Body::Meta { cleaned: Vec::new() }), set, accounted, out);
            }
            Request::Hashes { block, count, key } => {
                self.repair_request(id, op(Body::Hash(HashOp::new(block, count, key))), out);
            }
            Request::CopyTo { block, blocks, target } => {
                self.repair_request(id, op(Body::Copy(CopyOp::new(block, blocks, target))), out);
            }
            Request::Restamp { block, blocks } => {
                self.repair_request(id, op(Body::Restamp(RecomputeOp::new(block, blocks, false))), out);
            }
            Request::Distrust { block, blocks } => {
                self.repair_request(id, op(Body::Restamp(RecomputeOp::new(block, blocks, true))), out);
            }
            Request::Allocation { block, count } => {
                self.advance_allocation(id, op(Body::Allocation(AllocationOp::new(block, count))), out);
            }
            Request::Hello { .. }
            | Request::Attach { .. }
            | Request::Ping
            | Request::Detach
            | Request::Grow { .. }
            | Request::WriteHeader { .. }
            | Request::Payload { .. }
            | Request::PayloadCheck
            | Request::Lane { .. } => {
                unreachable!("answered above")
            }
        }
    }

    /// Resumes a request that was waiting.
    fn advance(&mut self, id: u64, out: &mut Vec<Output>) {
        let Some(op) = self.ops.remove(&id) else { return };
        if op.ended {
            self.ops.insert(id, op);
            return;
        }
        match &op.body {
            Body::Write(_) => self.advance_write(id, op, out),
            Body::Read(_) => self.advance_read(id, op, out),
            Body::Zero(_) => self.advance_zero(id, op, out),
            Body::Release(_) => self.advance_release(id, op, out),
            Body::Hash(_) | Body::Copy(_) | Body::Restamp(_) => self.advance_repair(id, op, out),
            Body::Allocation(_) => self.advance_allocation(id, op, out),
            Body::Flush | Body::Meta { .. } => unreachable!("a pass completes these requests"),
        }
    }

    fn disk_done(&mut self, op: OpId, result: Result<DiskData, DiskError>, out: &mut Vec<Output>) {
        let io = self.ios.remove(&op.0).unwrap_or_else(|| panic!("unknown disk operation {op:?} ended"));
        if let Phase::Faulted | Phase::OpenFailed = self.phase {
            return;
        }
        match io {
            Io::Open(piece) => self.opening_done(piece, result, out),
            Io::Op { op: id, piece } => self.op_done(id, piece, result, out),
            Io::PassWrite(write) => self.pass_write_done(write, result, out),
            Io::PassSync => self.pass_sync_done(result, out),
            Io::MapLoad { page, unread_since } => self.map_loaded(page, unread_since, result, out),
            Io::MapWrite { first, count, flush } => self.map_written(first, count, flush, result, out),
            Io::Sweep { page, at, count } => self.swept(page, at, count, result.is_err(), out),
            Io::Journal => self.journal_written(result, out),
            Io::LogFill => self.log_filled(result.is_err(), out),
            Io::LogCommit => self.log_committed(result.is_err(), out),
            Io::FlushSync(file) => self.flush_synced(file, result, out),
        }
    }

    fn op_done(&mut self, id: u64, piece: u32, result: Result<DiskData, DiskError>, out: &mut Vec<Output>) {
        let mut op = self.ops.remove(&id).expect("a request outlives its disk operations");
        assert!(op.ios > 0, "more disk operations completed than were submitted");
        op.ios -= 1;
        match &op.body {
            Body::Write(_) => self.write_done(id, op, piece, result, out),
            Body::Read(_) => self.read_done(op, result, out),
            Body::Zero(_) => self.punch_done(id, op, piece, result, out),
            Body::Release(_) => self.release_punched(id, op, piece, result.is_err(), out),
            Body::Hash(_) | Body::Copy(_) | Body::Restamp(_) => self.repair_done(id, op, piece, result, out),
            Body::Flush | Body::Meta { .. } | Body::Allocation(_) => unreachable!("has no disk operations of its own"),
        }
    }

    pub(super) fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open { .. })
    }

    /// See [`super::Format::has_old_contents`].
    pub(super) fn has_old_contents(&self) -> bool {
        self.codec.format.has_old_contents()
    }

    pub(super) fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    pub(super) fn disk(&mut self, io: Io, what: DiskIo, out: &mut Vec<Output>) {
        let op = self.number();
        self.ios.insert(op, io);
        out.push(Output::Disk { op: OpId(op), io: what });
    }

    /// Whether the range is non-empty and lies inside the replica.
    pub(super) fn in_range(&self, block: BlockIndex, count: u64) -> bool {
        count > 0 && block.0.checked_add(count).is_some_and(|end| end <= self.layout.blocks)
    }

    pub(super) fn refuse(&self, from: Origin, kind: Kind, code: Code, block: u64, out: &mut Vec<Output>) {
        out.push(reply(from, Reply::Failed { kind, code, block }));
    }

    /// Completes a request with an error code.
    pub(super) fn fail(&mut self, op: Op, code: Code, block: u64, out: &mut Vec<Output>) {
        let kind = op.kind;
        self.finish(op, Reply::Failed { kind, code, block }, out);
    }

    /// Completes a request. It sends no reply if the request's attach has ended.
    pub(super) fn finish(&mut self, mut op: Op, answer: Reply, out: &mut Vec<Output>) {
        assert_eq!(op.ios, 0, "{:?} answered with disk operations in flight", op.kind);
        if op.internal {
            self.internal_op_done(&answer, out);
        } else if !op.ended {
            out.push(reply(op.from, answer));
        }
        self.release(&mut op);
    }

    /// Releases the request's regions, pinned pages and slots.
    pub(super) fn release(&mut self, op: &mut Op) {
        self.end_changes(op);
        if let Some((first, last)) = op.pinned.take() {
            (first..=last).for_each(|page| self.map.unpin(page));
        }
        if std::mem::take(&mut op.repairing) {
            self.free_repair_slot();
        }
        if !op.ended && !op.internal {
            op.ended = true;
            let count = if op.kind == Kind::CopyWrite { &mut self.attach.copies } else { &mut self.attach.requests };
            *count = count.checked_sub(1).expect("requests in flight are counted");
        }
    }

    /// Stops counting the request as an in-flight change of its regions (R6).
    pub(super) fn end_changes(&mut self, op: &mut Op) {
        let changing = std::mem::replace(&mut op.changing, Changing::Nothing);
        for region in changing.regions() {
            self.regions.end_change(region, op.touched, self.flush.begun);
        }
    }

    /// Refuses all current and future requests, because the disk's contents are no longer known. A failed sync is never
    /// retried (R2).
    pub(super) fn fault(&mut self, reason: FaultReason, out: &mut Vec<Output>) {
        if !self.is_open() {
            return;
        }
        self.phase.enter(Phase::Faulted);
        let mut ids: Vec<u64> = self.ops.keys().copied().collect();
        ids.sort_unstable();
        let ops: Vec<Op> = ids.iter().filter_map(|id| self.ops.remove(id)).collect();
        for op in ops.iter().filter(|op| !op.ended && !op.internal) {
            let code = if op.kind == Kind::Flush { Code::FlushFailed } else { Code::Faulted };
            self.refuse(op.from, op.kind, code, 0, out);
        }
        self.ready.clear();
        self.abandon_growth(out);
        if let Some(pending) = self.attach.pending.take() {
            self.refuse(pending.from, Kind::Attach, Code::Faulted, 0, out);
        }
        self.attach.current = None;
        out.push(Output::Faulted(reason));
    }
}

pub(super) fn reply(from: Origin, reply: Reply) -> Output {
    let Origin { conn, channel, tag, attach } = from;
    Output::Reply { conn, channel, tag, attach, reply }
}
