//! The area's journal: the changes of the index since its last checkpoint.
//!
//! A record is written after its data, and a write is answered after its record, so a killed
//! process loses nothing. A flush writes the remaining records and syncs the area once. Each page
//! is written once, to a ring, and says which earlier pages were durable by then, as does each
//! superblock. Opening trusts the records of those pages, and verifies the data of all later ones.
//!
//! Each page also repeats the last earlier page that has records. A flush ends with an empty page, and
//! nothing calls the last synced page durable. One damaged page thus costs no flushed record.

use std::collections::VecDeque;

use proto_base::assert_rule;
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::Stamp;

use crate::replica::format::area::{
    JOURNAL_RECORDS, JournalPage, ROOT_SLOTS, Records, Root, Version,
};
use crate::replica::format::layout::PAGE;
use crate::replica::io::disk::{Disk, HistoryIo, Io};
use crate::replica::io::{DiskIo, FileKind, Output};

/// Most pages in one disk write. Changes wait while more are queued (R11).
const MAX_QUEUED_PAGES: usize = 128;

/// A request that waits until all pages below `end` are written.
#[derive(Debug)]
struct Waiter {
    id: u64,
    end: u64,
}

#[derive(Debug)]
pub(super) struct AreaJournal {
    /// All pages below this number have been written, and so many more are being written.
    written: u64,
    writing: u64,
    /// Complete pages that follow those, and then the page that takes new records.
    queued: VecDeque<Records>,
    filling: Records,
    /// The last submitted page that has records, and whether an empty one has followed it.
    previous: Records,
    ends_empty: bool,
    /// All pages below this number are durable.
    synced: u64,
    waiters: VecDeque<Waiter>,
    sync: Option<Sync>,
}

/// The sync of a flush pass.
#[derive(Clone, Copy, Debug)]
enum Sync {
    /// It starts when the pages below this number are written.
    Wanted(u64),
    Running(u64),
}

impl AreaJournal {
    pub fn new(next: u64) -> Self {
        let queued = VecDeque::new();
        let waiters = VecDeque::new();
        Self {
            written: next,
            writing: 0,
            queued,
            filling: Records::default(),
            previous: Records::default(),
            ends_empty: true,
            synced: next,
            waiters,
            sync: None,
        }
    }

    /// The number after the last page that has been begun.
    pub fn end(&self) -> u64 {
        self.written
            + self.writing
            + self.queued.len() as u64
            + u64::from(!self.filling.versions.is_empty())
    }

    /// Each page below this number is durable, and so is its successor, which restores it.
    pub fn restorable(&self) -> u64 {
        self.synced.saturating_sub(1)
    }

    pub fn is_idle(&self) -> bool {
        self.writing == 0 && self.waiters.is_empty() && self.sync.is_none()
    }

    pub fn has_backlog(&self) -> bool {
        self.queued.len() >= MAX_QUEUED_PAGES
    }

    pub fn record(&mut self, record: Version, stamp: Stamp) {
        self.filling.versions.push(record);
        if !mutant::is(Mutant::VersionUnstamped) {
            self.filling.stamp = self.filling.stamp.max(stamp);
        }
        if self.filling.versions.len() == JOURNAL_RECORDS {
            self.end_page();
        }
    }

    /// Makes later records start a new page, and returns its number.
    pub fn end_page(&mut self) -> u64 {
        if !self.filling.versions.is_empty() {
            self.queued.push_back(std::mem::take(&mut self.filling));
        }
        self.end()
    }

    /// Returns whether the pages below `end` have been written. Otherwise request `id` resumes when
    /// they are.
    pub fn written_or_wait(&mut self, end: u64, id: u64) -> bool {
        if self.written < end {
            self.waiters.push_back(Waiter { id, end });
        }
        self.written >= end
    }

    /// Makes all records and their data durable and restorable. Returns true if they are already.
    pub fn begin_sync(&mut self) -> bool {
        assert_rule!(
            R9,
            self.sync.is_none(),
            "a flush pass begins while the previous one waits for the area"
        );
        self.end_page();
        let is_empty = |page: &Records| page.versions.is_empty();
        let ends_empty = self.queued.back().map_or(self.ends_empty, is_empty);
        if !ends_empty && !mutant::is(Mutant::LastPageNotRepeated) {
            self.queued.push_back(Records::default());
        }
        let end = self.end();
        self.sync = (self.synced < end).then_some(Sync::Wanted(end));
        self.sync.is_none()
    }

    /// Starts the write and the sync that are due. A page waits for a checkpoint while its place in
    /// the ring is needed.
    pub fn advance(&mut self, root: &Root, disk: &mut Disk, out: &mut Vec<Output>) {
        if matches!(self.sync, Some(Sync::Wanted(end)) if self.written >= end) {
            self.sync = Some(Sync::Running(self.written));
            disk.submit(
                Io::History(HistoryIo::FlushSync),
                DiskIo::Sync {
                    file: FileKind::Area,
                    map: false,
                },
                out,
            );
        }
        let ring = u64::from(root.journal_pages);
        let room = (root.tail + ring)
            .saturating_sub(self.written)
            .min(ring - self.written % ring);
        if self.writing > 0 || room == 0 {
            return;
        }
        if !self.waiters.is_empty() {
            self.end_page();
        }
        let count = self.queued.len().min(MAX_QUEUED_PAGES).min(room as usize);
        if count == 0 {
            return;
        }
        let mut bytes = Vec::with_capacity(count * PAGE as usize);
        let synced = self.restorable();
        for (number, records) in (self.written..).zip(self.queued.drain(..count)) {
            let page = JournalPage {
                number,
                synced,
                records,
                previous: std::mem::take(&mut self.previous),
                follows_empty: self.ends_empty,
            };
            page.encode(&mut bytes, root.id);
            self.ends_empty = page.records.versions.is_empty();
            self.previous = if self.ends_empty {
                page.previous
            } else {
                page.records
            };
        }
        self.writing = count as u64;
        let end = self.written + self.writing;
        assert!(
            end <= root.tail + ring,
            "S12: journal page {} overwrites a page that the index lacks",
            end - 1
        );
        let offset = (u64::from(ROOT_SLOTS) + self.written % ring) * PAGE;
        let write = DiskIo::Write {
            file: FileKind::Area,
            offset,
            bytes: bytes.into(),
        };
        disk.submit(Io::History(HistoryIo::Journal), write, out);
    }

    /// The write has ended. Returns the requests to resume.
    pub fn on_written(&mut self) -> Vec<u64> {
        assert!(self.writing > 0, "no write of the journal is running");
        self.written += std::mem::take(&mut self.writing);
        std::iter::from_fn(|| {
            self.waiters
                .pop_front_if(|waiter| waiter.end <= self.written)
        })
        .map(|waiter| waiter.id)
        .collect()
    }

    pub fn on_synced(&mut self) {
        let Some(Sync::Running(covered)) = self.sync.take() else {
            panic!("no sync of the area is running")
        };
        // Opening does not verify the records of the pages that count as durable.
        assert_rule!(
            S12,
            (self.synced..=self.written).contains(&covered),
            "a sync cannot cover journal page {covered}"
        );
        self.synced = covered;
    }
}
