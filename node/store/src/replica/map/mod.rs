//! The cache of block-map pages, which record each block's allocation and checksum (R10).
//!
//! ```text
//! absent ──► loading ──► ready ──► (written back if modified) ──► absent
//!               │ │  ▲
//!               │ └──┴─ sweeping: unallocated blocks are punched
//!               └─ damaged or unreadable ──► marking: its regions become durably dirty ──► ready
//! ```
//!
//! Only a flush writes a page that allocates blocks, and only after their data is durable. When
//! such pages fill the cache, the replica starts a flush itself. Once the cache exceeds its limit
//! by [`SLACK`] pages, requests wait.
//!
//! A power cut can leave data in an unallocated block, by losing either the allocation or a punch.
//! That data must never reappear (R10), even if the map page is lost later and only the block's
//! bytes remain. Layout 3 therefore *sweeps* the regions that were dirty at start-up: it punches
//! their unallocated blocks before it uses their map page. The flush that R8 requires before such a
//! region is served makes the punches durable. A block that cannot be punched becomes unverified,
//! never zero. The allocation journal exempts blocks that a killed process had written.
//!
//! Later layouts never serve a block whose allocation is unknown (see `format`), so they need no
//! such guarantee. In a file, they punch what they can when they open (see `recovery::leftovers`).

mod entries;
pub(crate) mod page_versions;

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use proto_base::assert_rule;
use proto_base::id::{BlockIndex, RegionIndex};
use proto_base::limits::{BLOCK_SIZE, REGION_BLOCKS};
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::{BlockStamp, Stamp};

pub(crate) use self::entries::Entries;
use self::page_versions::PageVersions;
use crate::replica::dirty::{DirtyLog, Pattern, Waiter};
use crate::replica::format::layout::{MAP_BLOCKS, MAP_REGIONS, MapPage, PAGE, header_checksum};
use crate::replica::format::stamps::by_region;
use crate::replica::format::{LayoutKind, PageCodec};
use crate::replica::io::bitset::{BitSet, Run, add_to_runs, runs};
use crate::replica::io::disk::{Disk, Io, WriteReason};
use crate::replica::io::requests::Requests;
use crate::replica::io::{ById, DiskData, DiskIo, FileKind, Notice, Output};

/// Pages that stay cached when a replica has been idle for [`IDLE_MS`].
const IDLE_PAGES: usize = 64;
/// Time without a request after which the cache shrinks.
const IDLE_MS: u64 = 10_000;
/// Pages above the limit at which loading waits. It exceeds what all requests in flight can pin.
const SLACK: usize = 1024;
/// How long a failed page read is retried. Declaring the page lost discards its checksums.
const READ_RETRY_MS: u64 = 2_000;
/// For this long after retries have timed out, a page gets only one retry. A request that needs
/// many pages would otherwise time out.
const SINGLE_RETRY_MS: u64 = 60_000;
/// Most map pages in one disk write, and in one buffer.
const MAX_WRITE_PAGES: u64 = 64;
/// Changes count as scattered from this many modified pages on.
const SCATTERED_PAGES: usize = 128;
/// Layout 7 then joins two writes that have at most this many cached pages between them.
const MAX_GAP_PAGES: u64 = 8;

#[derive(Debug)]
struct FailedRead {
    page: u64,
    /// The time of the first failure.
    since_ms: u64,
}

/// Consecutive pages, encoded for one disk write.
#[derive(Debug)]
pub(crate) struct MapWrite {
    pages: Run,
    bytes: Bytes,
}

/// Pages that share one buffer.
struct EncodedPages {
    bytes: Bytes,
    /// Some page allocates blocks.
    allocates: bool,
}

/// A snapshot of all modified pages, for a flush pass.
#[derive(Default)]
pub(crate) struct ModifiedPages {
    pub(crate) writes: Vec<MapWrite>,
    /// Some page allocates blocks, so their data must be durable first (R10).
    pub(crate) allocates: bool,
}

