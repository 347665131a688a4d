//! The test rig: a core, its in-memory disk, and helpers that send requests.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
pub use fastrand::Rng;
use proto_base::id::*;
use proto_frame::frame::{Code, Cut, Reply, Request, SetView, block_sums};
use uuid::Uuid;

use super::super::format::{PageCodec, segment};
use super::super::layout::Layout;
use super::super::*;

/// Seven regions, the last of them partial, in three map pages.
pub const BLOCKS: u64 = 7 * 256 - 64;
pub const B: usize = 4096;
pub const V4: Format = Format::V4(Uuid::from_u128(5));
pub const V5: Format = Format::V5(Uuid::from_u128(5));
/// Fills unwritten and punched space in layout 4.
pub const OLD: u8 = 0xee;

#[derive(Clone, Debug)]
struct Change {
    offset: usize,
    /// `None`: a punch.
    bytes: Option<Bytes>,
    /// The byte that a punch leaves.
    fill: u8,
    len: usize,
    ended: bool,
    op: OpId,
    /// The syncs that started after this change completed.
    syncs: Vec<OpId>,
}

impl Change {
    fn apply(&self, to: &mut [u8], from: usize, len: usize) {
        let at = self.offset + from;
        match &self.bytes {
            Some(bytes) => to[at..at + len].copy_from_slice(&bytes[from..from + len]),
            None => to[at..at + len].fill(self.fill),
        }
    }
}

#[derive(Clone, Debug)]
pub struct SimFile {
    /// The contents that are certain to survive a crash.
    pub durable: Vec<u8>,
    /// The contents that reads return.
    pub current: Vec<u8>,
    unsynced: Vec<Change>,
}

impl SimFile {
    fn new(len: u64, fill: u8) -> Self {
        Self {
            durable: vec![fill; len as usize],
            current: vec![fill; len as usize],
            unsynced: Vec::new(),
        }
    }
    /// Loses, keeps or tears each page of each unsynced write, so a later write may arrive without an
    /// earlier one. A torn page keeps any subset of its sectors.
    fn crash(&mut self, rng: &mut Rng) {
        for change in std::mem::take(&mut self.unsynced) {
            for from in (0..change.len).step_by(B) {
                match rng.u64(..4) {
                    0 | 1 => change.apply(&mut self.durable, from, B),
                    2 => {}
                    _ => {
                        let sectors = rng.usize(1..255);
                        for sector in (0..8).filter(|sector| sectors >> sector & 1 == 1) {
                            change.apply(&mut self.durable, from + 512 * sector, 512);
                        }
                    }
                }
            }
        }
        self.current = self.durable.clone();
    }
    /// Makes the next crash lose every unsynced change.
    pub fn lose_unsynced(&mut self) {
        self.unsynced.clear();
    }
    /// Drops the changes that have not completed.
    pub fn forget_unfinished(&mut self) {
        self.unsynced.retain(|c| c.ended);
    }
    /// Applies in-flight changes to the page cache, as when the process is killed.
    fn keep(&mut self) {
        for change in self.unsynced.iter_mut().filter(|c| !c.ended) {
            change.apply(&mut self.current, 0, change.len);
            change.ended = true;
        }
        for change in &mut self.unsynced {
            change.syncs.clear();
        }
    }
    /// A killed process may have left a change with the same id, which has ended.
    fn end(&mut self, op: OpId) {
        self.unsynced
            .iter_mut()
            .find(|c| c.op == op && !c.ended)
            .expect("was begun")
            .ended = true;
    }
}

/// Decides which operations fail.
pub type Fault = Box<dyn Fn(&DiskIo) -> Option<DiskError>>;

pub struct Rig {
    pub core: ReplicaCore,
    pub format: Format,
    pub data: SimFile,
    pub meta: SimFile,
    pub log: SimFile,
    pub catalogue: SimFile,
    pub area: SimFile,
    pub now: u64,
    /// Disk operations in flight.
    pub queue: Vec<(OpId, DiskIo)>,
    pub replies: BTreeMap<u64, Reply>,
    pub sent: Vec<(CopyToken, Request)>,
    pub closed: Vec<ConnId>,
    pub faulted: Option<FaultReason>,
    /// The size that the core last asked its storage to grow to.
    pub growing: Option<u64>,
    pub opened: Option<Result<OpenReport, OpenError>>,
    pub notices: Vec<Notice>,
    /// Answers disk operations with an error.
    pub fail: Fault,
    pub trace: Vec<DiskIo>,
    pub next_tag: u64,
    pub attach: AttachId,
    pub conn: ConnId,
    incarnation: u64,
    /// The page-cache generation.
    pub cache_generation: u8,
    /// The map cache limit for the next open.
    pub cache_pages: usize,
    /// What the sweep may hold, also after the next open.
    share: Option<history::PoolShare>,
    /// Where the next core lists its unflushed checksums.
    pub checksum_memory: Option<ChecksumMemory>,
    /// The next core treats all writes as scattered.
    pub is_scattered: bool,
    /// The container is a file, so a punch erases.
    is_file: bool,
}

