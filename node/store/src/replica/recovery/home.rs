//! Loads a replica's bitmaps and its write log, in every layout. It only reads.

use std::ops::Range;

use bytes::Bytes;
use proto_base::limits::BLOCK_SIZE;
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::block_sum;

use super::storage::{PIECE_PAGES, Storage, read};
use crate::replica::dirty::DirtyLog;
use crate::replica::dirty::recent::Recent;
use crate::replica::format::layout::{BITMAP_BITS, Layout, MAP_REGIONS, PAGE, PageKind};
use crate::replica::format::legacy::log_record::{LogContents, LogReader};
use crate::replica::format::log_layout::{LOG_PAGES, PAGE_BYTES, is_segment_page};
use crate::replica::format::segment::{self, SegmentContents};
use crate::replica::format::superblock::Superblock;
use crate::replica::format::{LayoutKind, PageCodec};
use crate::replica::io::bitset::Run;
use crate::replica::io::{DiskError, FileKind, OpenError};
use crate::replica::map::page_versions::PageVersions;

/// What a replica is loaded for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A core opens it, after a clean stop or not.
    Serve { has_stopped: bool },
    /// The offline reader takes whatever can still be read.
    Salvage,
}

/// What a write log holds.
#[derive(Debug)]
pub(crate) enum StoredLog {
    /// The layout has no log, or the log of layout 5 has no record.
    None,
    Layout5(LogContents),
    Layout7(Box<Layout7Log>),
}

#[derive(Debug)]
pub(crate) struct Layout7Log {
    pub(crate) contents: SegmentContents,
    pub(crate) versions: PageVersions,
    pub(crate) recent: Recent,
    /// A page could not be read, and was taken for damaged.
    pub(super) has_unread_page: bool,
}

impl StoredLog {
    /// The blocks whose dirty bits the records stand for (W8).
    pub(crate) fn dirty_blocks(&self) -> Vec<u64> {
        match self {
            Self::None => Vec::new(),
            Self::Layout5(contents) => contents.blocks.keys().copied().collect(),
            Self::Layout7(log) => log.contents.dirty_blocks().collect(),
        }
    }

    /// Whether the replay allocates this block, whatever the block map says.
    pub(super) fn allocates(&self, block: u64) -> bool {
        match self {
            Self::None => false,
            Self::Layout5(contents) => contents.blocks.contains_key(&block),
            Self::Layout7(log) => {
                log.contents.blocks.contains_key(&block)
                    || log.contents.checksums.contains_key(&block)
            }
        }
    }

    /// Whether a durable record is missing, so that unknown blocks have lost writes (W6).
    pub(super) fn has_lost_writes(&self) -> bool {
        match self {
            Self::None => false,
            Self::Layout5(contents) => contents.has_lost_writes,
            Self::Layout7(log) => log.contents.has_lost_writes,
        }
    }
}

/// Loads both bitmaps into `dirty`. Returns the write log, and the number of damaged bitmap pages.
pub(super) async fn load(
    storage: &Storage,
    superblock: &Superblock,
    dirty: &mut DirtyLog,
    purpose: Purpose,
) -> Result<(StoredLog, u32), OpenError> {
    let mut loader = Loader {
        storage,
        layout: Layout::new(superblock.blocks),
        codec: superblock.codec(),
        dirty,
        purpose,
    };
    let damaged = loader.read_bitmaps().await;
    // The offline reader compares no region, so it can judge each map page when it reads that page.
    if purpose != Purpose::Salvage {
        for (kind, index) in damaged.iter().rev() {
            if *kind == PageKind::Presence {
                loader.probe_map_pages(*index).await;
            }
        }
    }
    let log = match superblock.layout_kind() {
        LayoutKind::V3 | LayoutKind::V4 => Ok(StoredLog::None),
        LayoutKind::V5 => loader.read_layout_5_log().await,
        LayoutKind::V7 => loader.read_layout_7_log().await,
    };
    // The log may hold the only copy of acknowledged writes, so the replica stays closed while the
    // log is unreadable (R12).
    let file = FileKind::Log;
    let log = log.map_err(|error| OpenError::Disk { file, error })?;
    Ok((log, damaged.len() as u32))
}

