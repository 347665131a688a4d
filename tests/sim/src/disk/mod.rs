//! A simulated disk with a page cache. A crash may lose any page or sector of the unsynced writes.

mod area;
mod flushes;
mod legacy_log;
mod segments;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use node::replica::history::CATALOGUE_COPY_BYTES;
use node::replica::layout::Layout;
use node::replica::log_record::{LogReader, LoggedBlock};
use node::replica::{DiskData, DiskError, DiskIo, FileKind, Format, OpId};

use self::area::Area;
pub use self::flushes::{FilePage, PageDamage};
use crate::model::HistoryCache;
use crate::rng::Rng;

/// Bytes in a page, the unit in which a file is stored.
pub const PAGE: u64 = 4096;
/// Bytes that a disk writes atomically.
pub const SECTOR: usize = 512;

/// Pages of the write log. It is short, so that it often fills up.
pub const LOG_PAGES: u64 = 66;

/// A page's bytes; `None`: unwritten or punched. That reads as zeroes in layout 3, and as old
/// contents in layout 4.
pub type Content = Option<Bytes>;

/// The byte with which an earlier user filled the disk.
const OLD_CONTENTS: u8 = 0xee;

/// Whether any sector of a layout 4 block still holds old contents.
pub fn has_old_contents(content: &Content) -> bool {
    content.as_ref().is_none_or(|bytes| {
        bytes
            .chunks(SECTOR)
            .any(|sector| *sector == [OLD_CONTENTS; SECTOR])
    })
}

#[derive(Clone, Debug, Default)]
struct Page {
    durable: Content,
    /// Contents that a failed sync left in the page cache. Reads return them, but no later sync
    /// writes them.
    stranded: Option<Content>,
    /// Unsynced versions, oldest first. Reads return the last one.
    volatile: Vec<(u64, Content)>,
    /// The page is a hole because it was punched.
    freed: bool,
}

impl Page {
    fn cached(&self) -> &Content {
        let clean = self.stranded.as_ref().unwrap_or(&self.durable);
        self.volatile.last().map_or(clean, |(_, content)| content)
    }

    /// Makes `content` durable. `written` lists the versions that may have been durable before it.
    fn settle(&mut self, content: Content, written: &[(u64, Content)]) {
        let punch = written.iter().rposition(|(_, content)| content.is_none());
        let held = self.durable.is_some()
            || punch.is_some_and(|at| written[..at].iter().any(|(_, c)| c.is_some()));
        self.freed = content.is_none() && (self.freed || held);
        self.durable = content;
    }
}

/// A sparse file with cached and durable contents.
#[derive(Clone, Debug)]
pub struct SimFile {
    pages: Vec<Page>,
    /// Pages with unsynced versions.
    unsynced: BTreeSet<u64>,
    /// Pages in which a failed write left part of the earlier contents.
    patched: BTreeSet<u64>,
    /// What a power cut has left in the pages that it tore.
    torn_by_cut: BTreeMap<u64, Content>,
    /// The sequence number of the last write.
    seq: u64,
    /// Counts the changes of the medium, and those of the cache that are not writes.
    changes: u64,
    /// The byte that unwritten and punched pages hold.
    unwritten: u8,
    /// The pages that the current sync has made durable, with their earlier contents.
    replaced: Vec<(u64, Content)>,
}

impl SimFile {
    pub fn new(bytes: u64) -> Self {
        Self {
            pages: vec![Page::default(); (bytes / PAGE) as usize],
            unsynced: BTreeSet::new(),
            patched: BTreeSet::new(),
            torn_by_cut: BTreeMap::new(),
            seq: 0,
            changes: 0,
            unwritten: 0,
            replaced: Vec::new(),
        }
    }

    pub fn bytes(&self) -> u64 {
        self.pages.len() as u64 * PAGE
    }

    /// The contents that a read returns.
    pub fn cached(&self, page: u64) -> &Content {
        self.pages.get(page as usize).map_or(&None, Page::cached)
    }

    /// The contents on the medium.
    pub fn durable(&self, page: u64) -> &Content {
        self.pages
            .get(page as usize)
            .map_or(&None, |page| &page.durable)
    }

    /// The contents on the medium, or those that a read returns.
    pub fn page(&self, page: u64, durable: bool) -> &Content {
        if durable {
            self.durable(page)
        } else {
            self.cached(page)
        }
    }

    /// A number that rises whenever [`Self::page`] may have changed.
    pub fn version(&self, durable: bool) -> u64 {
        if durable {
            self.changes
        } else {
            self.changes + self.seq
        }
    }