/// The seeds of a simulation: `MD99_SEEDS` of them from `MD99_SEED` on, or else the first `default`
/// ones.
pub fn seeds(default: u64) -> std::ops::Range<u64> {
    let count = std::env::var("MD99_SEEDS")
        .ok()
        .and_then(|n| n.parse().ok())
        .unwrap_or(default);
    let first = std::env::var("MD99_SEED")
        .ok()
        .and_then(|n| n.parse().ok())
        .unwrap_or(0);
    first..first + count
}

pub fn ids() -> ReplicaIds {
    ReplicaIds {
        cluster: ClusterId(Uuid::from_u128(1)),
        volume: VolumeId(Uuid::from_u128(2)),
        mirror: MirrorId(Uuid::from_u128(3)),
        replica: ReplicaId(Uuid::from_u128(4)),
    }
}

pub fn config(incarnation: u64) -> Config {
    Config {
        ids: ids(),
        blocks: BLOCKS,
        incarnation: Incarnation(incarnation),
        era: [1; 16],
        map_cache_pages: 64,
    }
}

pub fn attach_id(epoch: u64, attach: u64) -> AttachId {
    AttachId {
        epoch: Epoch(epoch),
        attach: AttachNo(attach),
    }
}

/// Pseudo-random blocks, determined by `seed` and the block number.
pub fn pattern(block: u64, count: u64, seed: u64) -> Bytes {
    let mut bytes = Vec::with_capacity(count as usize * B);
    for b in block..block + count {
        let mut rng = Rng::with_seed(seed << 32 | b);
        for _ in 0..B / 8 {
            bytes.extend_from_slice(&rng.u64(..).to_le_bytes());
        }
    }
    bytes.into()
}

pub fn write(block: u64, count: u64, seed: u64) -> Request {
    let data = pattern(block, count, seed);
    Request::Write {
        block: BlockIndex(block),
        fua: false,
        sums: block_sums(&data),
        data,
    }
}

/// A write to the allocation journal.
pub fn is_journal(io: &DiskIo) -> bool {
    let layout = Layout::new(BLOCKS);
    matches!(io, DiskIo::Write { file: FileKind::Meta, offset, .. }
        if (layout.journal(0)..layout.dirty(0)).contains(offset))
}

pub fn read(block: u64, count: u32) -> Request {
    Request::Read {
        block: BlockIndex(block),
        count,
    }
}

pub fn failed(reply: &Reply) -> Code {
    match reply {
        Reply::Failed { code, .. } => *code,
        other => panic!("expected a failure, got {other:?}"),
    }
}

/// The byte in unwritten and punched space.
fn fill_of(format: Format) -> u8 {
    if format.has_old_contents() { OLD } else { 0 }
}

/// Whether any sector is one that no request wrote.
pub fn shows_old_contents(bytes: &[u8]) -> bool {
    bytes.chunks(512).any(|sector| sector == [OLD; 512])
}

impl Rig {
    pub fn create(create: Create) -> Self {
        Self::create_as(Format::V3, create)
    }

