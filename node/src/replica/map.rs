//! The cache of block-map pages, which record each block's allocation and checksum (R10).
//!
//! ```text
//! absent ──► loading ──► ready ──► (written back if modified) ──► absent
//!               │ │  ▲
//!               │ └──┴─ sweeping: unallocated blocks are punched
//!               └─ damaged or unreadable ──► marking: its regions become durably dirty ──► ready
//! ```
//!
//! Only a flush writes a page that allocates blocks, and only after their data is durable. When such pages fill the
//! cache, the replica starts a flush itself. Once the cache exceeds its limit by [`SLACK`] pages, requests wait.
//!
//! A power cut can leave data in an unallocated block, by losing either the allocation or a punch. That data must never
//! reappear (R10), even if the map page is lost later and only the block's bytes remain. Layout 3 therefore *sweeps*
//! the regions that were dirty at start-up: it punches their unallocated blocks before it uses their map page. The
//! flush that R8 requires before such a region is served makes the punches durable. A block that cannot be punched
//! becomes unverified, never zero. The `journal` exempts blocks that a killed process had written.
//!
//! Layout 4 does not sweep, because it never trusts a block whose allocation is unknown (see `format`).

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use proto::frame::{Code, KnownSum};
use proto::id::{BlockIndex, RegionIndex};
use proto::limits::{BLOCK_SIZE, REGION_BLOCKS};
use proto::mutant::{self, Mutant};

use super::bitset::BitSet;
use super::dirty_log::{Waiter, runs};
use super::interface::{DiskData, DiskError, DiskIo, FaultReason, FileKind, Notice, Output};
use super::journal::add_to_runs;
use super::layout::{BAD_CHECKSUM, MAP_BLOCKS, MAP_REGIONS, MapPage, PAGE};
use super::phase::Phase;
use super::state::{ById, Io, ReplicaCore};

/// Pages that stay cached when a replica has been idle for [`IDLE_MS`].
const IDLE_PAGES: usize = 64;
/// Time without a request after which the cache shrinks.
const IDLE_MS: u64 = 10_000;
/// Pages above the limit at which loading waits. It exceeds what all requests in flight can pin.
const SLACK: usize = 1024;
/// How long a failed page read is retried. Declaring the page lost discards its checksums.
const READ_RETRY_MS: u64 = 2_000;
/// For this long after retries have timed out, a page gets only one retry. A request that needs many pages would
/// otherwise time out.
const SINGLE_RETRY_MS: u64 = 60_000;
/// Most map pages in one disk write.
const MAX_WRITE_PAGES: u64 = 64;

/// The cached pages, with clock eviction.
#[derive(Debug)]
pub(super) struct MapCache {
    slots: Vec<Slot>,
    free: Vec<u32>,
    index: ById<u64, u32>,
    hand: usize,
    limit: usize,
    /// Pages were added or became evictable, so eviction should run.
    needs_eviction: bool,
    /// No page is loaded while the cache holds this many.
    hard_limit: usize,
    /// Requests that wait for room in the cache.
    stalled: Vec<u64>,
    /// Pages whose read is to be retried, with the time of the first failure.
    unread: Vec<(u64, u64)>,
    /// When the retries for a page last timed out.
    timed_out_at: Option<u64>,
    /// Pages that differ from the disk.
    modified: BTreeSet<u64>,
    /// Single-page write-backs in flight, outside flushes.
    pub(super) writing_back: u32,
    /// Pages with a region that was dirty when the process started, and that have not been swept since.
    pub(super) unswept: BitSet,
}

#[derive(Debug)]
struct Slot {
    page: u64,
    state: SlotState,
    /// Requests that wait for this page or, if it is ready, for an adjacent one.
    waiters: Vec<u64>,
    /// Number of requests that will modify the page when their data write completes.
    pins: u32,
    modified: bool,
    /// The page allocates blocks whose data may not be durable yet.
    allocates: bool,
    writing: bool,
    /// Accessed since the clock hand last passed.
    used: bool,
}

#[derive(Debug)]
enum SlotState {
    Absent,
    Loading,
    /// The listed regions are damaged, and their dirty bits are being made durable.
    Marking(Box<MapPage>, Vec<u64>),
    /// Unallocated blocks are being punched. The number counts the punches in flight.
    Sweeping(Box<MapPage>, u32),
    Ready(Box<MapPage>),
}

