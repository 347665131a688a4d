//! Assembles a mirror's contents from closed replicas. Each block comes from the first of these that exists:
//!
//! 1. an in-sync replica whose block matches its checksum, preferring the checksum that most of them have;
//! 2. a stale replica whose block matches an in-sync replica's checksum;
//! 3. an in-sync replica whose mismatch a crash can explain, preferring the contents that most of them have (R7).
//!
//! The allocation journal is not used, so writes that were never flushed may be missing, as after a power cut.

use std::cell::OnceCell;
use std::cmp::Reverse;
use std::io;

use proto::frame::block_sum;
use proto::limits::{BLOCK_SIZE, REGION_BLOCKS};

use super::survey::{Labelled, Standing};
use crate::replica::layout::{MAP_BLOCKS, MAP_REGIONS, MapPage};
use crate::store::offline::{Label, OfflineReplica};

const BLOCK: usize = BLOCK_SIZE as usize;

impl Labelled for OfflineReplica {
    fn label(&self) -> &Label {
        &self.label
    }
}

/// A block that is not simply unallocated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Block<'a> {
    Verified(&'a [u8]),
    /// It matches no checksum, but was being written when the replicas stopped.
    Unverified(&'a [u8]),
    /// No replica has usable contents.
    Bad,
}

/// The replicas that a mirror is read from.
#[derive(Debug)]
pub struct Sources<'a> {
    /// The replicas that decide each block's contents. They are stale if no in-sync replica was found.
    pub current: Vec<&'a OfflineReplica>,
    others: Vec<&'a OfflineReplica>,
}

impl<'a> Sources<'a> {
    /// `None` if no replica holds data.
    pub fn of(standing: &Standing<'a, OfflineReplica>) -> Option<Self> {
        let all = || standing.in_sync.iter().chain(&standing.stale).copied();
        let newest = all().next()?;
        // A stale replica lags behind the others in one of these numbers (R6).
        let is_current = |replica: &&OfflineReplica| {
            let (its, best) = (replica.superblock(), newest.superblock());
            let is_member = standing.in_sync.iter().any(|member| member.id() == replica.id());
            replica.id() == newest.id()
                || is_member
                    && its.kept_epoch >= best.kept_epoch
                    && its.set.clean.0.saturating_add(1) >= best.set.clean.0
        };
        let (current, others) = all().partition(is_current);
        Some(Self { current, others })
    }

    /// The number of map pages of the largest replica.
    pub fn pages(&self) -> u64 {
        self.current.iter().map(|replica| replica.superblock().blocks.div_ceil(MAP_BLOCKS)).max().unwrap_or(0)
    }

    /// Calls `found` with the number and contents of each allocated block under one map page, in ascending order.
    ///
    /// # Errors
    /// The first error of `found`. A replica's read errors only make its blocks unusable.
    pub fn read_page(&self, page: u64, mut found: impl FnMut(u64, Block) -> io::Result<()>) -> io::Result<()> {
        let maps: Vec<_> = self.current.iter().map(|replica| replica.map_page(page)).collect();
        if maps.iter().all(Option::is_none) {
            return Ok(());
        }
        for region in page * MAP_REGIONS..(page + 1) * MAP_REGIONS {
            let copy = |replica| RegionCopy { replica, region, blocks: OnceCell::new() };
            let current: Vec<_> = self.current.iter().copied().map(copy).collect();
            let others: Vec<_> = self.others.iter().copied().map(copy).collect();
            for block in region * REGION_BLOCKS..(region + 1) * REGION_BLOCKS {
                let entries: Vec<_> = maps.iter().map(|map| Entry::of(map.as_deref(), block)).collect();
                if let Some(contents) = choose((block % REGION_BLOCKS) as usize, &entries, &current, &others) {
                    found(block, contents)?;
                }
            }
        }
        Ok(())
    }
}

/// What a replica's block map says about a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Entry {
    Unallocated,
    Checksum(u32),
    Unverified,
    Bad,
}

impl Entry {
    fn of(map: Option<&MapPage>, block: u64) -> Self {
        let at = (block % MAP_BLOCKS) as usize;
        match map.filter(|map| map.is_allocated(at)) {
            None => Self::Unallocated,
            Some(map) if map.is_disowned(at) => Self::Bad,
            Some(map) if map.is_unverified(at) => Self::Unverified,
            Some(map) => Self::Checksum(map.sums[at]),
        }
    }
}

/// One replica's data in a region, read when it is first needed.
struct RegionCopy<'a> {
    replica: &'a OfflineReplica,
    region: u64,
    /// The region in one piece, or block by block if a read failed. An unreadable block is empty.
    blocks: OnceCell<Result<Vec<u8>, Vec<Vec<u8>>>>,
}

impl RegionCopy<'_> {
    fn block(&self, i: usize) -> Option<&[u8]> {
        let first = self.region * REGION_BLOCKS;
        let singly =
            |_| (first..first + REGION_BLOCKS).map(|at| self.replica.read_blocks(at, 1).unwrap_or_default()).collect();
        match self.blocks.get_or_init(|| self.replica.read_blocks(first, REGION_BLOCKS).map_err(singly)) {
            Ok(whole) => whole.get(i * BLOCK..(i + 1) * BLOCK),
            Err(blocks) => blocks[i].get(..BLOCK),
        }
    }

    fn matching(&self, i: usize, entry: Entry) -> Option<&[u8]> {
        let Entry::Checksum(sum) = entry else { return None };
        self.block(i).filter(|bytes| block_sum(bytes) == sum)
    }
}

/// The contents of block `i` of a region; `None` if it reads as zeroes. `entries` belong to `current`.
fn choose<'a>(i: usize, entries: &[Entry], current: &'a [RegionCopy], others: &'a [RegionCopy]) -> Option<Block<'a>> {
    let mut ranked = entries.to_vec();
    ranked.sort_by_key(|entry| Reverse(entries.iter().filter(|other| *other == entry).count()));
    ranked.dedup();
    for entry in ranked {
        if entry == Entry::Unallocated {
            return None;
        }
        if let Some(bytes) = current.iter().chain(others).find_map(|copy| copy.matching(i, entry)) {
            return Some(Block::Verified(bytes));
        }
    }
    let is_explained = |(copy, entry): &(&RegionCopy, &Entry)| match entry {
        Entry::Checksum(_) => copy.replica.is_dirty(copy.region),
        entry => **entry == Entry::Unverified,
    };
    let copies: Vec<_> =
        current.iter().zip(entries).filter(is_explained).filter_map(|(copy, _)| copy.block(i)).collect();
    let majority = copies.iter().min_by_key(|bytes| Reverse(copies.iter().filter(|other| other == bytes).count()));
    Some(majority.map_or(Block::Bad, |bytes| Block::Unverified(bytes)))
}