    pub fn create_as(format: Format, create: Create) -> Self {
        let layout = Layout::new(BLOCKS);
        let mut out = Vec::new();
        let core = ReplicaCore::create_as(format, config(1), create, &mut out);
        let mut rig = Self {
            core,
            format,
            data: SimFile::new(layout.data_len(), fill_of(format)),
            meta: SimFile::new(layout.meta_len(), fill_of(format)),
            log: SimFile::new(
                if format.has_old_contents() {
                    log_record::LOG_PAGES * B as u64
                } else {
                    0
                },
                OLD,
            ),
            catalogue: SimFile::new(
                if format.has_old_contents() {
                    2 * history::CATALOGUE_COPY_BYTES
                } else {
                    0
                },
                OLD,
            ),
            area: SimFile::new(0, OLD),
            now: 0,
            queue: Vec::new(),
            replies: BTreeMap::new(),
            sent: Vec::new(),
            closed: Vec::new(),
            faulted: None,
            growing: None,
            opened: None,
            notices: Vec::new(),
            fail: Box::new(|_| None),
            trace: Vec::new(),
            next_tag: 0,
            attach: attach_id(0, 0),
            conn: ConnId(1),
            incarnation: 1,
            cache_generation: 1,
            cache_pages: 64,
            share: Some(history::PoolShare::UNLIMITED),
            checksum_memory: None,
            is_scattered: false,
            is_file: false,
        };
        rig.core.set_area_limits(history::AreaLimits::SMALL);
        rig.take(out);
        rig.run();
        assert!(matches!(rig.opened, Some(Ok(_))), "{:?}", rig.opened);
        rig
    }

    /// Converts the replica to layout 7, and runs the disk.
    pub fn convert(&mut self) {
        self.core.convert_to_layout_7();
        self.step(Input::Tick);
        self.run();
        assert_eq!(self.core.layout_version(), 7);
    }

    /// A new replica with an attach.
    pub fn attached() -> Self {
        let mut rig = Self::create(Create::Clean);
        rig.attach(1, 1);
        rig
    }

    pub fn reopen(&mut self) -> &Result<OpenReport, OpenError> {
        self.begin_to_reopen();
        self.run();
        self.opened.as_ref().expect("opening ends")
    }

    /// Starts a new core, and leaves its disk operations in the queue.
    pub fn begin_to_reopen(&mut self) {
        self.queue.clear();
        self.incarnation += 1;
        self.faulted = None;
        self.opened = None;
        let mut out = Vec::new();
        let lengths = FileLengths {
            data: self.data.current.len() as u64,
            meta: self.meta.current.len() as u64,
        };
        let config = Config {
            map_cache_pages: self.cache_pages,
            era: [self.cache_generation; 16],
            ..config(self.incarnation)
        };
        self.core = ReplicaCore::open_as(self.format, config, lengths, &mut out);
        self.core.set_area_limits(history::AreaLimits::SMALL);
        self.core.set_pool_share(self.share);
        if self.is_scattered {
            self.core.treat_writes_as_scattered();
        }
        if let Some(memory) = &self.checksum_memory {
            self.core.set_checksum_memory(memory.clone());
        }
        if self.is_file {
            self.core.trust_punches();
        }
        self.take(out);
    }

    /// From now on, punched blocks read as zeroes, and the core knows that.
    pub fn move_to_file(&mut self) {
        self.is_file = true;
        self.core.trust_punches();
    }

    fn punched_byte(&self) -> u8 {
        if self.is_file {
            0
        } else {
            fill_of(self.format)
        }
    }

    /// Creates the replica again over whatever the disk holds.
    pub fn recreate(&mut self, format: Format, create: Create) {
        let mut out = Vec::new();
        self.format = format;
        self.opened = None;
        self.core = ReplicaCore::create_as(
            format,
            Config {
                era: [self.cache_generation; 16],
                ..config(1)
            },
            create,
            &mut out,
        );
        self.take(out);
        self.run();
        assert!(matches!(self.opened, Some(Ok(_))), "{:?}", self.opened);
    }

    pub fn set_share(&mut self, share: Option<history::PoolShare>) {
        self.share = share;
        self.core.set_pool_share(share);
    }

    pub fn codec(&self) -> PageCodec {
        PageCodec {
            format: self.format,
            replica: ids().replica,
        }
    }

    /// Cuts the power and reopens the replica.
    pub fn power_cut(&mut self, rng: &mut Rng) {
        self.data.crash(rng);
        self.meta.crash(rng);
        self.log.crash(rng);
        self.catalogue.crash(rng);
        self.area.crash(rng);
        self.cache_generation += 1;
        self.reopen();
    }

    /// Kills the process and reopens the replica. The page cache survives.
    pub fn kill(&mut self) {
        self.data.keep();
        self.meta.keep();
        self.log.keep();
        self.catalogue.keep();
        self.area.keep();
        self.reopen();
    }

    /// A power cut in which every unsynced write happens to survive.
    pub fn power_cut_that_kept_everything(&mut self) {
        self.cache_generation += 1;
        self.kill();
    }

    pub fn step(&mut self, input: Input) {
        let mut out = Vec::new();
        self.core.step(self.now, input, &mut out);
        self.take(out);
    }