impl MapCache {
    pub(super) fn new(limit: usize, pages: u64) -> Self {
        Self {
            slots: Vec::new(),
            free: Vec::new(),
            index: ById::default(),
            hand: 0,
            limit,
            needs_eviction: false,
            hard_limit: limit + SLACK,
            stalled: Vec::new(),
            unread: Vec::new(),
            timed_out_at: None,
            modified: BTreeSet::new(),
            writing_back: 0,
            unswept: BitSet::new(pages),
        }
    }

    pub(super) fn set_limit(&mut self, pages: usize) {
        self.limit = pages;
        self.hard_limit = self.limit + SLACK;
        self.needs_eviction = true;
    }

    /// Whether a page differs from the disk.
    pub(super) fn has_modified(&self) -> bool {
        !self.modified.is_empty()
    }

    /// Whether a failed page read is to be retried.
    pub(super) fn is_retrying(&self) -> bool {
        !self.unread.is_empty()
    }

    fn slot(&mut self, page: u64) -> Option<&mut Slot> {
        self.index.get(&page).map(|i| &mut self.slots[*i as usize])
    }

    /// The page, if it is cached and ready.
    pub(super) fn get(&self, page: u64) -> Option<&MapPage> {
        match &self.slots[*self.index.get(&page)? as usize].state {
            SlotState::Ready(map) => Some(map),
            _ => None,
        }
    }

    fn insert(&mut self, page: u64, state: SlotState) {
        let slot = Slot {
            page,
            state,
            waiters: Vec::new(),
            pins: 0,
            modified: false,
            allocates: false,
            writing: false,
            used: true,
        };
        let i = match self.free.pop() {
            Some(i) => {
                self.slots[i as usize] = slot;
                i
            }
            None => {
                self.slots.push(slot);
                (self.slots.len() - 1) as u32
            }
        };
        self.needs_eviction = true;
        assert!(self.index.insert(page, i).is_none(), "map page {page} twice in memory");
    }

    fn remove(&mut self, page: u64) -> Vec<u64> {
        let i = self.index.remove(&page).expect("in memory");
        let slot = &mut self.slots[i as usize];
        assert!(slot.pins == 0 && !slot.modified && !slot.writing, "map page {page} dropped while in use");
        slot.state = SlotState::Absent;
        self.free.push(i);
        std::mem::take(&mut slot.waiters)
    }

    pub(super) fn pin(&mut self, page: u64) {
        let slot = self.slot(page).expect("a pinned page is in memory");
        slot.pins += 1;
    }

    pub(super) fn unpin(&mut self, page: u64) {
        let slot = self.slot(page).expect("a pinned page is in memory");
        slot.pins = slot.pins.checked_sub(1).expect("pins are counted");
    }

    /// Marks the page as modified and returns it.
    pub(super) fn modify(&mut self, page: u64) -> &mut MapPage {
        let i = self.index[&page] as usize;
        let slot = &mut self.slots[i];
        if !slot.modified {
            slot.modified = true;
            self.modified.insert(page);
        }
        match &mut slot.state {
            SlotState::Ready(map) => map,
            other => panic!("map page {page} is changed while {other:?}"),
        }
    }

    /// Records the checksums of written blocks, and adds newly allocated blocks to `fresh`. Returns whether any of the
    /// blocks was marked bad.
    pub(super) fn set_sums(&mut self, page: u64, at: usize, sums: &[u32], fresh: &mut Vec<(u64, u32)>) -> bool {
        let map = self.modify(page);
        let (mut allocates, mut marked_bad) = (false, false);
        for (i, sum) in (at..).zip(sums) {
            if !map.is_allocated(i) || map.is_unverified(i) {
                allocates = true;
                marked_bad |= map.is_disowned(i);
                add_to_runs(fresh, page * MAP_BLOCKS + i as u64);
            }
            map.set(i, *sum);
        }
        self.slot(page).expect("modified above").allocates |= allocates;
        marked_bad
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.index.len()
    }

    #[cfg(test)]
    pub(super) fn set_hard_limit(&mut self, pages: usize) {
        self.hard_limit = pages;
    }
}