    /// Whether the page held data that was punched.
    pub fn is_freed(&self, page: u64) -> bool {
        self.pages[page as usize].freed
    }

    /// Forgets that the page was punched.
    pub fn forget_freed(&mut self, page: u64) {
        self.pages[page as usize].freed = false;
    }

    /// Whether a write needs newly allocated space.
    fn grows(&self, offset: u64, bytes: &Bytes) -> bool {
        (offset / PAGE..(offset + bytes.len() as u64) / PAGE)
            .any(|page| self.cached(page).is_none())
    }

    fn put(&mut self, page: u64, content: Content) {
        self.patched.remove(&page);
        self.pages[page as usize].volatile.push((self.seq, content));
        self.unsynced.insert(page);
    }

    fn write(&mut self, offset: u64, bytes: &Bytes) {
        self.seq += 1;
        for i in 0..bytes.len() as u64 / PAGE {
            self.put(
                offset / PAGE + i,
                Some(bytes.slice((i * PAGE) as usize..((i + 1) * PAGE) as usize)),
            );
        }
    }

    fn punch(&mut self, offset: u64, len: u64) {
        self.seq += 1;
        for page in offset / PAGE..(offset + len) / PAGE {
            self.put(page, None);
        }
    }

    fn read(&self, offset: u64, len: u32, durable: bool) -> Vec<u8> {
        let mut out = Vec::with_capacity(len as usize);
        while out.len() < len as usize {
            let count = (len as usize - out.len()).min(PAGE as usize);
            match self.page((offset + out.len() as u64) / PAGE, durable) {
                Some(bytes) => out.extend_from_slice(&bytes[..count]),
                None => out.extend_from_slice(&[self.unwritten; PAGE as usize][..count]),
            }
        }
        out
    }

    /// Makes all writes up to sequence number `mark` durable, except for pages that `silent_fault`
    /// silently drops or misdirects. Returns the pages that this corrupted.
    fn sync(
        &mut self,
        mark: u64,
        end: u64,
        silent_fault: &mut dyn FnMut(u64, &Content) -> SilentFault,
    ) -> Vec<u64> {
        self.changes += 1;
        let pages = &mut self.pages;
        let replaced = &mut self.replaced;
        let mut strayed: Vec<(u64, Content)> = Vec::new();
        let mut spoiled = Vec::new();
        self.unsynced.retain(|at| {
            if *at >= end {
                return true;
            }
            let page = &mut pages[*at as usize];
            let n = page
                .volatile
                .iter()
                .take_while(|(seq, _)| *seq <= mark)
                .count();
            let written: Vec<(u64, Content)> = page.volatile.drain(..n).collect();
            if let Some((_, content)) = written.last().cloned() {
                page.stranded = None;
                match silent_fault(*at, &content) {
                    SilentFault::None => {
                        replaced.push((*at, page.durable.clone()));
                        page.settle(content, &written);
                    }
                    SilentFault::Lost => spoiled.push(*at),
                    SilentFault::Misdirected(to) => {
                        spoiled.push(*at);
                        strayed.push((to, content));
                    }
                }
            }
            !page.volatile.is_empty()
        });
        for (to, content) in strayed {
            pages[to as usize].durable = content;
            spoiled.push(to);
        }
        spoiled
    }

    /// Makes the newest versions of these pages durable, and no others.
    fn sync_range(&mut self, pages: std::ops::Range<u64>) {
        self.changes += 1;
        for at in pages {
            let page = &mut self.pages[at as usize];
            self.replaced.push((at, page.durable.clone()));
            page.durable = page.cached().clone();
            page.stranded = None;
            page.volatile.clear();
            self.unsynced.remove(&at);
        }
    }

    /// Models a failed sync: the pages look clean, but are never written.
    fn strand(&mut self, mark: u64) {
        let pages = &mut self.pages;
        self.unsynced.retain(|at| {
            let page = &mut pages[*at as usize];
            let n = page
                .volatile
                .iter()
                .take_while(|(seq, _)| *seq <= mark)
                .count();
            if let Some((_, content)) = page.volatile.drain(..n).next_back() {
                page.stranded = Some(content);
            }
            !page.volatile.is_empty()
        });
    }

    /// Drops pages that look clean, so that the next read comes from the medium.
    fn drop_clean(&mut self) {
        self.changes += 1;
        for page in self.pages.iter_mut() {
            page.stranded = None;
        }
    }