    pub fn file(&mut self, file: FileKind) -> &mut SimFile {
        match file {
            FileKind::Data => &mut self.data,
            FileKind::Meta => &mut self.meta,
            FileKind::Log => &mut self.log,
            FileKind::Catalogue => &mut self.catalogue,
            FileKind::Area => &mut self.area,
        }
    }

    fn take(&mut self, out: Vec<Output>) {
        for output in out {
            match output {
                Output::Reply { tag, reply, .. } => {
                    assert!(
                        self.replies.insert(tag, reply).is_none(),
                        "request {tag} answered twice"
                    );
                }
                Output::Disk { op, io } => {
                    self.check_dirty_before_data(&io);
                    self.check_data_before_allocation(&io);
                    self.trace.push(io.clone());
                    match &io {
                        DiskIo::Write { offset, bytes, .. } | DiskIo::Commit { offset, bytes } => {
                            let file = if let DiskIo::Write { file, .. } = &io {
                                *file
                            } else {
                                FileKind::Log
                            };
                            let offset = *offset as usize;
                            let len = bytes.len();
                            let change = Change {
                                offset,
                                bytes: Some(bytes.clone()),
                                fill: 0,
                                len,
                                ended: false,
                                op,
                                syncs: Vec::new(),
                            };
                            self.file(file).unsynced.push(change);
                        }
                        DiskIo::Punch { offset, len } => {
                            let offset = *offset as usize;
                            let len = *len as usize;
                            self.data.unsynced.push(Change {
                                offset,
                                bytes: None,
                                fill: self.punched_byte(),
                                len,
                                ended: false,
                                op,
                                syncs: Vec::new(),
                            });
                        }
                        DiskIo::Sync { file, map } => {
                            let map_at = Layout::new(BLOCKS).map(0) as usize;
                            let is_whole = *map || matches!(file, FileKind::Data | FileKind::Area);
                            let covered = |c: &Change| is_whole || c.offset < map_at;
                            for change in self
                                .file(*file)
                                .unsynced
                                .iter_mut()
                                .filter(|c| c.ended && covered(c))
                            {
                                change.syncs.push(op);
                            }
                            if *file == FileKind::Meta && *map {
                                for change in self.log.unsynced.iter_mut().filter(|c| c.ended) {
                                    change.syncs.push(op);
                                }
                            }
                        }
                        DiskIo::Read { .. }
                        | DiskIo::Provide { .. }
                        | DiskIo::Release { .. }
                        | DiskIo::RemoveArea => {}
                    }
                    self.queue.push((op, io));
                }
                Output::SendCopy { token, request, .. } => self.sent.push((token, request)),
                Output::CloseConnection { conn, .. } => self.closed.push(conn),
                Output::Opened(report) => self.opened = Some(Ok(report)),
                Output::OpenFailed(error) => self.opened = Some(Err(error)),
                Output::Faulted(reason) => self.faulted = Some(reason),
                Output::EraOver => self.cache_generation += 1,
                Output::Grow { blocks, .. } => self.growing = Some(blocks),
                Output::Notice(notice) => self.notices.push(notice),
            }
        }
    }

    /// Checks R5 in every test: data changes only in durably dirty regions.
    fn check_dirty_before_data(&self, io: &DiskIo) {
        let (offset, len) = match io {
            DiskIo::Write {
                file: FileKind::Data,
                offset,
                bytes,
            } => (*offset, bytes.len() as u64),
            DiskIo::Punch { offset, len } => (*offset, *len),
            _ => return,
        };
        let at = Layout::new(BLOCKS).dirty(0) as usize;
        let page = &self.meta.durable[at..at + B];
        // A bad page counts as all dirty.
        let Some(words) = self.codec().decode_bitmap(page, layout::PageKind::Dirty, 0) else {
            return;
        };
        let word = words[0];
        for region in offset >> 20..=(offset + len - 1) >> 20 {
            assert!(
                word & (1 << region) != 0
                    || self.needs_no_dirty_bit(offset / B as u64..(offset + len) / B as u64),
                "R5: region {region} is not durably dirty: {io:?}"
            );
        }
    }

