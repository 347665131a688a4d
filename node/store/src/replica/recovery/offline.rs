//! The home of a replica that no core has open. It applies the rules of a replay in memory, and never
//! writes.

use std::collections::BTreeMap;

use bytes::Bytes;
use proto_base::limits::{BLOCK_SIZE, REGION_BLOCKS};
use proto_frame::frame::{BlockStamp, KnownSum, Stamp};
use uuid::Uuid;

use super::home::{self, Purpose, StoredLog};
use super::storage::run_offline;
use crate::replica::dirty::DirtyLog;
use crate::replica::flush::unflushed::Expected;
use crate::replica::format::layout::{Layout, MAP_BLOCKS, MapPage};
use crate::replica::format::legacy::log_record::LogReader;
use crate::replica::format::log_layout::{LoggedBlock, PAGE_BYTES, TAIL_PAGES};
use crate::replica::format::superblock::Superblock;
use crate::replica::format::torn::TornBlocks;
use crate::replica::format::{PageCodec, segment};
use crate::replica::io::{DiskError, FileKind, OpenError};
use crate::replica::map::page_versions::PageVersions;

/// Whether a log has a valid tail, which proves layout 7 without a superblock. An interrupted
/// conversion may have left one behind the records of layout 5, and those then count.
pub(crate) fn has_tail(format_id: Uuid, layout: &Layout, log: &Bytes) -> bool {
    let page = |at: u64| log.slice(at as usize * PAGE_BYTES..(at as usize + 1) * PAGE_BYTES);
    let tail = |at| TAIL_PAGES.contains(&at).then(|| page(at));
    let mut old_log = LogReader::new(format_id, layout.blocks);
    old_log.feed(&page(0));
    old_log.next_read().is_none() && segment::read(format_id, layout, tail).tail > 0
}

/// What the bitmaps and the write log say about the data extent and the block map.
#[derive(Debug)]
pub(crate) struct OfflineHome {
    layout: Layout,
    codec: PageCodec,
    dirty: DirtyLog,
    /// The blocks in the write log, which are at least as new as those in place.
    logged: BTreeMap<u64, LoggedBlock>,
    /// The checksum journal, by block (W10).
    journaled: BTreeMap<u64, u32>,
    /// The stamps of the blocks in the log and in the checksum journal (W13).
    stamps: BTreeMap<u64, Stamp>,
    /// The same with the records behind a gap.
    replayed: BTreeMap<u64, Stamp>,
    /// The overwrites that may be unfinished, by block.
    intents: BTreeMap<u64, Expected>,
    /// Only layout 7 has these two.
    versions: Option<PageVersions>,
    torn: Option<TornBlocks>,
    /// The log has lost a durable record, or a page of it is unreadable.
    pub(crate) has_lost_writes: bool,
}

impl OfflineHome {
    /// `read` takes a file, an offset and a length. Only an unreadable log of layout 5 is an error.
    pub(crate) fn load(
        superblock: &Superblock,
        read: &mut impl FnMut(FileKind, u64, u32) -> Result<Vec<u8>, DiskError>,
    ) -> Result<Self, OpenError> {
        let layout = Layout::new(superblock.blocks);
        let mut dirty = DirtyLog::new(&layout);
        let (log, _) = run_offline(read, async |storage| {
            home::load(storage, superblock, &mut dirty, Purpose::Salvage).await
        })?;
        for block in log.dirty_blocks() {
            dirty.mark_dirty(block / REGION_BLOCKS);
        }
        let mut home = Self {
            layout,
            codec: superblock.codec(),
            dirty,
            logged: BTreeMap::new(),
            journaled: BTreeMap::new(),
            stamps: BTreeMap::new(),
            replayed: BTreeMap::new(),
            intents: BTreeMap::new(),
            versions: None,
            torn: superblock.torn.clone(),
            has_lost_writes: log.has_lost_writes(),
        };
        match log {
            StoredLog::None => {}
            StoredLog::Layout5(contents) => home.logged = contents.blocks,
            StoredLog::Layout7(log) => {
                home.logged = log.contents.blocks;
                home.journaled = log.contents.checksums;
                home.stamps = log.contents.stamps;
                home.replayed = log.contents.replayed;
                for intent in log.contents.intents {
                    let expected = home.intents.entry(intent.block).or_default();
                    expected.unanswered.push(intent.checksum);
                    expected.are_intents = true;
                }
                home.versions = Some(log.versions);
                home.has_lost_writes |= log.has_unread_page;
            }
        }
        Ok(home)
    }