    /// Loses the cache. Each page ends up as any version written since the last sync, or as a mix
    /// of their sectors.
    fn lose(&mut self, rng: &mut Rng) {
        self.drop_clean();
        let mode = rng.below(4);
        for at in std::mem::take(&mut self.unsynced) {
            let page = &mut self.pages[at as usize];
            let volatile = std::mem::take(&mut page.volatile);
            let version = |rng: &mut Rng| match rng.below(volatile.len() as u64 + 1) {
                0 => page.durable.clone(),
                i => volatile[i as usize - 1].1.clone(),
            };
            let left = match mode {
                0 => page.durable.clone(),
                1 => volatile.last().expect("unsynced").1.clone(),
                2 => version(rng),
                _ => {
                    let left = torn(&version(rng), &version(rng), self.unwritten, rng);
                    self.torn_by_cut.insert(at, left.clone());
                    left
                }
            };
            page.settle(left, &volatile);
        }
    }

    /// Whether the medium still holds what a power cut has left of a write to this page.
    pub fn is_torn_by_cut(&self, page: u64) -> bool {
        self.torn_by_cut.get(&page) == Some(self.durable(page))
    }

    /// A copy of the durable contents.
    fn durable_copy(&self) -> Self {
        let pages = self.pages.iter().map(|page| Page {
            durable: page.durable.clone(),
            ..Page::default()
        });
        Self {
            pages: pages.collect(),
            torn_by_cut: self.torn_by_cut.clone(),
            unwritten: self.unwritten,
            ..Self::new(0)
        }
    }

    /// Puts other contents on the medium, as if the writes since had been lost.
    pub fn replace_durable(&mut self, page: u64, content: Content) {
        self.changes += 1;
        self.pages[page as usize].durable = content;
    }

    /// Flips a stored bit within the first `bytes` of a page. Returns false if the page holds no
    /// data.
    pub fn flip(&mut self, page: u64, bytes: usize, rng: &mut Rng) -> bool {
        self.changes += 1;
        let page = &mut self.pages[page as usize];
        let at = rng.below(bytes as u64) as usize;
        let bit = 1 << rng.below(8);
        let flipped = |content: &Content| {
            content.as_ref().map(|bytes| {
                let mut bytes = bytes.to_vec();
                bytes[at] ^= bit;
                Bytes::from(bytes)
            })
        };
        if !page.volatile.is_empty() || page.durable.is_none() {
            return false;
        }
        page.durable = flipped(&page.durable);
        true
    }
}

/// What the disk really does with a page that it reports as written.
enum SilentFault {
    None,
    Lost,
    /// The data lands on this other page.
    Misdirected(u64),
}

/// A page with some sectors of one version and some of another.
fn torn(a: &Content, b: &Content, unwritten: u8, rng: &mut Rng) -> Content {
    if a == b {
        return a.clone();
    }
    let unwritten = Bytes::from(vec![unwritten; PAGE as usize]);
    let a = a.as_ref().unwrap_or(&unwritten);
    let b = b.as_ref().unwrap_or(&unwritten);
    let mut out = Vec::with_capacity(PAGE as usize);
    for (x, y) in a.chunks(SECTOR).zip(b.chunks(SECTOR)) {
        out.extend_from_slice(if rng.chance(500) { x } else { y });
    }
    Some(out.into())
}

/// How long a hung disk stalls, in microseconds. It exceeds every write timeout.
pub const HANGS_FOR: std::ops::Range<u64> = 10_000_000..45_000_000;

/// The faults that currently affect a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskFaults {
    /// Latency multiplier.
    pub slow: u64,
    /// Operations stall for a time in [`HANGS_FOR`].
    pub hangs: bool,
    /// Failure rates of data reads and writes, per thousand.
    pub read_errors: u64,
    pub write_errors: u64,
    /// Failure rates of metadata reads and writes, per thousand.
    pub meta_read_errors: u64,
    pub meta_write_errors: u64,
    /// Failure rate of punches alone, per thousand.
    pub punch_errors: u64,
    /// Data writes, and first writes of metadata pages, fail with ENOSPC.
    pub full: bool,
    /// The next sync fails.
    pub fail_sync: bool,
    /// Rates of silently dropped and misdirected data pages, per thousand.
    pub lost_writes: u64,
    pub misdirected: u64,
    /// Microseconds that are added to each write of a catalogue.
    pub slow_catalogue: u64,
}

#[derive(Clone, Debug)]
struct InFlight {
    io: DiskIo,
    /// The result of an operation that took effect before its completion.
    early: Option<Result<DiskData, DiskError>>,
    /// The last write that a sync covers.
    mark: u64,
    /// The same in the write log.
    log_mark: u64,
    failing: Option<DiskError>,
}

/// What holds sectors of two versions, because a process died while it was written.
#[derive(Clone, Debug, Default)]
pub struct Torn {
    pub blocks: Vec<u64>,
    pub map_pages: Vec<u64>,
}