    /// Whether the replica has layout 7, and each block has a durable record or is unallocated (W8).
    fn needs_no_dirty_bit(&self, mut blocks: std::ops::Range<u64>) -> bool {
        if self.core.layout_version() != 7 {
            return false;
        }
        let layout = Layout::new(BLOCKS);
        let page = |at| {
            self.log
                .durable
                .chunks(B)
                .nth(at as usize)
                .map(Bytes::copy_from_slice)
        };
        let named: Vec<u64> = segment::read(self.format.id(), &layout, page)
            .dirty_blocks()
            .collect();
        blocks.all(|block| {
            let (page, at) = map::locate(block);
            let stored = &self.meta.durable[layout.map(page) as usize..][..B];
            named.contains(&block) || !self.codec().decode_map(stored, page).0.is_allocated(at)
        })
    }

    /// Checks R10 in every test: a map page allocates a block only after the block's data is
    /// durable.
    fn check_data_before_allocation(&self, io: &DiskIo) {
        let layout = Layout::new(BLOCKS);
        let DiskIo::Write {
            file: FileKind::Meta,
            offset,
            bytes,
        } = io
        else {
            return;
        };
        let Some(first) = offset.checked_sub(layout.map(0)).map(|at| at / B as u64) else {
            return;
        };
        for (page, new) in (first..).zip(bytes.as_chunks::<B>().0) {
            let (new, bad) = self.codec().decode_map(new, page);
            let at = layout.map(page) as usize;
            // What a torn page already allocated is no new allocation.
            let (old, was_bad) = self
                .codec()
                .decode_map(&self.meta.current[at..at + B], page);
            assert!(
                (0..3).all(|r| !bad[r] || was_bad[r]),
                "a map write damaged a region"
            );
            let verified = |map: &layout::MapPage, i| map.is_allocated(i) && !map.is_unverified(i);
            for i in (0..768).filter(|i| verified(&new, *i) && !verified(&old, *i)) {
                let at = (page as usize * 768 + i) * B;
                let checksum = proto_frame::frame::block_sum(&self.data.durable[at..at + B]);
                assert_eq!(
                    checksum, new.sums[i],
                    "R10: block {i} of map page {page} is allocated before its data"
                );
            }
        }
    }

    /// Completes the queued disk operation at index `at`.
    pub fn end_one(&mut self, at: usize) {
        let (op, io) = self.queue.remove(at);
        let result = match (self.fail)(&io) {
            Some(error) => Err(error),
            None if matches!(io, DiskIo::Read { file: FileKind::Area, offset, .. } if offset >= self.area.current.len() as u64) => {
                Err(DiskError::Missing)
            }
            None => Ok(self.carry_out(op, &io)),
        };
        self.step(Input::DiskDone { op, result });
    }

    fn carry_out(&mut self, op: OpId, io: &DiskIo) -> DiskData {
        match io {
            DiskIo::Read { file, offset, len } => {
                let at = *offset as usize;
                return DiskData::Read(self.file(*file).current[at..at + *len as usize].to_vec());
            }
            DiskIo::Write {
                file,
                offset,
                bytes,
            } => {
                let file = self.file(*file);
                let at = *offset as usize;
                file.current[at..at + bytes.len()].copy_from_slice(bytes);
                file.end(op);
            }
            DiskIo::Commit { offset, bytes } => {
                let range = *offset as usize..*offset as usize + bytes.len();
                self.log.current[range.clone()].copy_from_slice(bytes);
                self.log.durable[range.clone()].copy_from_slice(bytes);
                // No earlier write to these pages can reach the medium afterwards.
                self.log
                    .unsynced
                    .retain(|c| c.offset >= range.end || c.offset + c.len <= range.start);
            }
            DiskIo::Punch { offset, len } => {
                let at = *offset as usize;
                let len = *len as usize;
                let byte = self.punched_byte();
                self.data.current[at..at + len].fill(byte);
                self.data.end(op);
            }
            DiskIo::Provide { offset, len } | DiskIo::Release { offset, len } => {
                let range = *offset as usize..(offset + len) as usize;
                for bytes in [&mut self.area.durable, &mut self.area.current] {
                    bytes.resize(bytes.len().max(range.end), OLD);
                    bytes[range.clone()].fill(OLD);
                }
            }
            DiskIo::RemoveArea => self.area = SimFile::new(0, OLD),
            DiskIo::Sync { file, .. } => {
                // Changes that completed before the sync started are now durable. The rest may
                // still be lost.
                for kind in [*file, FileKind::Log] {
                    let file = self.file(kind);
                    for change in file.unsynced.extract_if(.., |c| c.syncs.contains(&op)) {
                        change.apply(&mut file.durable, 0, change.len);
                    }
                }
            }
        }
        DiskData::None
    }