    /// Whether a region may have unflushed writes (R5, W8).
    pub(crate) fn is_dirty(&self, region: u64) -> bool {
        region < self.layout.regions && self.dirty.dirty().get(region)
    }

    /// Whether a power cut can explain that the block matches no checksum (W5).
    pub(crate) fn may_be_torn(&self, block: u64) -> bool {
        let is_listed = self.torn.as_ref().is_none_or(|torn| torn.contains(block));
        (is_listed || self.intents.contains_key(&block)) && self.is_dirty(block / REGION_BLOCKS)
    }

    /// The stamp of a block's last write (W13). `map` is its page from [`Self::map_page`].
    pub(crate) fn stamp_of(&self, block: u64, map: Option<&MapPage>) -> BlockStamp {
        let region = (block % MAP_BLOCKS / REGION_BLOCKS) as usize;
        let in_map = map.map(|map| map.stamps[region].of(block));
        let in_log = self.stamps.get(&block).map(|stamp| BlockStamp {
            stamp: *stamp,
            is_exact: self.logged.contains_key(&block),
        });
        in_map.max(in_log).unwrap_or_default()
    }

    /// Puts the logged blocks into `bytes`, which were read from the data extent at block `first`.
    pub(crate) fn apply_log(&self, first: u64, bytes: &mut [u8]) {
        let end = first + bytes.len() as u64 / BLOCK_SIZE;
        for (block, logged) in self.logged.range(first..end) {
            let offset = ((block - first) * BLOCK_SIZE) as usize;
            bytes[offset..][..logged.data.len()].copy_from_slice(&logged.data);
        }
    }

    /// A map page as a replay would leave it, or `None` if all its blocks are unallocated. `stored`
    /// reads the page, and `checksum_of` the data of a block.
    pub(crate) fn map_page(
        &self,
        index: u64,
        stored: impl FnOnce() -> Vec<u8>,
        checksum_of: impl Fn(u64) -> Option<u32>,
    ) -> Option<Box<MapPage>> {
        if index >= self.layout.map_pages {
            return None;
        }
        let first = index * MAP_BLOCKS;
        let blocks = first..first + MAP_BLOCKS;
        let mut journaled = self.journaled.range(blocks.clone()).peekable();
        let mut logged = self.logged.range(blocks.clone()).peekable();
        let mut map = if self.dirty.has_map_page(index) {
            self.decode_map(&stored(), index)
        } else if journaled.peek().is_some() || logged.peek().is_some() {
            MapPage::empty()
        } else {
            return None;
        };
        for (block, stamp) in self.replayed.range(blocks.clone()) {
            map.stamps[((block - first) / REGION_BLOCKS) as usize].forget_after(*block, *stamp);
        }
        // The checksum journal is older than the records (W10).
        for (block, checksum) in journaled {
            map.set((block - first) as usize, *checksum);
        }
        // An intent counts if it is newer than the stored checksum, and the data matches it (W5).
        for (block, expected) in self.intents.range(blocks) {
            let at = (block - first) as usize;
            if !map.is_allocated(at) || map.is_marked_bad(at) {
                continue;
            }
            let stored = if map.is_unverified(at) {
                KnownSum::Lost
            } else {
                KnownSum::Is(map.sums[at])
            };
            if let Some(actual) = checksum_of(*block)
                && expected.allows(actual, stored)
            {
                map.set(at, actual);
            }
        }
        for (block, logged) in logged {
            map.set((block - first) as usize, logged.sum);
        }
        for at in (self.layout.blocks - first) as usize..map.sums.len() {
            map.clear(at);
        }
        Some(map)
    }

    /// An outdated page counts as lost (W7).
    fn decode_map(&self, bytes: &[u8], index: u64) -> Box<MapPage> {
        let version = self.codec.map_version(bytes, index);
        let is_outdated = (self.versions.as_ref().zip(version))
            .is_some_and(|(versions, version)| versions.is_outdated(index, version));
        let bytes = if is_outdated { &[] } else { bytes };
        self.codec.decode_map(bytes, index).0
    }
}