/// The cached pages, with clock eviction.
#[derive(Debug)]
pub(crate) struct MapCache {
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
    /// Pages whose read is to be retried.
    unread: Vec<FailedRead>,
    /// When the retries for a page last timed out.
    timed_out_at: Option<u64>,
    /// Pages that differ from the disk.
    modified: BTreeSet<u64>,
    /// Single-page write-backs in flight, outside flushes.
    writing_back: u32,
    /// Pages with a region that was dirty when the process started, and that have not been swept
    /// since.
    unswept: BitSet,
    /// By page: the header checksum of the last version that this process wrote, or 0.
    written: Vec<u32>,
    /// Layout 7 only.
    versions: Option<PageVersions>,
    /// Only a flush pass can evict a page, or rewrite a damaged one. In layout 7, the gateway's
    /// flushes may not start a pass.
    needs_flush: bool,
    scattered_pages: usize,
}

#[derive(Debug)]
struct Slot {
    page: u64,
    /// How often layout 7 has written the page (W7).
    version: u32,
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
    pub(crate) fn new(limit: usize, pages: u64) -> Self {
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
            written: vec![0; pages as usize],
            versions: None,
            needs_flush: false,
            scattered_pages: SCATTERED_PAGES,
        }
    }

    pub(crate) fn set_limit(&mut self, pages: usize) {
        self.limit = pages;
        self.hard_limit = self.limit + SLACK;
        self.needs_eviction = true;
    }

    pub(crate) fn limit(&self) -> usize {
        self.limit
    }

    /// Whether a page differs from the disk.
    pub(crate) fn has_modified(&self) -> bool {
        !self.modified.is_empty()
    }

    pub(crate) fn has_scattered_changes(&self) -> bool {
        self.modified.len() >= self.scattered_pages
    }

    /// One modified page counts as scattered changes.
    pub(crate) fn set_eager(&mut self) {
        self.scattered_pages = 1;
    }

    /// Whether a flush pass may begin. No page is being written outside a flush, and no page would
    /// get too far ahead of its stored version (W7).
    pub(crate) fn may_flush(&self) -> bool {
        self.writing_back == 0 && self.versions.as_ref().is_none_or(PageVersions::has_room)
    }

    pub(crate) fn versions(&mut self) -> Option<&mut PageVersions> {
        self.versions.as_mut()
    }

    pub(crate) fn set_versions(&mut self, versions: PageVersions) {
        self.versions = Some(versions);
    }

    pub(crate) fn grow(&mut self, pages: u64) {
        self.unswept.grow(pages);
        self.written.resize(pages as usize, 0);
    }

    /// The page is swept when it is loaded.
    pub(crate) fn sweep_later(&mut self, page: u64) {
        self.unswept.set(page);
    }

    /// Whether a region whose page exists may have an allocated block.
    pub(crate) fn may_be_in_use(&self, region: u64) -> bool {
        self.get(region / MAP_REGIONS)
            .is_none_or(|map| map.region_in_use((region % MAP_REGIONS) as usize))
    }

    /// Whether a failed page read is to be retried.
    pub(crate) fn is_retrying(&self) -> bool {
        !self.unread.is_empty()
    }

    fn slot(&mut self, page: u64) -> Option<&mut Slot> {
        self.index.get(&page).map(|i| &mut self.slots[*i as usize])
    }

    /// The page, if it is cached and ready.
    pub(crate) fn get(&self, page: u64) -> Option<&MapPage> {
        match &self.slots[*self.index.get(&page)? as usize].state {
            SlotState::Ready(map) => Some(map),
            _ => None,
        }
    }

    fn insert(&mut self, page: u64, state: SlotState) {
        let slot = Slot {
            page,
            version: 0,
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
        assert!(
            self.index.insert(page, i).is_none(),
            "map page {page} twice in memory"
        );
    }

    fn remove(&mut self, page: u64) -> Vec<u64> {
        let i = self.index.remove(&page).expect("in memory");
        let slot = &mut self.slots[i as usize];
        assert!(
            slot.pins == 0 && !slot.modified && !slot.writing,
            "map page {page} dropped while in use"
        );
        slot.state = SlotState::Absent;
        self.free.push(i);
        std::mem::take(&mut slot.waiters)
    }

    pub(crate) fn pin(&mut self, page: u64) {
        let slot = self.slot(page).expect("a pinned page is in memory");
        slot.pins += 1;
    }

    pub(crate) fn unpin(&mut self, page: u64) {
        let slot = self.slot(page).expect("a pinned page is in memory");
        slot.pins = slot.pins.checked_sub(1).expect("pins are counted");
    }

    /// Marks the page as modified and returns it.
    pub(crate) fn modify(&mut self, page: u64) -> &mut MapPage {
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

    /// Records the checksums of written blocks, and adds newly allocated blocks to `fresh`. Returns
    /// whether any of the blocks was marked bad.
    pub(crate) fn set_checksums(
        &mut self,
        page: u64,
        at: usize,
        checksums: &[u32],
        fresh: &mut Vec<(u64, u32)>,
    ) -> bool {
        let map = self.modify(page);
        let mut allocates = false;
        let mut marked_bad = false;
        for (i, checksum) in (at..).zip(checksums) {
            if !map.is_allocated(i) || map.is_unverified(i) {
                allocates = true;
                marked_bad |= map.is_marked_bad(i);
                add_to_runs(fresh, page * MAP_BLOCKS + i as u64);
            }
            map.set(i, *checksum);
        }
        self.slot(page).expect("modified above").allocates |= allocates;
        marked_bad
    }

    /// Records that the write with this stamp has changed the entries of these blocks (W13).
    pub(crate) fn stamp(&mut self, blocks: Range<u64>, stamp: BlockStamp) {
        for blocks in by_region(blocks) {
            let (page, at) = locate(blocks.start);
            let stamps = &mut self.modify(page).stamps[at / REGION_BLOCKS as usize];
            if stamp.is_exact {
                stamps.record(blocks, stamp.stamp);
            } else {
                stamps.record_bound(stamp.stamp);
            }
        }
    }

    /// Forgets the stamps of later writes to this block, which a replay undoes (W13).
    pub(crate) fn forget_stamps_after(&mut self, block: u64, stamp: Stamp) {
        let (page, at) = locate(block);
        self.modify(page).stamps[at / REGION_BLOCKS as usize].forget_after(block, stamp);
    }

    /// A block without a cached page has no stamp.
    pub(crate) fn stamp_of(&self, block: u64) -> BlockStamp {
        let (page, at) = locate(block);
        let stamp = |map: &MapPage| map.stamps[at / REGION_BLOCKS as usize].of(block);
        self.get(page).map(stamp).unwrap_or_default()
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.index.len()
    }

    #[cfg(test)]
    pub(crate) fn set_hard_limit(&mut self, pages: usize) {
        self.hard_limit = pages;
    }
}

/// The map page of a block, and the block's index within it.
pub(crate) fn locate(block: u64) -> (u64, usize) {
    (block / MAP_BLOCKS, (block % MAP_BLOCKS) as usize)
}

/// Loading.
impl MapCache {
    /// Returns whether all existing map pages of these blocks are ready. Otherwise it loads them,
    /// and request `id` resumes when the first missing page is ready.
    pub(crate) fn ready_or_wait(
        &mut self,
        block: BlockIndex,
        count: u64,
        id: u64,
        dirty: &DirtyLog,
        disk: &mut Disk,
        out: &mut Vec<Output>,
    ) -> bool {
        let first = locate(block.0).0;
        let last = locate(block.0 + count - 1).0;
        let mut waiting = false;
        for page in first..=last {
            if !dirty.has_map_page(page) {
                continue;
            }
            if !self.load(page, disk, out) {
                self.stalled.push(id);
                waiting = true;
                break;
            }
            let slot = self.slot(page).expect("loaded above");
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

    /// Keeps a request's other pages cached while it waits for one. Two requests could otherwise
    /// evict each other's pages forever.
    fn hold_neighbours(&mut self, first: u64, last: u64, id: u64, waiting: bool) {
        for page in first..=last {
            let Some(slot) = self
                .slot(page)
                .filter(|s| matches!(s.state, SlotState::Ready(_)))
            else {
                continue;
            };
            slot.waiters.retain(|known| *known != id);
            if waiting {
                slot.waiters.push(id);
            }
        }
    }

    /// Starts loading a page unless it is cached. Returns false if the cache has no room.
    pub(crate) fn load(&mut self, page: u64, disk: &mut Disk, out: &mut Vec<Output>) -> bool {
        if self.index.contains_key(&page) {
            return true;
        }
        if self.index.len() >= self.hard_limit {
            self.needs_eviction = true;
            return false;
        }
        self.insert(page, SlotState::Loading);
        Self::read(page, None, disk, out);
        true
    }

    /// Starts loading those of these pages that exist, in as few reads as possible, if they fit
    /// without an eviction.
    pub(crate) fn read_ahead(
        &mut self,
        pages: Range<u64>,
        dirty: &DirtyLog,
        disk: &mut Disk,
        out: &mut Vec<Output>,
    ) {
        let missing =
            runs(pages.filter(|page| dirty.has_map_page(*page) && !self.index.contains_key(page)));
        for Run { first, count } in missing {
            if self.index.len() + count as usize > self.limit {
                return;
            }
            for page in first..first + count {
                self.insert(page, SlotState::Loading);
            }
            let offset = disk.layout().map(first);
            let len = (count * PAGE) as u32;
            disk.submit(
                Io::MapReadAhead { first, count },
                DiskIo::Read {
                    file: FileKind::Meta,
                    offset,
                    len,
                },
                out,
            );
        }
    }

    fn read(page: u64, unread_since: Option<u64>, disk: &mut Disk, out: &mut Vec<Output>) {
        let read = DiskIo::Read {
            file: FileKind::Meta,
            offset: disk.layout().map(page),
            len: PAGE as u32,
        };
        disk.submit(Io::MapLoad { page, unread_since }, read, out);
    }

    /// Retries the page reads that failed.
    pub(crate) fn retry_reads(&mut self, disk: &mut Disk, out: &mut Vec<Output>) {
        for FailedRead { page, since_ms } in std::mem::take(&mut self.unread) {
            Self::read(page, Some(since_ms), disk, out);
        }
    }

    /// Decides whether to retry a failed read. Returns the time of the first failure if so, and
    /// `None` if the page counts as lost.
    fn retry_since(&mut self, now: u64, since: Option<u64>) -> Option<u64> {
        let Some(since) = since else { return Some(now) };
        if self
            .timed_out_at
            .is_some_and(|at| now < at + SINGLE_RETRY_MS)
        {
            return None;
        }
        let again = now < since + READ_RETRY_MS;
        if !again {
            self.timed_out_at = Some(now);
        }
        again.then_some(since)
    }

    /// Copies the map entries of at most 256 blocks. Their existing pages must be ready.
    pub(crate) fn entries(&self, block: BlockIndex, count: u64, dirty: &DirtyLog) -> Entries {
        assert!((1..=256).contains(&count), "the entries of {count} blocks");
        let mut entries = Entries::unallocated(count);
        let mut page_of = None;
        for i in 0..count as usize {
            let (page, at) = locate(block.0 + i as u64);
            if page_of.is_none_or(|(known, _)| known != page) {
                let present = dirty.has_map_page(page);
                page_of = Some((
                    page,
                    present.then(|| self.get(page).expect("the map page is in memory")),
                ));
            }
            let Some((_, Some(map))) = page_of else {
                continue;
            };
            entries.checksums[i] = map.sums[at];
            entries.allocated.insert_if(i, map.is_allocated(at));
            entries.unverified.insert_if(i, map.is_unverified(at));
            entries.explicit_zero.insert_if(i, map.is_zero(at));
        }
        entries
    }

    /// Caches a page whose initial, empty version has become durable.
    pub(crate) fn initialised(&mut self, page: u64) {
        self.insert(page, SlotState::Ready(MapPage::empty()));
    }

    /// Handles the read of a page, whose `data` is `None` if it failed. Returns the regions that
    /// were found damaged.
    ///
    /// 1. A failed read is retried for a while, and then the page counts as lost. So does a version
    ///    that is older than the last one that this process wrote.
    /// 2. A page without damage is swept, and becomes ready.
    /// 3. Otherwise its damaged regions become dirty and suspect. The page is neither used nor
    ///    rewritten until those bits are durable. A crash therefore leaves either the damaged page
    ///    or the dirty bits, and never a valid page that hides the damage in a clean region (R10).
    pub(crate) fn loaded(
        &mut self,
        now: u64,
        page: u64,
        unread_since: Option<u64>,
        data: Option<DiskData>,
        dirty: &mut DirtyLog,
        requests: &mut dyn Requests,
        disk: &mut Disk,
        out: &mut Vec<Output>,
    ) -> Vec<u64> {
        let bytes = match &data {
            Some(DiskData::Read(bytes)) => bytes.as_slice(),
            _ => match self.retry_since(now, unread_since) {
                Some(since_ms) => {
                    self.unread.push(FailedRead { page, since_ms });
                    return Vec::new();
                }
                None => &[],
            },
        };
        // If the disk has lost a write of the page, the older version would turn data into holes.
        // It counts as lost (R10).
        let written = self.written[page as usize];
        let is_outdated = !self.load_version(page, bytes, disk.codec())
            || written != 0 && header_checksum(bytes) != Some(written);
        let bytes = if is_outdated && !mutant::is(Mutant::OutdatedMapPageLoaded) {
            &[]
        } else {
            bytes
        };
        let (mut map, bad) = disk.codec().decode_map(bytes, page);
        // Blocks past the end must be unallocated when the replica grows. A lost page leaves them
        // unverified.
        let past_end = (disk.layout().blocks - page * MAP_BLOCKS) as usize..MAP_BLOCKS as usize;
        if past_end.clone().any(|at| map.is_allocated(at)) {
            for at in past_end {
                map.clear(at);
            }
            self.slot(page).expect("a loading page has a slot").modified |= !bad.contains(&true);
        }
        // A damaged region stays damaged until its dirty bit is durable (R5), even if the page is
        // readable again. This happens when the disk had no space for the bit.
        let unmarked = |r: u64| dirty.suspect().get(r) && !dirty.is_durable(r);
        let bad: Vec<u64> = (page * MAP_REGIONS..disk.layout().regions)
            .zip(bad)
            .filter_map(|(r, bad)| (bad || unmarked(r)).then_some(r))
            .collect();
        if bad.is_empty() {
            self.sweep(page, map, dirty, requests, disk, out);
            return bad;
        }
        // The page is lost, torn or corrupt, so blocks may be unverified, but never zero. The
        // regions must be durably dirty before the page is used or rewritten (R10).
        for region in &bad {
            out.push(Output::Notice(Notice::BadMap {
                region: RegionIndex(*region as u32),
            }));
        }
        if data.is_none() && disk.has_old_contents() {
            // The page may be intact on a disk that is failing as a whole, and layout 4 cannot
            // recover bad blocks from their data. Rewrite the dirty bits first, so that such a disk
            // faults the replica and the page survives.
            for region in &bad {
                dirty.forget_durable(*region);
            }
        }
        dirty.mark_suspect(bad.iter().copied());
        self.slot(page).expect("a loading page has a slot").state =
            SlotState::Marking(map, bad.clone());
        if dirty.may_change_or_wait(bad.iter().copied(), Pattern::Scattered, Waiter::Page(page)) {
            self.marked(page, dirty, requests, disk, out);
        }
        bad
    }

    /// Sets the version of a page that has been read. Returns false if the page is older than one
    /// that was durable (W7).
    fn load_version(&mut self, page: u64, bytes: &[u8], codec: &PageCodec) -> bool {
        let found = codec.map_version(bytes, page);
        let mut version = found.unwrap_or(0);
        let mut is_current = true;
        if let Some(versions) = &mut self.versions {
            is_current = found.is_none_or(|found| !versions.is_outdated(page, found))
                || mutant::is(Mutant::PageVersionIgnored);
            if found.is_none() || !is_current {
                version = versions.last_known(page);
            } else if self.written[page as usize] == 0 {
                // What this process has written may not be durable yet.
                versions.found(page, version);
            }
        }
        self.slot(page).expect("a loading page has a slot").version = version;
        is_current
    }

    /// Punches the unallocated blocks of suspect regions, once per page after start-up.
    fn sweep(
        &mut self,
        page: u64,
        map: Box<MapPage>,
        dirty: &DirtyLog,
        requests: &mut dyn Requests,
        disk: &mut Disk,
        out: &mut Vec<Output>,
    ) {
        let first_block = page * MAP_BLOCKS;
        let left_over = |at: &u64| {
            let block = first_block + at;
            block < disk.layout().blocks
                && !map.is_allocated(*at as usize)
                && dirty.suspect().get(block / REGION_BLOCKS)
        };
        let pieces = if self.unswept.get(page) {
            runs((0..MAP_BLOCKS).filter(left_over))
        } else {
            Vec::new()
        };
        self.unswept.clear(page);
        let slot = self.slot(page).expect("a loading page has a slot");
        if pieces.is_empty() {
            slot.state = SlotState::Ready(map);
            return self.page_ready(page, requests);
        }
        slot.state = SlotState::Sweeping(map, pieces.len() as u32);
        for Run { first: at, count } in pieces {
            let offset = (first_block + at) * BLOCK_SIZE;
            let len = count * BLOCK_SIZE;
            disk.submit(
                Io::Sweep { page, at, count },
                DiskIo::Punch { offset, len },
                out,
            );
        }
    }

    pub(crate) fn swept(
        &mut self,
        page: u64,
        at: u64,
        count: u64,
        failed: bool,
        requests: &mut dyn Requests,
        out: &mut Vec<Output>,
    ) {
        if failed {
            out.push(Output::Notice(Notice::PunchFailed {
                block: BlockIndex(page * MAP_BLOCKS + at),
            }));
        }
        let slot = self.slot(page).expect("a page being swept has a slot");
        let SlotState::Sweeping(map, left) = &mut slot.state else {
            panic!("map page {page} swept while not sweeping")
        };
        *left -= 1;
        if failed {
            for i in at..at + count {
                map.mark_unverified(i as usize);
            }
            slot.modified = true;
        }
        let slot = self.slot(page).expect("seen above");
        if matches!(slot.state, SlotState::Sweeping(_, 0)) {
            let SlotState::Sweeping(map, _) = std::mem::replace(&mut slot.state, SlotState::Absent)
            else {
                unreachable!("seen above")
            };
            slot.state = SlotState::Ready(map);
            self.page_ready(page, requests);
        }
    }

    /// Wakes the page's waiters. A page modified during loading joins the modified set only now,
    /// because a flush can write only ready pages.
    fn page_ready(&mut self, page: u64, requests: &mut dyn Requests) {
        let slot = self.slot(page).expect("in memory");
        requests.wake(std::mem::take(&mut slot.waiters));
        if slot.modified {
            self.modified.insert(page);
        }
    }

    /// The pass that marks a damaged page's regions has ended. Returns the requests that fail for
    /// lack of space.
    pub(crate) fn marked(
        &mut self,
        page: u64,
        dirty: &DirtyLog,
        requests: &mut dyn Requests,
        disk: &mut Disk,
        out: &mut Vec<Output>,
    ) -> Vec<u64> {
        let slot = self.slot(page).expect("a page being marked has a slot");
        let SlotState::Marking(map, bad) = std::mem::replace(&mut slot.state, SlotState::Absent)
        else {
            panic!("map page {page} is marked without being bad")
        };
        if bad.iter().all(|region| dirty.is_durable(*region)) {
            slot.modified = true;
            let map = if mutant::is(Mutant::BadMapReadsAsZeroes) {
                MapPage::empty()
            } else {
                map
            };
            self.needs_flush |= disk.is_layout_7();
            self.sweep(page, map, dirty, requests, disk, out);
            return Vec::new();
        }
        // The disk has no space for the dirty bits. The page stays damaged on disk, and the next
        // load detects that again.
        self.remove(page)
    }
}

/// Eviction and writing.
impl MapCache {
    /// Returns true once when the cache needs a flush pass.
    pub(crate) fn take_flush_need(&mut self) -> bool {
        std::mem::take(&mut self.needs_flush)
    }

    /// Evicts pages, or starts writing them back, while the cache is over its limit. Call it only
    /// at the end of a step, when every waiting request is in `requests`.
    pub(crate) fn make_room(
        &mut self,
        is_flush_due: bool,
        requests: &mut dyn Requests,
        disk: &mut Disk,
        out: &mut Vec<Output>,
    ) {
        // Any step may have made room for stalled requests.
        if std::mem::take(&mut self.needs_eviction) || !self.stalled.is_empty() {
            self.shrink(self.limit, is_flush_due, requests, disk, out);
            if self.index.len() < self.hard_limit {
                requests.wake(std::mem::take(&mut self.stalled));
            }
        }
    }

    fn shrink(
        &mut self,
        limit: usize,
        is_flush_due: bool,
        requests: &dyn Requests,
        disk: &mut Disk,
        out: &mut Vec<Output>,
    ) {
        // The first round may only clear the `used` flags.
        let mut budget = self.slots.len() * 2;
        while self.index.len() > limit && budget > 0 {
            budget -= 1;
            self.hand = (self.hand + 1) % self.slots.len();
            let slot = &mut self.slots[self.hand];
            if !matches!(slot.state, SlotState::Ready(_)) || slot.pins > 0 || slot.writing {
                continue;
            }
            slot.waiters.retain(|id| requests.contains(*id));
            if !slot.waiters.is_empty() {
                continue;
            }
            let page = slot.page;
            if std::mem::take(&mut slot.used) {
                continue;
            }
            if !slot.modified {
                self.remove(page);
            } else if is_flush_due || self.needs_flush {
                // The flush writes it.
            } else if disk.is_layout_7() && self.modified.len() < limit / 2 {
                // Unmodified pages go first, so that this one can gather more changes (W10).
            } else if slot.allocates || disk.is_layout_7() {
                // Only a flush makes a page durable, and so can give it a version.
                self.needs_flush = true;
            } else {
                // The page can be evicted once it is written. It may reach the disk before its
                // data, in which case a crash leaves a checksum mismatch in a dirty region.
                self.writing_back += 1;
                let pages = Run {
                    first: page,
                    count: 1,
                };
                let EncodedPages { bytes, allocates } = self.encode(&[pages], disk.codec());
                assert_rule!(R10, !allocates, "only a flush stores an allocation");
                MapWrite { pages, bytes }.submit(WriteReason::WriteBack, disk, out);
            }
        }
    }

    /// Shrinks the cache of an idle replica.
    pub(crate) fn trim(
        &mut self,
        idle_ms: u64,
        is_flush_due: bool,
        requests: &dyn Requests,
        disk: &mut Disk,
        out: &mut Vec<Output>,
    ) {
        if idle_ms > IDLE_MS && self.index.len() > IDLE_PAGES {
            self.shrink(IDLE_PAGES, is_flush_due, requests, disk, out);
            if self.index.len() <= IDLE_PAGES {
                let last_used = self
                    .slots
                    .iter()
                    .rposition(|s| !matches!(s.state, SlotState::Absent));
                self.slots.truncate(last_used.map_or(0, |i| i + 1));
                let len = self.slots.len() as u32;
                self.free.retain(|i| *i < len);
                self.slots.shrink_to_fit();
            }
        }
    }

    /// The disk writes that would store the modified pages.
    ///
    /// They may include unmodified pages. Only the version in the first sector of such a page
    /// changes, so a power cut cannot tear it.
    pub(crate) fn planned_writes(&self, kind: LayoutKind) -> Vec<Run> {
        let joins = kind == LayoutKind::V7 && self.has_scattered_changes();
        let max_gap = if joins { MAX_GAP_PAGES } else { 0 };
        let mut writes: Vec<Run> = Vec::new();
        for &page in &self.modified {
            if let Some(last) = writes.last_mut()
                && page - last.first < MAX_WRITE_PAGES
                && page - last.range().end <= max_gap
                && (last.range().end..page).all(|between| self.get(between).is_some())
            {
                last.count = page + 1 - last.first;
            } else {
                writes.push(Run {
                    first: page,
                    count: 1,
                });
            }
        }
        writes
    }

    /// Encodes all modified pages. A later change marks a page as modified again, and goes to the
    /// next pass.
    pub(crate) fn take_modified(&mut self, kind: LayoutKind, codec: &PageCodec) -> ModifiedPages {
        assert_rule!(
            W7,
            self.may_flush(),
            "no map page gets too far ahead of its stored version"
        );
        let writes = self.planned_writes(kind);
        self.modified.clear();
        let mut taken = Vec::with_capacity(writes.len());
        let mut any_allocates = false;
        // Short writes share a buffer, because only large buffers are pooled and aligned for direct
        // I/O.
        while taken.len() < writes.len() {
            let batch = fitting_one_buffer(&writes[taken.len()..]);
            let EncodedPages {
                mut bytes,
                allocates,
            } = self.encode(batch, codec);
            any_allocates |= allocates;
            for &pages in batch {
                taken.push(MapWrite {
                    pages,
                    bytes: bytes.split_to((pages.count * PAGE) as usize),
                });
            }
        }
        ModifiedPages {
            writes: taken,
            allocates: any_allocates,
        }
    }

    /// Encodes runs of pages, and marks them as being written.
    fn encode(&mut self, writes: &[Run], codec: &PageCodec) -> EncodedPages {
        let pages: u64 = writes.iter().map(|run| run.count).sum();
        let mut bytes = proto_frame::runtime::buffer::take((pages * PAGE) as usize);
        let mut encoded = BytesMut::with_capacity(PAGE as usize);
        let mut any_allocates = false;
        for page in writes.iter().flat_map(|run| run.range()) {
            let slot = &mut self.slots[self.index[&page] as usize];
            assert!(!slot.writing, "map page {page} has two concurrent writes");
            slot.modified = false;
            slot.writing = true;
            any_allocates |= std::mem::take(&mut slot.allocates);
            let SlotState::Ready(map) = &slot.state else {
                panic!("map page {page} written while {:?}", slot.state)
            };
            encoded.clear();
            codec.encode_map(&mut encoded, page, map);
            if let Some(versions) = &mut self.versions {
                slot.version = PageVersions::after(slot.version);
                PageCodec::set_map_version(&mut encoded, slot.version);
                versions.written(page, slot.version);
            }
            bytes.extend_from_slice(&encoded);
            self.written[page as usize] = header_checksum(&encoded).expect("a page has a header");
            self.modified.remove(&page);
        }
        EncodedPages {
            bytes: proto_frame::runtime::buffer::freeze(bytes),
            allocates: any_allocates,
        }
    }

    /// Pages have been written, by a flush or as a write-back.
    pub(crate) fn written(&mut self, first: u64, count: u64, reason: WriteReason) {
        for page in first..first + count {
            self.slot(page)
                .expect("a page that is written stays in memory")
                .writing = false;
        }
        self.needs_eviction = true;
        self.writing_back -= u32::from(reason == WriteReason::WriteBack);
    }
}

/// The first write, and as many of the following ones as fit into [`MAX_WRITE_PAGES`] with it.
fn fitting_one_buffer(writes: &[Run]) -> &[Run] {
    let mut pages = 0;
    for (i, run) in writes.iter().enumerate() {
        pages += run.count;
        if i > 0 && pages > MAX_WRITE_PAGES {
            return &writes[..i];
        }
    }
    writes
}

impl MapWrite {
    pub(crate) fn submit(self, reason: WriteReason, disk: &mut Disk, out: &mut Vec<Output>) {
        let Run { first, count } = self.pages;
        disk.write_meta(
            Io::MapWrite {
                first,
                count,
                reason,
            },
            disk.layout().map(first),
            self.bytes,
            out,
        );
    }
}

#[cfg(test)]
mod tests {
    use proto_base::id::ReplicaId;

    use super::*;
    use crate::replica::format::Format;

    #[test]
    fn writes_that_share_a_buffer_each_hold_their_own_pages() {
        let codec = PageCodec {
            format: Format::V3,
            replica: ReplicaId::default(),
        };
        let mut cache = MapCache::new(1_000, 1_000);
        for page in (0..200u64).step_by(2).chain(300..370).chain([400]) {
            cache.initialised(page);
            cache.modify(page).set(0, page as u32);
        }
        cache.set_checksums(2, 1, &[7], &mut Vec::new());
        let ModifiedPages {
            writes: taken,
            allocates,
        } = cache.take_modified(LayoutKind::V3, &codec);
        assert!(allocates && !cache.has_modified());

        let mut expected: Vec<(u64, u64)> = (0..100).map(|n| (2 * n, 1)).collect();
        expected.extend([(300, 64), (364, 6), (400, 1)]);
        assert_eq!(
            taken
                .iter()
                .map(|write| (write.pages.first, write.pages.count))
                .collect::<Vec<_>>(),
            expected
        );
        for MapWrite { pages, bytes } in taken {
            let mut alone = BytesMut::new();
            for page in pages.range() {
                codec.encode_map(&mut alone, page, cache.get(page).unwrap());
            }
            assert_eq!(bytes, alone.freeze(), "the write at page {pages:?}");
        }
    }
}