/// Splits pages into the runs of single disk operations.
fn pieces(pages: Range<u64>) -> Vec<Run> {
    let piece = |first| Run {
        first,
        count: PIECE_PAGES.min(pages.end - first),
    };
    let firsts = pages.clone().step_by(PIECE_PAGES as usize);
    firsts.map(piece).collect()
}

/// The runs of bitmap pages, counting dirty pages and then presence pages. A container stores the two
/// bitmaps apart, so that each can grow.
pub(super) fn bitmap_pieces(layout: &Layout, codec: PageCodec) -> Vec<Run> {
    let presence = layout.dirty_pages;
    let end = presence + layout.presence_pages;
    if codec.format.has_old_contents() {
        [pieces(0..presence), pieces(presence..end)].concat()
    } else {
        pieces(0..end)
    }
}

/// The bitmap and the index of a page in such a run.
pub(super) fn bitmap_page(layout: &Layout, page: u64) -> (PageKind, u64) {
    match page.checked_sub(layout.dirty_pages) {
        None => (PageKind::Dirty, page),
        Some(index) => (PageKind::Presence, index),
    }
}

struct Loader<'a> {
    storage: &'a Storage,
    layout: Layout,
    codec: PageCodec,
    dirty: &'a mut DirtyLog,
    purpose: Purpose,
}