/// A copy of the map entries of up to 256 blocks.
#[derive(Clone, Debug)]
pub(super) struct Snapshot {
    pub(super) sums: Vec<u32>,
    allocated: [u64; 4],
    unverified: [u64; 4],
}

impl Snapshot {
    pub(super) fn allocated(&self, i: usize) -> bool {
        self.allocated[i / 64] & (1 << (i % 64)) != 0
    }
    pub(super) fn unverified(&self, i: usize) -> bool {
        self.unverified[i / 64] & (1 << (i % 64)) != 0
    }
    /// The stored checksum of an allocated block, unless it was lost.
    pub(super) fn sum(&self, i: usize) -> KnownSum {
        if self.unverified(i) { KnownSum::Lost } else { KnownSum::Is(self.sums[i]) }
    }
    /// See [`MapPage::is_disowned`].
    pub(super) fn marked_bad(&self, i: usize) -> bool {
        self.unverified(i) && self.sums[i] == BAD_CHECKSUM
    }
}

/// The map page of a block, and the block's index within it.
pub(super) fn locate(block: u64) -> (u64, usize) {
    (block / MAP_BLOCKS, (block % MAP_BLOCKS) as usize)
}

impl ReplicaCore {
    /// Returns whether all existing map pages of these blocks are ready. Otherwise it loads them, and request `id`
    /// resumes when the first missing page is ready.
    pub(super) fn map_or_wait(&mut self, block: BlockIndex, count: u64, id: u64, out: &mut Vec<Output>) -> bool {
        let (first, last) = (locate(block.0).0, locate(block.0 + count - 1).0);
        let mut waiting = false;
        for page in first..=last {
            if !self.regions.present.get(page) {
                continue;
            }
            if !self.load_map(page, out) {
                self.map.stalled.push(id);
                waiting = true;
                break;
            }
            let slot = self.map.slot(page).expect("loaded above");
            slot.used = true;
            if !matches!(slot.state, SlotState::Ready(_)) && !waiting {
                slot.waiters.push(id);
                waiting = true;
            }
        }
        if first < last {
            self.hold_neighbours(first, last, id, waiting);
        }
        !waiting
    }

    /// Keeps a request's other pages cached while it waits for one. Two requests could otherwise evict each other's
    /// pages forever.
    fn hold_neighbours(&mut self, first: u64, last: u64, id: u64, waiting: bool) {
        for page in first..=last {
            let Some(slot) = self.map.slot(page).filter(|s| matches!(s.state, SlotState::Ready(_))) else { continue };
            slot.waiters.retain(|known| *known != id);
            if waiting {
                slot.waiters.push(id);
            }
        }
    }

    /// Starts loading a page unless it is cached. Returns false if the cache has no room.
    pub(super) fn load_map(&mut self, page: u64, out: &mut Vec<Output>) -> bool {
        if self.map.index.contains_key(&page) {
            return true;
        }
        if self.map.index.len() >= self.map.hard_limit {
            self.map.needs_eviction = true;
            return false;
        }
        self.map.insert(page, SlotState::Loading);
        self.read_map(page, None, out);
        true
    }

    fn read_map(&mut self, page: u64, unread_since: Option<u64>, out: &mut Vec<Output>) {
        let read = DiskIo::Read { file: FileKind::Meta, offset: self.layout.map(page), len: PAGE as u32 };
        self.disk(Io::MapLoad { page, unread_since }, read, out);
    }

    /// Retries the page reads that failed.
    pub(super) fn retry_map_reads(&mut self, out: &mut Vec<Output>) {
        if self.is_open() {
            for (page, since) in std::mem::take(&mut self.map.unread) {
                self.read_map(page, Some(since), out);
            }
        }
    }

    /// Decides whether to retry a failed read. Returns the time of the first failure if so, and `None` if the page
    /// counts as lost.
    fn retry_since(&mut self, since: Option<u64>) -> Option<u64> {
        let Some(since) = since else { return Some(self.now) };
        if self.map.timed_out_at.is_some_and(|at| self.now < at + SINGLE_RETRY_MS) {
            return None;
        }
        let again = self.now < since + READ_RETRY_MS;
        if !again {
            self.map.timed_out_at = Some(self.now);
        }
        again.then_some(since)
    }

