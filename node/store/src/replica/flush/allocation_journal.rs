//! The allocation journal, which lets unflushed allocations survive a killed process.
//!
//! Only a flush writes a map page that allocates blocks (R10). A killed process would therefore
//! lose its allocations, although the page cache still holds the data. To prevent that, a write
//! that allocates blocks is acknowledged only after a record (first block, count) has been written
//! to the journal. The record follows the data and is not synced. Requests that arrive meanwhile
//! share the next journal write. Writes that allocate nothing skip the journal.
//!
//! ```text
//! write data ──► update checksum ──► allocated blocks? ──► journal page ──► answer (FUA: flush pass)
//!                                        └─ no ─────────────────────────────┘
//! ```
//!
//! # Recovery
//!
//! Each page carries its page-cache generation, and is trusted only within that generation. After a
//! power cut, the page may be on disk without its data. A fault, or a failed sync during opening,
//! also drops the page cache.
//!
//! Data is written before its record. Within one generation, the page cache therefore holds that
//! data, a later write, or the zeroes of a later discard. Opening finds the journaled blocks of
//! dirty regions that the map shows as unallocated. It syncs their data and then marks them
//! unverified (R10), so that they are equalised instead of punched.
//!
//! # Space
//!
//! Records fill a ring of [`JOURNAL_PAGES`] pages with increasing page numbers. A flush pass starts
//! a new page, and frees the older pages when it completes. Every page stores the number of the
//! oldest live page. Successive versions of a page alternate between two slots, so a torn write
//! loses no acknowledged record.
//!
//! The replica starts a flush when half of the pages are full, and requests wait when none is free
//! (R11). A record older than the last flush is harmless, because its blocks are allocated or hold
//! zeroes.
//!
//! # The intact flag
//!
//! The journal and the page cache together preserve every acknowledged write across process
//! restarts. A flag in each page ([`JournalPage::whole`]) tells the next process that nothing has
//! been lost. Without the flag, a replica with dirty regions may have lost writes. It is intact
//! again once its last suspect region is reconciled, because it then holds everything that the
//! in-sync replicas hold. The next process of the same generation reports the flag to the gateway
//! (`AttachInfo::kept`), which then treats the replica as not restarted (R8).

use std::collections::VecDeque;

use bytes::BytesMut;

use crate::replica::format::layout::{
    self, JOURNAL_PAGES, JOURNAL_RECORDS, JOURNAL_SLOTS, JournalPage, PAGE,
};
use crate::replica::io::disk::{Disk, Io};
use crate::replica::io::{Config, Output};

/// How many of the newest records are searched for one that a new record extends.
const MERGE_WINDOW: usize = 16;

/// The journal's current page, and the requests that wait for a journal write.
#[derive(Debug)]
pub(crate) struct AllocationJournal {
    /// The oldest page whose records no flush has covered.
    oldest: u64,
    /// The page being filled. It may be written only while it is below `oldest + JOURNAL_PAGES`.
    current: u64,
    /// The current page's records. `versions` counts how often that page has been written.
    records: Vec<(u64, u32)>,
    versions: u64,
    /// Requests whose records are not in a page yet.
    pending: VecDeque<(u64, Vec<(u64, u32)>)>,
    /// Requests whose records are being written.
    writing: Option<Vec<u64>>,
    /// The replica still holds every write that it has acknowledged.
    intact: bool,
    /// The value of `intact` when this process opened the replica.
    opened_intact: bool,
    /// A page must be written even without new records, to store `intact` or `oldest`.
    needs_write: bool,
    /// Records on the disk may name released blocks, and no page that drops them is being written
    /// yet.
    names_released: bool,
}

impl Default for AllocationJournal {
    fn default() -> Self {
        Self {
            oldest: 1,
            current: 1,
            records: Vec::new(),
            versions: 0,
            pending: VecDeque::new(),
            writing: None,
            intact: false,
            opened_intact: false,
            needs_write: true,
            names_released: false,
        }
    }
}

impl AllocationJournal {
    fn begin_page(&mut self) {
        self.current += 1;
        self.records.clear();
        self.versions = 0;
    }

    /// Called when a flush pass starts, which covers all records so far. Returns the first page
    /// that the pass does not cover.
    pub(crate) fn begin_pass(&mut self) -> u64 {
        if !self.records.is_empty() {
            self.begin_page();
        }
        self.current
    }

    /// Frees the pages below `first`, whose records are now durable in the map.
    pub(crate) fn flushed(&mut self, first: u64) {
        self.oldest = self.oldest.max(first);
    }

    /// Asks for a page that tells later processes to ignore the records that a flush has covered.
    pub(crate) fn drop_flushed_records(&mut self) {
        self.names_released = true;
        self.needs_write = true;
    }

    /// Whether no write is in flight, and none is needed to drop records of released blocks.
    pub(crate) fn is_settled(&self) -> bool {
        self.writing.is_none() && !self.names_released
    }

    fn add(&mut self, block: u64, count: u32) {
        for (first, n) in self.records.iter_mut().rev().take(MERGE_WINDOW) {
            if *first + u64::from(*n) == block && n.checked_add(count).is_some() {
                *n += count;
                return;
            }
        }
        self.records.push((block, count));
    }