/// Pages of a file that have just changed.
pub type Changed = Option<(FileKind, std::ops::Range<u64>)>;

/// The files of a replica, and its disk operations in flight.
#[derive(Clone, Debug)]
pub struct Disk {
    pub data: SimFile,
    pub meta: SimFile,
    log: SimFile,
    pub catalogue: SimFile,
    pub area: Area,
    pub histories: HistoryCache,
    /// It has refused a write for lack of space, or has failed to extend the area.
    pub was_full: bool,
    /// The blocks that a replay of the durable log would write.
    logged: BTreeMap<u64, LoggedBlock>,
    segments: segments::Segments,
    pub format: Format,
    /// A container in a file, where unwritten and punched blocks read as zeroes.
    is_file: bool,
    /// The first page of the block map.
    map_at: u64,
    in_flight: BTreeMap<OpId, InFlight>,
    /// Blocks that the last sync corrupted.
    spoiled: Vec<u64>,
    betrays: (u64, u64),
    /// A page has been corrupted, so later successful syncs are reported as repairs.
    pub rotten: bool,
    /// The next loss of the cache keeps none of its writes.
    pub loses_unsynced: bool,
    healed: Vec<u64>,
    /// The blocks with a corrupt version in the snapshot area. A punch of the data extent does not
    /// repair them.
    spoiled_in_area: BTreeSet<u64>,
    torn: Torn,
    /// The last flushes since the replica opened, oldest first.
    flushes: VecDeque<flushes::Flush>,
}

impl DiskFaults {
    /// Whether no fault is active.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

impl Disk {
    pub fn new(layout: &Layout) -> Self {
        Self::of_bytes(layout.data_len(), layout.meta_len(), layout.map(0))
    }

    /// The same disk for a replica of this format. For layout 4 it is full of old contents.
    pub fn with_format(mut self, format: Format) -> Self {
        let unwritten = if format.has_old_contents() {
            OLD_CONTENTS
        } else {
            0
        };
        self.format = format;
        self.data.unwritten = unwritten;
        self.meta.unwritten = unwritten;
        self.read_log();
        self
    }

    pub fn set_file(&mut self) {
        self.is_file = true;
        self.data.unwritten = 0;
    }

    /// The disk of a deleted replica.
    pub fn gone() -> Self {
        Self::of_bytes(0, 0, 0)
    }

    /// Replaces the files. The disk still counts as rotten, because what it corrupted may have been
    /// copied to other replicas.
    pub fn replace(&mut self, new: Self) {
        let old = std::mem::replace(self, new);
        self.rotten = old.rotten;
        self.area.inherit(old.area);
    }

    fn of_bytes(data: u64, meta: u64, map_at: u64) -> Self {
        Self {
            data: SimFile::new(data),
            meta: SimFile::new(meta),
            log: SimFile {
                unwritten: OLD_CONTENTS,
                ..SimFile::new(LOG_PAGES * PAGE)
            },
            catalogue: SimFile {
                unwritten: OLD_CONTENTS,
                ..SimFile::new(2 * CATALOGUE_COPY_BYTES)
            },
            area: Area::default(),
            histories: HistoryCache::default(),
            was_full: false,
            logged: BTreeMap::new(),
            segments: segments::Segments::default(),
            format: Format::V3,
            is_file: false,
            map_at: map_at / PAGE,
            in_flight: BTreeMap::new(),
            spoiled: Vec::new(),
            betrays: (0, 0),
            rotten: false,
            loses_unsynced: false,
            healed: Vec::new(),
            spoiled_in_area: BTreeSet::new(),
            torn: Torn::default(),
            flushes: VecDeque::new(),
        }
    }

    pub fn file(&self, file: FileKind) -> &SimFile {
        match file {
            FileKind::Data => &self.data,
            FileKind::Meta => &self.meta,
            FileKind::Log => &self.log,
            FileKind::Catalogue => &self.catalogue,
            FileKind::Area => &self.area.file,
        }
    }

    fn file_mut(&mut self, file: FileKind) -> &mut SimFile {
        match file {
            FileKind::Data => &mut self.data,
            FileKind::Meta => &mut self.meta,
            FileKind::Log => &mut self.log,
            FileKind::Catalogue => &mut self.catalogue,
            FileKind::Area => &mut self.area.file,
        }
    }

    /// Reads at once and without faults. With `durable`, the cache is bypassed.
    pub fn read(
        &self,
        file: FileKind,
        offset: u64,
        len: u32,
        durable: bool,
    ) -> Result<Vec<u8>, DiskError> {
        if file == FileKind::Area && offset + u64::from(len) > self.area.bytes() {
            return Err(DiskError::Missing);
        }
        Ok(self.file(file).read(offset, len, durable))
    }