    /// Copies the map entries of at most 256 blocks. Their existing pages must be ready.
    pub(super) fn snapshot(&self, block: BlockIndex, count: u64) -> Snapshot {
        assert!((1..=256).contains(&count), "a snapshot of {count} blocks");
        let mut snapshot = Snapshot { sums: vec![0; count as usize], allocated: [0; 4], unverified: [0; 4] };
        let mut page_of = None;
        for i in 0..count as usize {
            let (page, at) = locate(block.0 + i as u64);
            if page_of.is_none_or(|(known, _)| known != page) {
                let present = self.regions.present.get(page);
                page_of = Some((page, present.then(|| self.map.get(page).expect("the map page is in memory"))));
            }
            let Some((_, Some(map))) = page_of else { continue };
            snapshot.sums[i] = map.sums[at];
            snapshot.allocated[i / 64] |= u64::from(map.is_allocated(at)) << (i % 64);
            snapshot.unverified[i / 64] |= u64::from(map.is_unverified(at)) << (i % 64);
        }
        snapshot
    }

    /// Caches a page whose initial, empty version has become durable.
    pub(super) fn map_initialised(&mut self, page: u64) {
        self.map.insert(page, SlotState::Ready(MapPage::empty()));
    }

    pub(super) fn map_loaded(
        &mut self,
        page: u64,
        unread_since: Option<u64>,
        result: Result<DiskData, DiskError>,
        out: &mut Vec<Output>,
    ) {
        let bytes = match &result {
            Ok(DiskData::Read(bytes)) => bytes.as_slice(),
            _ => match self.retry_since(unread_since) {
                Some(since) => return self.map.unread.push((page, since)),
                None => &[],
            },
        };
        let (mut map, bad) = self.codec.decode_map(bytes, page);
        // Blocks past the end must be unallocated when the replica grows. A lost page leaves them unverified.
        let past_end = (self.layout.blocks - page * MAP_BLOCKS) as usize..MAP_BLOCKS as usize;
        if past_end.clone().any(|at| map.is_allocated(at)) {
            past_end.for_each(|at| map.clear(at));
            self.map.slot(page).expect("a loading page has a slot").modified |= !bad.contains(&true);
        }
        // A damaged region stays damaged until its dirty bit is durable (R5), even if the page is readable again. This
        // happens when the disk had no space for the bit.
        let unmarked = |r: u64| self.regions.suspect.get(r) && !self.regions.durable.get(r);
        let bad: Vec<u64> = (page * MAP_REGIONS..self.layout.regions)
            .zip(bad)
            .filter_map(|(r, bad)| (bad || unmarked(r)).then_some(r))
            .collect();
        if bad.is_empty() {
            return self.sweep(page, map, out);
        }
        // The page is lost, torn or corrupt, so its blocks are unverified, never zero. The regions must be durably
        // dirty before the page is used or rewritten (R10).
        for region in &bad {
            out.push(Output::Notice(Notice::BadMap { region: RegionIndex(*region as u32) }));
        }
        if result.is_err() && self.has_old_contents() {
            // The page may be intact on a disk that is failing as a whole, and layout 4 cannot recover bad blocks from
            // their data. Rewrite the dirty bits first, so that such a disk faults the replica and the page survives.
            for region in &bad {
                self.regions.durable.clear(*region);
            }
        }
        self.mark_suspect(bad.iter().copied());
        let regions = bad.clone();
        self.map.slot(page).expect("a loading page has a slot").state = SlotState::Marking(map, bad);
        if self.may_change_or_wait(regions.into_iter(), false, Waiter::Page(page)) {
            self.bad_page_marked(page, out);
        }
    }