impl Loader<'_> {
    /// Returns the pages that are damaged or stay unreadable. All their bits count as set (R5).
    async fn read_bitmaps(&mut self) -> Vec<(PageKind, u64)> {
        let layout = self.layout;
        let read_run = |run: Run| read(FileKind::Meta, layout.dirty(run.first), run.count);
        let mut batch = self.storage.batch();
        for run in bitmap_pieces(&layout, self.codec) {
            // A container retries even a single page: without its presence page, all unwritten space
            // becomes bad.
            let may_retry = run.count > 1 || self.codec.format.has_old_contents();
            batch.submit(read_run(run), (run, may_retry));
        }
        let mut damaged = Vec::new();
        while let Some(((run, may_retry), outcome)) = batch.next().await {
            let pages = run.first..run.first + run.count;
            if outcome.is_err() && may_retry {
                // The pages are retried one by one, so that a bad page does not hide its neighbours.
                for single in pages.map(|first| Run { first, count: 1 }) {
                    batch.submit(read_run(single), (single, false));
                }
                continue;
            }
            let bytes = outcome.unwrap_or_else(|_| vec![0; PAGE_BYTES]);
            for (page, bytes) in pages.zip(bytes.as_chunks::<PAGE_BYTES>().0) {
                let (kind, index) = bitmap_page(&layout, page);
                if !self.dirty.load(&self.codec, bytes, kind, index) {
                    damaged.push((kind, index));
                }
            }
        }
        damaged
    }

    /// Checks the map pages under a damaged presence page. An invalid one may itself have been lost, so
    /// its regions become dirty and suspect, and its blocks become unverified when it is loaded (R10).
    ///
    /// The pages may total 126 MiB, so one run is read at a time.
    async fn probe_map_pages(&mut self, presence_page: u64) {
        let start = presence_page * BITMAP_BITS;
        let end = (start + BITMAP_BITS).min(self.layout.map_pages);
        for Run { first, count } in pieces(start..end).into_iter().rev() {
            let io = read(FileKind::Meta, self.layout.map(first), count);
            let outcome = self.storage.one(io).await;
            let bytes = outcome.unwrap_or_else(|_| vec![0; (count * PAGE) as usize]);
            for (page, bytes) in (first..).zip(bytes.as_chunks::<PAGE_BYTES>().0) {
                let (_, is_damaged) = self.codec.decode_map(bytes, page);
                let regions = (page * MAP_REGIONS..self.layout.regions).zip(is_damaged);
                let damaged = regions.filter(|(_, is_damaged)| *is_damaged);
                self.dirty.mark_suspect(damaged.map(|(region, _)| region));
            }
        }
    }

    async fn read_layout_5_log(&self) -> Result<StoredLog, DiskError> {
        let mut reader = LogReader::new(self.codec.format.id(), self.layout.blocks);
        while let Some((offset, len)) = reader.next_read() {
            let io = read(FileKind::Log, offset, u64::from(len) / PAGE);
            reader.feed(&self.storage.one(io).await?.into());
        }
        if !reader.has_records() {
            return Ok(StoredLog::None);
        }
        Ok(StoredLog::Layout5(reader.finish()))
    }

    async fn read_layout_7_log(&mut self) -> Result<StoredLog, DiskError> {
        let (mut pages, has_unread_page) = self.read_log_pages().await?;
        let contents = self.read_segments(&mut pages).await;
        let page = |at: u64| pages[at as usize].clone();
        let versions = PageVersions::load(&self.layout, &self.codec, page);
        // A map page with a version has been durable, so the disk has lost the write of its presence
        // bit if that is clear (W7).
        for page in versions.known_pages() {
            if !self.dirty.has_map_page(page) {
                self.dirty.mark_present(page);
            }
        }
        let format_id = self.codec.format.id();
        Ok(StoredLog::Layout7(Box::new(Layout7Log {
            recent: Recent::load(format_id, &contents, page),
            contents,
            versions,
            has_unread_page,
        })))
    }

    /// Data that looks torn may have been durable, and may be in place already. That copy then takes
    /// the place of the log's page, so that no older record is replayed over it (W13).
    async fn read_segments(&self, pages: &mut [Bytes]) -> SegmentContents {
        let parse = |pages: &[Bytes]| {
            let page = |at: u64| Some(pages[at as usize].clone());
            segment::read(self.codec.format.id(), &self.layout, page)
        };
        let contents = parse(pages);
        if contents.torn_rewrites.is_empty() || mutant::is(Mutant::ReplayedOverNewer) {
            return contents;
        }
        for torn in contents.torn_rewrites {
            let in_place = read(FileKind::Data, torn.block * BLOCK_SIZE, 1);
            if let Ok(bytes) = self.storage.one(in_place).await
                && block_sum(&bytes) == torn.checksum
            {
                pages[torn.log_page as usize] = bytes.into();
            }
        }
        parse(pages)
    }

    /// Reads the whole log, with zeroes for its unreadable pages. Also returns whether there are any.
    async fn read_log_pages(&self) -> Result<(Vec<Bytes>, bool), DiskError> {
        let may_have_records = self.purpose == Purpose::Serve { has_stopped: false };
        let mut pages = Vec::new();
        let mut has_unread_page = false;
        for Run { first, count } in pieces(0..LOG_PAGES) {
            let whole = read(FileKind::Log, first * PAGE, count);
            if let Ok(bytes) = self.storage.one(whole).await.map(Bytes::from) {
                let chunks = bytes.as_chunks::<PAGE_BYTES>().0.iter();
                pages.extend(chunks.map(|page| bytes.slice_ref(page)));
                continue;
            }
            for page in first..first + count {
                match self.storage.one(read(FileKind::Log, page * PAGE, 1)).await {
                    Ok(bytes) => pages.push(bytes.into()),
                    // The page may hold the last record, whose loss nothing would reveal.
                    Err(error) if may_have_records && is_segment_page(&self.layout, page) => {
                        return Err(error);
                    }
                    Err(_) => {
                        has_unread_page = true;
                        pages.push(Bytes::from_static(&[0; PAGE_BYTES]));
                    }
                }
            }
        }
        Ok((pages, has_unread_page))
    }
}