    /// What a replay of the durable log would write to a block.
    pub fn logged(&self, block: u64) -> Option<&Bytes> {
        let logged = self.logged.get(&block).map(|logged| &logged.data);
        logged.or(self.in_segments(block, true))
    }

    /// A block's contents after a replay of the log. With `durable`, the cache is lost first.
    pub fn block(&self, block: u64, durable: bool) -> Option<&Bytes> {
        self.in_segments(block, durable)
            .or(self.logged(block))
            .or(self.data.page(block, durable).as_ref())
    }

    /// Follows a change of the durable log.
    fn read_log(&mut self) {
        let page = |at| {
            self.log
                .durable(at)
                .as_deref()
                .unwrap_or(&[OLD_CONTENTS; PAGE as usize])
        };
        let read = |offset: u64, len: u32| {
            let pages: Vec<&[u8]> = (offset / PAGE
                ..LOG_PAGES.min((offset + u64::from(len)) / PAGE))
                .map(page)
                .collect();
            Ok::<_, std::convert::Infallible>(pages.concat())
        };
        let Ok(logged) =
            LogReader::new(self.format.id(), self.data.pages.len() as u64).read_all(read);
        self.logged = logged.blocks;
        self.read_segments();
    }

    /// A copy of the durable contents, as a backup would take.
    pub fn durable_copy(&self) -> Self {
        let [data, meta, log, catalogue] =
            [&self.data, &self.meta, &self.log, &self.catalogue].map(SimFile::durable_copy);
        let area = self.area.durable_copy();
        Self {
            data,
            meta,
            log,
            catalogue,
            area,
            ..Self::of_bytes(0, 0, self.map_at * PAGE)
        }
        .with_format(self.format)
    }

    /// Whether data writes are in flight. Punches do not count, because a replica sweeps
    /// unallocated blocks on its own.
    pub fn writes_in_flight(&self) -> bool {
        self.in_flight.values().any(|f| {
            matches!(
                f.io,
                DiskIo::Write {
                    file: FileKind::Data,
                    ..
                }
            )
        })
    }

    /// Whether a record or an erasure of the write log is in flight.
    pub fn is_committing(&self) -> bool {
        self.in_flight
            .values()
            .any(|f| matches!(f.io, DiskIo::Commit { .. }))
    }

    /// Whether a sync of the data file is in flight.
    pub fn is_syncing_data(&self) -> bool {
        self.in_flight.values().any(|f| {
            matches!(
                f.io,
                DiskIo::Sync {
                    file: FileKind::Data,
                    ..
                }
            )
        })
    }

    pub fn oldest_operation(&self) -> Option<OpId> {
        self.in_flight.keys().next().copied()
    }

    /// Whether an operation in flight is a read.
    pub fn is_read(&self, op: OpId) -> bool {
        matches!(self.in_flight[&op].io, DiskIo::Read { .. })
    }

    /// What the death of a process has torn since the last call.
    pub fn take_torn(&mut self) -> Torn {
        std::mem::take(&mut self.torn)
    }