    /// Punches the unallocated blocks of suspect regions, once per page after start-up.
    fn sweep(&mut self, page: u64, map: Box<MapPage>, out: &mut Vec<Output>) {
        let first_block = page * MAP_BLOCKS;
        let left_over = |at: &u64| {
            let block = first_block + at;
            block < self.layout.blocks
                && !map.is_allocated(*at as usize)
                && self.regions.suspect.get(block / REGION_BLOCKS)
        };
        let pieces = match self.map.unswept.get(page) {
            true => runs((0..MAP_BLOCKS).filter(left_over)),
            false => Vec::new(),
        };
        self.map.unswept.clear(page);
        let slot = self.map.slot(page).expect("a loading page has a slot");
        if pieces.is_empty() {
            slot.state = SlotState::Ready(map);
            return self.page_ready(page);
        }
        slot.state = SlotState::Sweeping(map, pieces.len() as u32);
        for (at, count) in pieces {
            let (offset, len) = ((first_block + at) * BLOCK_SIZE, count * BLOCK_SIZE);
            self.disk(Io::Sweep { page, at, count }, DiskIo::Punch { offset, len }, out);
        }
    }

    pub(super) fn swept(&mut self, page: u64, at: u64, count: u64, failed: bool, out: &mut Vec<Output>) {
        self.flush.data_written = true;
        if failed {
            out.push(Output::Notice(Notice::PunchFailed { block: BlockIndex(page * MAP_BLOCKS + at) }));
        }
        let slot = self.map.slot(page).expect("a page being swept has a slot");
        let SlotState::Sweeping(map, left) = &mut slot.state else {
            panic!("map page {page} swept while not sweeping")
        };
        *left -= 1;
        if failed {
            (at..at + count).for_each(|i| map.distrust(i as usize));
            slot.modified = true;
        }
        let slot = self.map.slot(page).expect("seen above");
        if matches!(slot.state, SlotState::Sweeping(_, 0)) {
            let SlotState::Sweeping(map, _) = std::mem::replace(&mut slot.state, SlotState::Absent) else {
                unreachable!("seen above")
            };
            slot.state = SlotState::Ready(map);
            self.page_ready(page);
        }
    }

    /// Wakes the page's waiters. A page modified during loading joins the modified set only now, because a flush can
    /// write only ready pages.
    fn page_ready(&mut self, page: u64) {
        if self.map.slot(page).is_some_and(|slot| slot.modified) {
            self.map.modified.insert(page);
        }
        self.wake_page(page);
    }

    pub(super) fn bad_page_marked(&mut self, page: u64, out: &mut Vec<Output>) {
        let slot = self.map.slot(page).expect("a page being marked has a slot");
        let SlotState::Marking(map, bad) = std::mem::replace(&mut slot.state, SlotState::Absent) else {
            panic!("map page {page} is marked without being bad")
        };
        if bad.iter().all(|region| self.regions.durable.get(*region)) {
            slot.modified = true;
            let map = if mutant::is(Mutant::BadMapReadsAsZeroes) { MapPage::empty() } else { map };
            return self.sweep(page, map, out);
        }
        // The disk has no space for the dirty bits. The page stays damaged on disk, and the next load detects that
        // again.
        for id in self.map.remove(page) {
            if let Some(op) = self.ops.remove(&id) {
                if op.ended || op.ios > 0 {
                    self.ops.insert(id, op);
                } else {
                    self.fail(op, Code::NoSpace, 0, out);
                }
            }
        }
    }

    fn wake_page(&mut self, page: u64) {
        let slot = self.map.slot(page).expect("in memory");
        let waiters = std::mem::take(&mut slot.waiters);
        self.ready.extend(waiters);
    }

    /// Evicts pages, or starts writing them back, while the cache is over its limit. Call it only at the end of a step,
    /// when every waiting request is in `ops`.
    pub(super) fn make_room(&mut self, out: &mut Vec<Output>) {
        // Any step may have made room for stalled requests.
        if std::mem::take(&mut self.map.needs_eviction) || !self.map.stalled.is_empty() {
            let limit = self.map.limit;
            self.shrink_map(limit, out);
            if self.map.index.len() < self.map.hard_limit {
                self.ready.extend(std::mem::take(&mut self.map.stalled));
            }
        }
    }