    /// Resumes from the pages that an earlier process of this generation left. Returns their live
    /// records.
    pub(crate) fn recover(&mut self, config: &Config, bytes: &[u8]) -> Vec<(u64, u32)> {
        let pages = decode(config, bytes);
        let Some(newest) = pages.iter().max_by_key(|p| p.number) else {
            return Vec::new();
        };
        self.current = newest.number + 1;
        self.intact = newest.whole;
        self.opened_intact = newest.whole;
        self.needs_write = false;
        let tail = pages
            .iter()
            .map(|p| p.oldest)
            .max()
            .expect("pages is not empty");
        let live: Vec<&JournalPage> = pages.iter().filter(|p| p.number >= tail).collect();
        // The pages stay live until a flush completes, because only then are all their blocks
        // durable in the map.
        self.oldest = live.iter().map(|p| p.number).min().unwrap_or(self.current);
        live.into_iter()
            .flat_map(|p| p.records.iter().copied())
            .collect()
    }

    /// Whether a page is due even without new records. After [`Self::recover`], it means that no
    /// page was found.
    pub(crate) fn needs_write(&self) -> bool {
        self.needs_write
    }

    pub(crate) fn was_intact_at_open(&self) -> bool {
        self.opened_intact
    }

    /// Marks the replica as intact: it has lost nothing, or every loss has been repaired.
    pub(crate) fn set_intact(&mut self) {
        if !self.intact {
            // Start a new page, because both versions of a page must agree on the flag.
            self.begin_page();
            self.intact = true;
            self.needs_write = true;
        }
    }

    /// Queues records for the blocks that a request has just allocated.
    pub(crate) fn queue(&mut self, id: u64, fresh: Vec<(u64, u32)>) {
        self.pending.push_back((id, fresh));
    }

    /// Writes the current page with as many queued records as fit, unless a journal write is in
    /// flight. Returns true if records have met a half-full journal, which then needs a flush.
    ///
    /// The write goes to the slot that the page's previous version does not use, so a torn write
    /// loses no record of an acknowledged request. Records wait while all pages are live, until a
    /// flush frees some (R11).
    pub(crate) fn start_write(
        &mut self,
        config: &Config,
        disk: &mut Disk,
        out: &mut Vec<Output>,
    ) -> bool {
        if self.writing.is_some() || (self.pending.is_empty() && !self.needs_write) {
            return false;
        }
        let mut is_half_full = false;
        let mut ids = Vec::new();
        while let Some((id, fresh)) = self.pending.front() {
            let used = self.current - self.oldest;
            is_half_full |= used >= JOURNAL_PAGES / 2;
            if used >= JOURNAL_PAGES {
                break;
            }
            if self.records.len() + fresh.len() > JOURNAL_RECORDS {
                if !ids.is_empty() {
                    // Write this page's new records before starting another page.
                    break;
                }
                self.begin_page();
                continue;
            }
            ids.push(*id);
            let (_, fresh) = self.pending.pop_front().expect("seen above");
            for (block, count) in fresh {
                self.add(block, count);
            }
        }
        let free = self.current - self.oldest < JOURNAL_PAGES;
        if ids.is_empty() && !(self.needs_write && free) {
            return is_half_full;
        }
        self.needs_write = false;
        self.names_released = false;
        self.writing = Some(ids);
        let version = self.versions;
        self.versions += 1;
        let number = self.current;
        let oldest = self.oldest;

        let page = JournalPage {
            number,
            oldest,
            whole: self.intact,
            records: self.records.clone(),
        };
        let slot = number % JOURNAL_PAGES * 2 + version % 2;
        let mut bytes = BytesMut::with_capacity(PAGE as usize);
        layout::encode_journal(&mut bytes, slot, config.ids.replica, config.era, &page);
        disk.write_meta(
            Io::AllocationJournal,
            disk.layout().journal(slot),
            bytes.freeze(),
            out,
        );
        is_half_full
    }

    /// The write has ended. Returns the requests whose records it held.
    pub(crate) fn written(&mut self) -> Vec<u64> {
        self.writing.take().expect("a journal write is in flight")
    }
}

impl Config {
    /// Whether the journal is enabled. It needs a known page-cache generation.
    pub(crate) fn keeps_allocation_journal(&self) -> bool {
        self.era != [0; 16]
    }
}

/// The valid pages of this page-cache generation, including those that are no longer live.
fn decode(config: &Config, bytes: &[u8]) -> Vec<JournalPage> {
    (0..JOURNAL_SLOTS)
        .zip(bytes.as_chunks::<{ PAGE as usize }>().0)
        .filter_map(|(slot, page)| {
            layout::decode_journal(page, slot, config.ids.replica, config.era)
        })
        // A real page number never gets this high, and incrementing it must not overflow.
        .filter(|page| page.number <= u64::MAX / 2)
        .filter(|page| {
            page.number
                .checked_sub(page.oldest)
                .is_some_and(|n| n < JOURNAL_PAGES)
        })
        .collect()
}