    /// Whether any operation is in flight.
    pub fn is_busy(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Whether written data is not in its place on the medium yet.
    pub fn has_unsynced_data(&self) -> bool {
        !self.logged.is_empty()
            || self.has_data_in_segments()
            || self
                .data
                .unsynced
                .iter()
                .any(|page| self.data.cached(*page).is_some())
    }

    /// Lengthens the files. The simulator's replicas are too small for their block maps to move.
    pub fn resize(&mut self, layout: &Layout) {
        assert_eq!(self.map_at * PAGE, layout.map(0));
        self.forget_flushes();
        self.data
            .pages
            .resize((layout.data_len() / PAGE) as usize, Page::default());
        self.meta
            .pages
            .resize((layout.meta_len() / PAGE) as usize, Page::default());
    }

    /// Replaces both superblocks, and syncs the meta file.
    pub fn store_superblocks(&mut self, superblock: Vec<u8>) {
        let superblock = Bytes::from(superblock);
        for offset in [0, PAGE] {
            self.meta.write(offset, &superblock);
        }
        self.meta
            .sync(self.meta.seq, u64::MAX, &mut |_, _| SilentFault::None);
        self.forget_flushes();
    }

    /// Submits an operation. Returns its duration and the pages that it has already changed.
    pub fn begin(
        &mut self,
        op: OpId,
        io: DiskIo,
        host: &mut DiskFaults,
        rng: &mut Rng,
    ) -> (u64, Changed) {
        let faults = *host;
        self.betrays = (faults.lost_writes, faults.misdirected);
        let is_data = matches!(
            &io,
            DiskIo::Write {
                file: FileKind::Data,
                ..
            } | DiskIo::Read {
                file: FileKind::Data,
                ..
            }
        ) || !self.area.blocks_of(&io).is_empty();
        let (mut micros, failing) = match &io {
            DiskIo::Sync { .. } | DiskIo::Commit { .. } => {
                let failing = std::mem::take(&mut host.fail_sync).then_some(DiskError::Io);
                (rng.tail(300, 20_000), failing)
            }
            DiskIo::Read { .. } => {
                let errors = if is_data {
                    faults.read_errors
                } else {
                    faults.meta_read_errors
                };
                (
                    rng.tail(20, 3_000),
                    ((is_data || errors > 0) && rng.chance(errors)).then_some(DiskError::Io),
                )
            }
            DiskIo::Write {
                file,
                offset,
                bytes,
            } if faults.full && self.needs_space(*file, *offset, bytes) => {
                (rng.tail(20, 3_000), Some(DiskError::NoSpace))
            }
            DiskIo::Write { .. } => {
                let errors = if is_data {
                    faults.write_errors
                } else {
                    faults.meta_write_errors
                };
                (
                    rng.tail(20, 3_000),
                    ((is_data || errors > 0) && rng.chance(errors)).then_some(DiskError::Io),
                )
            }
            DiskIo::Punch { .. } | DiskIo::Release { .. } | DiskIo::RemoveArea => (
                rng.tail(20, 3_000),
                rng.chance(faults.punch_errors).then_some(DiskError::Io),
            ),
            DiskIo::Provide { offset, len }
                if faults.full && !self.area.is_provided(*offset, *len) =>
            {
                (rng.tail(20, 3_000), Some(DiskError::NoSpace))
            }
            DiskIo::Provide { .. } => (
                rng.tail(500, 100_000),
                rng.chance(faults.meta_write_errors)
                    .then_some(DiskError::Io),
            ),
        };
        self.was_full |= failing == Some(DiskError::NoSpace)
            || failing.is_some() && matches!(io, DiskIo::Provide { .. });
        self.check_area_use(&io);
        if matches!(
            io,
            DiskIo::Write {
                file: FileKind::Catalogue,
                ..
            }
        ) {
            micros += faults.slow_catalogue;
        }
        micros *= faults.slow.max(1);
        if faults.hangs {
            micros += rng.between(HANGS_FOR.start, HANGS_FOR.end);
        }
        let mark = if let DiskIo::Sync { file, .. } = &io {
            self.file(*file).seq
        } else {
            0
        };
        let mut flight = InFlight {
            io,
            early: None,
            mark,
            log_mark: self.log.seq,
            failing,
        };
        let mut changed = None;
        if !matches!(flight.io, DiskIo::Sync { .. }) && flight.failing.is_none() && rng.chance(300)
        {
            let (data, what) = self.perform(&flight);
            flight.early = Some(data);
            changed = what;
        }
        self.in_flight.insert(op, flight);
        self.read_segments();
        (micros, changed)
    }

    /// Whether a write fails in a full pool.
    fn needs_space(&self, file: FileKind, offset: u64, bytes: &Bytes) -> bool {
        match file {
            FileKind::Data => true,
            FileKind::Area => !self.area.is_provided(offset, bytes.len() as u64),
            file => self.file(file).grows(offset, bytes),
        }
    }

    /// Replaces the meta file with a durably empty one.
    pub fn wipe_meta(&mut self) {
        self.meta = SimFile::new(self.meta.bytes());
    }

    /// Formats a layout 4 container, durably: only the superblocks are erased.
    pub fn format_container(&mut self, format: Format) {
        self.format = format;
        self.read_log();
        self.meta
            .write(0, &Bytes::from_static(&[0; 2 * PAGE as usize]));
        self.meta
            .sync(self.meta.seq, u64::MAX, &mut |_, _| SilentFault::None);
    }

    /// Whether an operation in flight is a sync.
    pub fn is_sync(&self, op: OpId) -> bool {
        matches!(self.in_flight[&op].io, DiskIo::Sync { .. })
    }

    /// The data pages that syncs have repaired, and those that they have corrupted, since the last
    /// call.
    pub fn take_synced(&mut self) -> (Vec<u64>, Vec<u64>) {
        (
            std::mem::take(&mut self.healed),
            std::mem::take(&mut self.spoiled),
        )
    }

    /// The pages that an operation in flight reads or writes.
    pub fn touches(&self, op: OpId) -> Changed {
        match &self.in_flight[&op].io {
            DiskIo::Write {
                file,
                offset,
                bytes,
            } => Some((*file, offset / PAGE..(offset + bytes.len() as u64) / PAGE)),
            DiskIo::Read { file, offset, len } => {
                Some((*file, offset / PAGE..(offset + u64::from(*len)) / PAGE))
            }
            _ => None,
        }
    }

    /// Completes an operation.
    pub fn end(&mut self, op: OpId, rng: &mut Rng) -> (Result<DiskData, DiskError>, Changed) {
        let ended = self.complete(op, rng);
        self.note_flush();
        self.read_segments();
        ended
    }

    fn complete(&mut self, op: OpId, rng: &mut Rng) -> (Result<DiskData, DiskError>, Changed) {
        let flight = self
            .in_flight
            .remove(&op)
            .expect("a disk operation completes once");
        if let Some(error) = flight.failing {
            if let DiskIo::Sync { file, .. } = flight.io {
                self.file_mut(file).strand(flight.mark);
                return (Err(error), None);
            }
            if let DiskIo::Commit { .. } = flight.io {
                self.perform_in_part(&flight.io, rng);
                if rng.chance(500) {
                    self.log.strand(self.log.seq);
                }
                return (Err(error), None);
            }
            // A failed write may have been partly applied.
            let changed = if rng.chance(500) {
                self.perform_in_part(&flight.io, rng)
            } else {
                None
            };
            return (Err(error), changed);
        }
        if let DiskIo::Commit { offset, bytes } = &flight.io {
            self.log.write(*offset, bytes);
            self.log
                .sync_range(offset / PAGE..(offset + bytes.len() as u64) / PAGE);
            self.read_log();
            return (Ok(DiskData::None), None);
        }
        if let Some(result) = flight.early {
            return (result, None);
        }
        if let DiskIo::Sync { file, map } = flight.io {
            self.sync(file, map, &flight, Some(rng));
            return (Ok(DiskData::None), None);
        }
        self.perform(&flight)
    }

    fn perform(&mut self, flight: &InFlight) -> (Result<DiskData, DiskError>, Changed) {
        let (data, changed) = match &flight.io {
            DiskIo::Read { file, offset, len } => {
                return (
                    self.read(*file, *offset, *len, false).map(DiskData::Read),
                    None,
                );
            }
            DiskIo::Provide { .. } | DiskIo::Release { .. } | DiskIo::RemoveArea => {
                self.forget_flushes();
                self.area.perform(&flight.io);
                (DiskData::None, None)
            }
            DiskIo::Write {
                file,
                offset,
                bytes,
            } => {
                self.file_mut(*file).write(*offset, bytes);
                let pages = offset / PAGE..(offset + bytes.len() as u64) / PAGE;
                (DiskData::None, Some((*file, pages)))
            }
            // Only its completion makes it durable.
            DiskIo::Commit { offset, bytes } => {
                self.log.write(*offset, bytes);
                (DiskData::None, None)
            }
            // Some discards leave the data in place, as for part of a thin chunk.
            DiskIo::Punch { offset, .. }
                if self.format.has_old_contents()
                    && !self.is_file
                    && (offset / PAGE).is_multiple_of(3) =>
            {
                (DiskData::None, None)
            }
            DiskIo::Punch { offset, len } => {
                self.data.punch(*offset, *len);
                (
                    DiskData::None,
                    Some((FileKind::Data, offset / PAGE..(offset + len) / PAGE)),
                )
            }
            DiskIo::Sync { file, map } => {
                self.sync(*file, *map, flight, None);
                (DiskData::None, None)
            }
        };
        (Ok(data), changed)
    }

    fn sync(&mut self, file: FileKind, map: bool, flight: &InFlight, rng: Option<&mut Rng>) {
        let mark = flight.mark;
        if file == FileKind::Area {
            return self.sync_area(mark, rng);
        }
        let end = if file == FileKind::Meta && !map {
            self.map_at
        } else {
            u64::MAX
        };
        if file == FileKind::Meta && map && !self.log.unsynced.is_empty() {
            self.log
                .sync(flight.log_mark, u64::MAX, &mut |_, _| SilentFault::None);
            self.read_log();
        }
        let (lost, misdirected) = self.betrays;
        let betrays = lost + misdirected > 0;
        let (Some(rng), FileKind::Data, true) = (rng, file, betrays || self.rotten) else {
            self.file_mut(file)
                .sync(mark, end, &mut |_, _| SilentFault::None);
            return;
        };
        let pages = self.data.pages.len() as u64;
        let patched = self.data.patched.clone();
        let healed = &mut self.healed;
        let in_area = &mut self.spoiled_in_area;
        let dropped = &mut self.area.dropped;
        let spoiled = self.data.sync(mark, end, &mut |at, content| {
            if content.is_some() {
                dropped.remove(&at);
            }
            // A punch cannot be dropped or misdirected.
            let n = if betrays && content.is_some() {
                rng.below(1000)
            } else {
                1000
            };
            if n < lost {
                return SilentFault::Lost;
            }
            if n < lost + misdirected {
                return SilentFault::Misdirected((at + 1 + rng.below(pages.max(2) - 1)) % pages);
            }
            if !patched.contains(&at) && (content.is_some() || !in_area.contains(&at)) {
                in_area.remove(&at);
                healed.push(at);
            }
            SilentFault::None
        });
        self.spoiled.extend(spoiled);
    }

    /// Applies some pages of a failed or interrupted write.
    fn perform_in_part(&mut self, io: &DiskIo, rng: &mut Rng) -> Changed {
        let (file, offset, bytes) = match io {
            DiskIo::Write {
                file,
                offset,
                bytes,
            } => (file, offset, bytes),
            DiskIo::Commit { offset, bytes } => (&FileKind::Log, offset, bytes),
            _ => return None,
        };
        let first = offset / PAGE;
        let target = self.file_mut(*file);
        target.seq += 1;
        for i in 0..bytes.len() as u64 / PAGE {
            let new = Some(bytes.slice((i * PAGE) as usize..((i + 1) * PAGE) as usize));
            match rng.below(3) {
                0 => {}
                1 => target.put(first + i, new),
                _ => {
                    let old = target.cached(first + i).clone();
                    target.put(first + i, torn(&old, &new, target.unwritten, rng));
                    target.patched.insert(first + i);
                }
            }
        }
        Some((*file, first..first + bytes.len() as u64 / PAGE))
    }

    /// Handles the death of the process. Each operation in flight takes effect or is dropped before
    /// another process gets the locks (R1).
    pub fn process_gone(&mut self, rng: &mut Rng) -> Vec<Changed> {
        let in_flight = std::mem::take(&mut self.in_flight);
        let mut changed = Vec::new();
        for flight in in_flight.into_values() {
            if flight.early.is_some() || flight.failing.is_some() || rng.chance(400) {
                continue;
            }
            changed.push(match flight.io {
                DiskIo::Write { .. } | DiskIo::Commit { .. } if rng.chance(300) => {
                    let changed = self.perform_in_part(&flight.io, rng);
                    self.note_torn(&flight.io);
                    changed
                }
                _ => self.perform(&flight).1,
            });
        }
        self.note_flush();
        self.read_segments();
        changed
    }

    /// Records the pages in which an interrupted write has mixed old and new sectors.
    fn note_torn(&mut self, io: &DiskIo) {
        let DiskIo::Write {
            file,
            offset,
            bytes,
        } = io
        else {
            return;
        };
        for i in 0..bytes.len() as u64 / PAGE {
            let page = offset / PAGE + i;
            if !self.file(*file).patched.contains(&page) {
                continue;
            }
            let data = bytes.slice((i * PAGE) as usize..((i + 1) * PAGE) as usize);
            match file {
                FileKind::Data => self.torn.blocks.push(page),
                FileKind::Meta => self.torn.map_pages.extend(page.checked_sub(self.map_at)),
                FileKind::Area => self.torn.blocks.extend(self.area.block_of(&Some(data))),
                _ => {}
            }
        }
    }

    /// Drops the clean pages from the page cache.
    pub fn drop_clean(&mut self) {
        self.data.drop_clean();
        self.meta.drop_clean();
        self.log.drop_clean();
        self.catalogue.drop_clean();
        self.area.file.drop_clean();
        self.forget_flushes();
        self.read_segments();
    }

    /// Loses the page cache, after a power cut or a failed sync.
    pub fn lose_cache(&mut self, rng: &mut Rng) {
        if std::mem::take(&mut self.loses_unsynced) {
            for file in flushes::FILES {
                self.file_mut(file).drop_unsynced();
            }
        }
        self.data.lose(rng);
        self.meta.lose(rng);
        if self.format.has_log() || self.may_have_segments() {
            self.log.lose(rng);
            self.read_log();
        }
        // A run without snapshots draws no random numbers here.
        for file in [&mut self.catalogue, &mut self.area.file]
            .into_iter()
            .filter(|file| file.seq > 0)
        {
            file.lose(rng);
        }
    }
}