    fn shrink_map(&mut self, limit: usize, out: &mut Vec<Output>) {
        // The first round may only clear the `used` flags.
        let mut budget = self.map.slots.len() * 2;
        while self.map.index.len() > limit && budget > 0 {
            budget -= 1;
            self.map.hand = (self.map.hand + 1) % self.map.slots.len();
            let slot = &mut self.map.slots[self.map.hand];
            if !matches!(slot.state, SlotState::Ready(_)) || slot.pins > 0 || slot.writing {
                continue;
            }
            slot.waiters.retain(|id| self.ops.contains_key(id));
            if !slot.waiters.is_empty() {
                continue;
            }
            let page = slot.page;
            if std::mem::take(&mut slot.used) {
                continue;
            }
            if !slot.modified {
                self.map.remove(page);
            } else if self.flush.is_due() {
                // The flush writes it.
            } else if slot.allocates {
                self.flush.wanted = true;
            } else {
                // The page can be evicted once it is written. It may reach the disk before its data, in which case a
                // crash leaves a checksum mismatch in a dirty region.
                self.map.writing_back += 1;
                let (bytes, _) = self.encode_map(page, 1);
                self.write_map(page, 1, bytes, false, out);
            }
        }
    }

    /// Shrinks the cache of an idle replica.
    pub(super) fn trim_map(&mut self, out: &mut Vec<Output>) {
        let Phase::Open { last_request_ms } = self.phase else { return };
        if self.now - last_request_ms > IDLE_MS && self.map.index.len() > IDLE_PAGES {
            self.shrink_map(IDLE_PAGES, out);
            if self.map.index.len() <= IDLE_PAGES {
                let last_used = self.map.slots.iter().rposition(|s| !matches!(s.state, SlotState::Absent));
                self.map.slots.truncate(last_used.map_or(0, |i| i + 1));
                let len = self.map.slots.len() as u32;
                self.map.free.retain(|i| *i < len);
                self.map.slots.shrink_to_fit();
            }
        }
    }

    /// Encodes all modified pages as runs of (first page, count, bytes). Also returns whether any of them allocates
    /// blocks.
    pub(super) fn take_modified_map(&mut self) -> (Vec<(u64, u64, Bytes)>, bool) {
        let (mut taken, mut any_allocates) = (Vec::new(), false);
        for (first, count) in runs(std::mem::take(&mut self.map.modified).into_iter()) {
            for at in (first..first + count).step_by(MAX_WRITE_PAGES as usize) {
                let n = (first + count - at).min(MAX_WRITE_PAGES);
                let (bytes, allocates) = self.encode_map(at, n);
                any_allocates |= allocates;
                taken.push((at, n, bytes));
            }
        }
        (taken, any_allocates)
    }

    /// Encodes modified pages and marks them as being written. Also returns whether any of them allocates blocks.
    fn encode_map(&mut self, first: u64, count: u64) -> (Bytes, bool) {
        let mut bytes = BytesMut::with_capacity((count * PAGE) as usize);
        let (codec, mut any_allocates) = (self.codec, false);
        for page in first..first + count {
            let slot = self.map.slot(page).expect("a modified page is in memory");
            assert!(slot.modified && !slot.writing, "map page {page} has two concurrent writes");
            (slot.modified, slot.writing) = (false, true);
            any_allocates |= std::mem::take(&mut slot.allocates);
            let SlotState::Ready(map) = &slot.state else { panic!("map page {page} written while {:?}", slot.state) };
            codec.encode_map(&mut bytes, page, map);
            self.map.modified.remove(&page);
        }
        (bytes.freeze(), any_allocates)
    }

    pub(super) fn write_map(&mut self, first: u64, count: u64, bytes: Bytes, flush: bool, out: &mut Vec<Output>) {
        let write = DiskIo::Write { file: FileKind::Meta, offset: self.layout.map(first), bytes };
        self.disk(Io::MapWrite { first, count, flush }, write, out);
    }

    pub(super) fn map_written(
        &mut self,
        first: u64,
        count: u64,
        flush: bool,
        result: Result<DiskData, DiskError>,
        out: &mut Vec<Output>,
    ) {
        if let Err(error) = result {
            return self.fault(FaultReason::MetaWrite(error), out);
        }
        for page in first..first + count {
            let slot = self.map.slot(page).expect("a page that is written stays in memory");
            slot.writing = false;
        }
        self.flush.meta_written = true;
        self.map.needs_eviction = true;
        if flush {
            self.flush_map_written(out);
        } else {
            self.map.writing_back -= 1;
        }
    }
}