    /// Completes disk operations in order until the queue is empty.
    pub fn run(&mut self) {
        while !self.queue.is_empty() {
            self.end_one(0);
        }
    }

    /// Completes the disk operations that `wanted` selects, including new ones, until none is left.
    pub fn run_only(&mut self, wanted: impl Fn(&DiskIo) -> bool) {
        while let Some(at) = self.queue.iter().position(|(_, io)| wanted(io)) {
            self.end_one(at);
        }
    }

    pub fn send_as(&mut self, conn: ConnId, attach: AttachId, request: Request) -> u64 {
        self.next_tag += 1;
        let tag = self.next_tag;
        self.step(Input::Request {
            conn,
            channel: 0,
            tag,
            attach,
            request,
        });
        tag
    }

    pub fn send(&mut self, request: Request) -> u64 {
        self.send_as(self.conn, self.attach, request)
    }

    pub fn reply(&self, tag: u64) -> Option<&Reply> {
        self.replies.get(&tag)
    }

    /// Sends a request, runs the disk, and returns the reply.
    pub fn ask(&mut self, request: Request) -> Reply {
        let tag = self.send(request);
        self.run();
        self.replies
            .remove(&tag)
            .expect("answered once the disk is quiet")
    }

    pub fn done(&mut self, request: Request) {
        let kind = request.kind();
        assert_eq!(self.ask(request), Reply::Done(kind));
    }

    pub fn attach_request() -> Request {
        Request::Attach {
            replica: ids().replica,
            mirror: ids().mirror,
            lease_ms: 6000,
            set: SetView::default(),
        }
    }

    /// Attaches, and uses that attach for later requests.
    pub fn attach(&mut self, epoch: u64, attach: u64) -> proto_frame::frame::AttachInfo {
        self.attach = attach_id(epoch, attach);
        match self.ask(Self::attach_request()) {
            Reply::Attached(info) => info,
            other => panic!("{other:?}"),
        }
    }

    pub fn flush(&mut self, n: u64) {
        let reply = self.ask(Request::Flush { flush: FlushNo(n) });
        assert!(
            matches!(reply, Reply::Done(_) | Reply::FlushedFoundBad { .. }),
            "{reply:?}"
        );
    }

    /// Reads blocks, and returns their data or the error code.
    pub fn bytes(&mut self, block: u64, count: u32) -> Result<Bytes, Code> {
        match self.ask(read(block, count)) {
            Reply::Read {
                data,
                sums: checksums,
                ..
            } => {
                assert_eq!(block_sums(&data), checksums, "checksums match the data");
                Ok(data)
            }
            Reply::Failed { code, .. } => Err(code),
            other => panic!("{other:?}"),
        }
    }

    /// (dirty, suspect, allocated) as bits.
    pub fn regions(&mut self) -> (u8, u8, u8) {
        match self.ask(Request::ListRegions {
            first: RegionIndex(0),
            count: 7,
        }) {
            Reply::Regions(w) => (w.dirty[0], w.suspect[0], w.allocated[0]),
            other => panic!("{other:?}"),
        }
    }

    /// Makes consistency point `number`, calls the previous one agreed, and forgets what came
    /// before that.
    pub fn consistency_point(&mut self, number: u64) {
        let cut = |number| Cut {
            epoch: self.attach.epoch,
            number,
        };
        self.done(Request::Cut {
            cut: cut(number),
            agreed: cut(number - 1),
            forget: cut(number - 1),
        });
    }

    /// Makes two consistency points. A list of recent blocks outlasts a crash once both of its
    /// slots are stored.
    pub fn start_list(&mut self) {
        self.consistency_point(1);
        self.consistency_point(2);
    }

    /// Whether the replica has an unlisted loss, and its recent blocks.
    pub fn recent(&mut self) -> (bool, Option<BTreeSet<u64>>) {
        match self.ask(Request::ListRecent { marks_loss: false }) {
            Reply::Recent {
                has_unlisted_loss,
                blocks,
            } => (
                has_unlisted_loss,
                blocks.map(|list| list.ranges.into_iter().flatten().collect()),
            ),
            other => panic!("{other:?}"),
        }
    }

    pub fn clean(&mut self, clean: u64, regions: &[(u32, u64)]) {
        let entries = regions
            .iter()
            .map(|(r, f)| proto_frame::frame::CleanEntry {
                region: RegionIndex(*r),
                flush: FlushNo(*f),
            })
            .collect();
        self.done(Request::Clean {
            clean: CleanNo(clean),
            entries,
        });
    }
}
