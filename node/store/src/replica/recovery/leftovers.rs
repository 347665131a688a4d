//! Punches the bytes that a crash has left in the unallocated blocks of a container file (R10).
//!
//! A crash can keep a discard's map page without its punch, or a first write's data without its
//! allocation. Such a block reads as zeroes. If its map page is lost later, however, its bytes are
//! taken for its last contents (see `ops::hash`), so they have to go.
//!
//! No attach is answered meanwhile, so the work has limits. The recent blocks come first, because
//! their list, if there is one, has every discard (W12). The first flush pass makes the punches
//! durable.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use proto_base::limits::{BLOCK_SIZE, REGION_BLOCKS};

use super::home::StoredLog;
use super::open::Recovered;
use super::storage::{Storage, read};
use crate::replica::format::layout::{MAP_BLOCKS, MapPage};
use crate::replica::io::bitset::{Run, runs};
use crate::replica::io::{DiskIo, FileKind};

/// Most map pages that are read for the recent blocks, and again for the regions. They describe
/// 4.5 GiB, which is more than one discard covers.
const MAX_PAGES: usize = 1536;
/// Most punches for each of the two. A run of blocks that is a hole already counts too.
const MAX_PUNCHES: usize = 4096;
/// Most disk operations at once.
const BATCH: usize = 64;

/// A map page, and ranges of its blocks.
type PageBlocks = (u64, Vec<Range<u64>>);

impl Recovered {
    pub(super) async fn punch_leftovers(&self, storage: &Storage) {
        // Lost records may have allocated any block.
        if self.stop.is_some() || self.report.lost_log_records {
            return;
        }
        if let StoredLog::Layout7(log) = &self.log
            && let Some(recent) = log.recent.list()
        {
            let newest_first = self.by_page(recent.ranges.into_iter().rev());
            self.punch_unallocated(storage, &newest_first).await;
        }
        let regions = || 0..self.layout.regions;
        let dirty = regions().filter(|region| self.dirty.dirty().get(*region));
        // A write may have gone ahead of its dirty bit (W9).
        let deferred = regions().filter(|region| self.superblock.deferred.contains(*region));
        let blocks_of = |region| region * REGION_BLOCKS..(region + 1) * REGION_BLOCKS;
        let changed = self.by_page(dirty.chain(deferred).map(blocks_of));
        self.punch_unallocated(storage, &changed).await;
    }

    /// Groups the blocks by map page, in the order in which the pages first occur. Each range is
    /// taken from its end, because that is the newest part of a series of discards.
    fn by_page(&self, ranges: impl Iterator<Item = Range<u64>>) -> Vec<PageBlocks> {
        let mut pages: Vec<PageBlocks> = Vec::new();
        let mut positions = BTreeMap::new();
        for range in ranges {
            let mut end = range.end.min(self.layout.blocks);
            while range.start < end {
                let page = (end - 1) / MAP_BLOCKS;
                let position = *positions.entry(page).or_insert(pages.len());
                if position == MAX_PAGES {
                    return pages;
                }
                if position == pages.len() {
                    pages.push((page, Vec::new()));
                }
                let first = range.start.max(page * MAP_BLOCKS);
                pages[position].1.push(first..end);
                end = first;
            }
        }
        pages
    }

    /// A page that cannot be read is skipped, and a failed punch only leaves the bytes where they are.
    async fn punch_unallocated(&self, storage: &Storage, pages: &[PageBlocks]) {
        let mut punches_left = MAX_PUNCHES;
        for batch in pages.chunks(BATCH) {
            let read_page =
                |(page, _): &PageBlocks| read(FileKind::Meta, self.layout.map(*page), 1);
            let outcomes = storage.each(batch.iter().map(read_page).collect()).await;
            let mut punches = Vec::new();
            for ((page, ranges), outcome) in batch.iter().zip(outcomes) {
                let Some(map) = outcome.ok().and_then(|it| self.current_map(*page, &it)) else {
                    continue;
                };
                let is_unallocated = |block: &u64| {
                    !map.is_allocated((block % MAP_BLOCKS) as usize) && !self.log.allocates(*block)
                };
                let blocks = ranges.iter().cloned().flatten().filter(is_unallocated);
                let ascending: BTreeSet<u64> = blocks.collect();
                punches.extend(runs(ascending.into_iter()).into_iter().map(punch));
            }
            punches.truncate(punches_left);
            punches_left -= punches.len();
            for punches in punches.chunks(BATCH) {
                let outcomes = storage.each(punches.to_vec()).await;
                // Some file systems cannot punch.
                if outcomes.iter().all(Result::is_err) {
                    return;
                }
            }
            if punches_left == 0 {
                return;
            }
        }
    }

    /// The allocations of a stored page, unless the page is damaged or outdated (W7).
    fn current_map(&self, page: u64, bytes: &[u8]) -> Option<Box<MapPage>> {
        let codec = self.superblock.codec();
        let Some(version) = codec.map_version(bytes, page) else {
            return (!self.dirty.has_map_page(page)).then(MapPage::empty);
        };
        let is_outdated = matches!(&self.log, StoredLog::Layout7(log)
            if log.versions.is_outdated(page, version));
        (!is_outdated).then(|| codec.decode_map(bytes, page).0)
    }
}

fn punch(Run { first, count }: Run) -> DiskIo {
    DiskIo::Punch {
        offset: first * BLOCK_SIZE,
        len: count * BLOCK_SIZE,
    }
}
