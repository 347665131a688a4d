//! Assembles a mirror's contents from closed replicas. Each block comes from the first of these
//! that exists:
//!
//! 1. an in-sync replica whose block matches its checksum, preferring the newest as [`rank`] does;
//! 2. a stale replica whose block matches an in-sync replica's checksum;
//! 3. an in-sync replica whose mismatch a crash can explain, preferring the contents that most of
//!    them have (R7).
//!
//! The allocation journal is not used, so writes that were never flushed may be missing, as after a
//! power cut.
//!
//! A replica in layout 6 is read in the view of one layer. Its index says whether a block is in the
//! snapshot area or in the data extent.

use std::cell::OnceCell;
use std::cmp::Reverse;
use std::io;
use std::ops::Range;

use node_store::replica::layout::{MAP_BLOCKS, MapPage};
use node_store::replica::recovery::Located;
use node_store::store::offline::{Label, OfflineReplica};
use proto_base::catalogue::{Catalogue, Layer};
use proto_base::id::Generation;
use proto_base::limits::{BLOCK_SIZE, REGION_BLOCKS};
use proto_frame::frame::{BlockStamp, block_sum};

use super::survey::{Labelled, Standing};

const BLOCK: usize = BLOCK_SIZE as usize;

impl Labelled for OfflineReplica {
    fn label(&self) -> &Label {
        &self.label
    }

    fn has_data(&self) -> bool {
        !self.label.superblock.rebuilt && self.lost_history().is_none()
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
    /// The replicas that decide each block's contents. They are stale if no in-sync replica was
    /// found.
    pub current: Vec<&'a OfflineReplica>,
    others: Vec<&'a OfflineReplica>,
    /// The generations of the layer that is read and of its ancestors, newest first.
    lineage: Vec<(Generation, Generation)>,
    /// The layer takes the writes. The stamps say nothing about a frozen one.
    is_live: bool,
}

impl<'a> Sources<'a> {
    /// The sources of the live volume. `None` if no replica holds data.
    pub fn of(standing: &Standing<'a, OfflineReplica>) -> Option<Self> {
        let all = || standing.in_sync.iter().chain(&standing.stale).copied();
        let newest = all().next()?;
        // A stale replica lags behind the others in one of these numbers (R6).
        let is_current = |replica: &&OfflineReplica| {
            let its = replica.superblock();
            let best = newest.superblock();
            let is_member = standing
                .in_sync
                .iter()
                .any(|member| member.id() == replica.id());
            replica.id() == newest.id()
                || is_member
                    && (!replica.has_lost_superblocks() || newest.has_lost_superblocks())
                    && its.kept_epoch >= best.kept_epoch
                    && its.set.clean.0.saturating_add(1) >= best.set.clean.0
        };
        let (current, others) = all().partition(is_current);
        let catalogues = all().filter_map(|replica| replica.label.catalogue.as_ref());
        let newest = catalogues
            .max_by_key(|catalogue| catalogue.version)
            .cloned()
            .unwrap_or_default();
        Some(Self {
            current,
            others,
            lineage: lineage(&newest, newest.head()),
            is_live: true,
        })
    }

    /// The number of map pages of the largest replica.
    pub fn pages(&self) -> u64 {
        self.current
            .iter()
            .map(|replica| replica.superblock().blocks.div_ceil(MAP_BLOCKS))
            .max()
            .unwrap_or(0)
    }

    /// Calls `found` with the number and contents of each allocated block under one map page, in
    /// ascending order.
    ///
    /// # Errors
    /// The first error of `found`. A replica's read errors only make its blocks unusable.
    pub fn read_page(
        &self,
        page: u64,
        mut found: impl FnMut(u64, Block) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut result = Ok(());
        self.read(
            page * MAP_BLOCKS..(page + 1) * MAP_BLOCKS,
            |block, contents| {
                if let (Ok(()), Some(contents)) = (&result, contents) {
                    result = found(block, contents);
                }
            },
        );
        result
    }
}

#[doc(hidden)]
impl<'a> Sources<'a> {
    /// The sources of a layer of `catalogue`, which is the volume's newest. A frozen layer is read
    /// from the replicas whose watermark covers it, in sync or not (S8). `None` if there is no
    /// source.
    pub fn of_layer(
        standing: &Standing<'a, OfflineReplica>,
        catalogue: &Catalogue,
        layer: &Layer,
    ) -> Option<Self> {
        let lineage = lineage(catalogue, layer);
        if layer.frozen.is_none() {
            return Some(Self {
                lineage,
                ..Self::of(standing)?
            });
        }
        let all = standing.in_sync.iter().chain(&standing.stale).copied();
        let current: Vec<_> = all
            .filter(|replica| catalogue.is_covered(layer, replica.label.watermark()))
            .collect();
        (!current.is_empty()).then_some(Self {
            current,
            others: Vec::new(),
            lineage,
            is_live: false,
        })
    }

    /// Calls `found` for each of these blocks that is not absent, in ascending order. A block of
    /// zeroes has no contents.
    pub fn read(&self, blocks: Range<u64>, mut found: impl FnMut(u64, Option<Block>)) {
        for page in split(blocks, MAP_BLOCKS) {
            let view =
                |replica: &&'a OfflineReplica| View::new(replica, &self.lineage, page.clone());
            let current: Vec<_> = self.current.iter().map(view).collect();
            if current.iter().all(View::is_empty) {
                continue;
            }
            let others: Vec<_> = self.others.iter().map(view).collect();
            for region in split(page.clone(), REGION_BLOCKS) {
                let current: Vec<_> = current
                    .iter()
                    .map(|view| RegionCopy::new(view, region.clone()))
                    .collect();
                let others: Vec<_> = others
                    .iter()
                    .map(|view| RegionCopy::new(view, region.clone()))
                    .collect();
                for block in region.clone() {
                    match choose(block, &current, &others, self.is_live) {
                        Choice::Absent => {}
                        Choice::Zero => found(block, None),
                        Choice::Block(contents) => found(block, Some(contents)),
                    }
                }
            }
        }
    }
}

/// Splits a range at the multiples of `unit`.
fn split(range: Range<u64>, unit: u64) -> impl Iterator<Item = Range<u64>> {
    let units = range.start / unit..range.end.div_ceil(unit);
    units.map(move |at| (at * unit).max(range.start)..((at + 1) * unit).min(range.end))
}

fn lineage(catalogue: &Catalogue, layer: &Layer) -> Vec<(Generation, Generation)> {
    let layers = std::iter::successors(Some(layer), |layer| catalogue.layer(layer.parent?));
    layers
        .flat_map(|layer| layer.generations.iter().rev().copied())
        .collect()
}

/// The layer of a replica's own catalogue that has the contents of a lineage. That catalogue may be
/// older than the volume's, and the replica then has no write of the generations that it does not
/// know (S1).
fn own_layer(own: &Catalogue, lineage: &[(Generation, Generation)]) -> Option<Generation> {
    let known = own.head().id();
    let (_, last) = lineage.iter().find(|(first, _)| *first <= known)?;
    own.layer_of(known.min(*last)).map(Layer::id)
}

/// What a replica says about a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Entry {
    Absent,
    Zero,
    Checksum(u32),
    Unverified,
    Bad,
}

impl Entry {
    fn of(map: Option<&MapPage>, block: u64) -> Self {
        let at = (block % MAP_BLOCKS) as usize;
        match map {
            Some(map) if map.is_disowned(at) => Self::Bad,
            Some(map) if map.is_unverified(at) => Self::Unverified,
            Some(map) if map.is_allocated(at) => Self::Checksum(map.sums[at]),
            Some(map) if map.explicit_zero[at / 64] >> (at % 64) & 1 == 1 => Self::Zero,
            _ => Self::Absent,
        }
    }
}

/// One replica's blocks under one map page, in the view of a layer.
struct View<'a> {
    replica: &'a OfflineReplica,
    first: u64,
    map: Option<Box<MapPage>>,
    /// From the block `first`. It is empty if all blocks are in the data extent.
    located: Vec<Located>,
}

impl<'a> View<'a> {
    fn new(
        replica: &'a OfflineReplica,
        lineage: &[(Generation, Generation)],
        blocks: Range<u64>,
    ) -> Self {
        let mut located = Vec::new();
        if replica.label.superblock.history.is_some() {
            let layer = replica
                .label
                .catalogue
                .as_ref()
                .and_then(|own| own_layer(own, lineage));
            let found = layer.and_then(|layer| replica.locate(blocks.clone(), layer).ok());
            // A damaged index makes blocks bad, never absent (S12).
            located = found.unwrap_or_else(|| blocks.clone().map(|_| Located::Bad).collect());
        }
        Self {
            replica,
            first: blocks.start,
            map: replica.map_page(blocks.start / MAP_BLOCKS),
            located,
        }
    }

    fn is_empty(&self) -> bool {
        self.map.is_none()
            && self
                .located
                .iter()
                .all(|place| matches!(place, Located::Home | Located::Absent))
    }

    fn place(&self, block: u64) -> &Located {
        self.located
            .get((block - self.first) as usize)
            .unwrap_or(&Located::Home)
    }

    fn stamp(&self, block: u64) -> Option<BlockStamp> {
        self.replica.stamp_of(block, self.map.as_deref())
    }

    fn entry(&self, block: u64) -> Entry {
        match self.place(block) {
            Located::Home => Entry::of(self.map.as_deref(), block),
            Located::Absent => Entry::Absent,
            Located::Zero => Entry::Zero,
            Located::Bad => Entry::Bad,
            Located::Area { checksum, .. } => Entry::Checksum(*checksum),
        }
    }
}

/// One replica's data in a part of a region, read when it is first needed. An unreadable block is
/// empty.
struct RegionCopy<'a> {
    view: &'a View<'a>,
    blocks: Range<u64>,
    /// The data extent in one piece, or block by block if a read failed.
    home: OnceCell<Result<Vec<u8>, Vec<Vec<u8>>>>,
    area: Vec<OnceCell<Vec<u8>>>,
}

impl<'a> RegionCopy<'a> {
    fn new(view: &'a View<'a>, blocks: Range<u64>) -> Self {
        Self {
            view,
            area: blocks.clone().map(|_| OnceCell::new()).collect(),
            blocks,
            home: OnceCell::new(),
        }
    }

    fn block(&self, block: u64) -> Option<&[u8]> {
        let replica = self.view.replica;
        let Range { start, end } = self.blocks.clone();
        let i = (block - start) as usize;
        if let Located::Area { offset, .. } = self.view.place(block) {
            return self.area[i]
                .get_or_init(|| replica.read_area(*offset).unwrap_or_default())
                .get(..BLOCK);
        }
        let singly = |_| {
            (start..end)
                .map(|at| replica.read_blocks(at, 1).unwrap_or_default())
                .collect()
        };
        match self
            .home
            .get_or_init(|| replica.read_blocks(start, end - start).map_err(singly))
        {
            Ok(whole) => whole.get(i * BLOCK..(i + 1) * BLOCK),
            Err(blocks) => blocks[i].get(..BLOCK),
        }
    }

    fn matching(&self, block: u64, sum: u32) -> Option<&[u8]> {
        self.block(block).filter(|bytes| block_sum(bytes) == sum)
    }

    /// Whether a crash can explain that the block matches no checksum.
    fn may_be_torn(&self, block: u64) -> bool {
        match self.view.entry(block) {
            Entry::Checksum(_) => self.view.replica.may_be_torn(block),
            entry => entry == Entry::Unverified,
        }
    }
}

enum Choice<'a> {
    Absent,
    Zero,
    Block(Block<'a>),
}

/// Orders the replicas' entries of one block, best first, as a take-over does (R7). An entry loses
/// against the exact stamp of a later write, and a hole loses against data unless it is later. Then
/// the majority decides, and then the later stamp. Stamps count only if all replicas have them.
fn rank(mut copies: Vec<(Entry, Option<BlockStamp>)>) -> Vec<Entry> {
    copies.retain(|(entry, _)| !matches!(entry, Entry::Unverified | Entry::Bad));
    let has_stamps = copies.iter().all(|(_, stamp)| stamp.is_some());
    let with_stamp = |(entry, stamp): (Entry, Option<BlockStamp>)| {
        (entry, stamp.filter(|_| has_stamps).unwrap_or_default())
    };
    let copies: Vec<_> = copies.into_iter().map(with_stamp).collect();
    let has_data = |entry| matches!(entry, Entry::Checksum(_));
    let mut ranked = copies.clone();
    ranked.sort_by_key(|&(entry, own)| {
        let rivals = || copies.iter().filter(move |rival| rival.0 != entry);
        let is_outdated = rivals().any(|(_, its)| its.is_exact && its.stamp > own.stamp);
        let is_unproven_hole = has_stamps
            && !has_data(entry)
            && rivals().any(|(rival, its)| has_data(*rival) && its.stamp >= own.stamp);
        (
            is_outdated,
            is_unproven_hole,
            rivals().count(),
            Reverse(own.stamp),
        )
    });
    ranked.into_iter().map(|(entry, _)| entry).collect()
}

fn choose<'a>(
    block: u64,
    current: &'a [RegionCopy],
    others: &'a [RegionCopy],
    is_live: bool,
) -> Choice<'a> {
    let entry_and_stamp = |copy: &RegionCopy| {
        let stamp = copy.view.stamp(block).filter(|_| is_live);
        (copy.view.entry(block), stamp)
    };
    for entry in rank(current.iter().map(entry_and_stamp).collect()) {
        let sum = match entry {
            Entry::Absent => return Choice::Absent,
            Entry::Zero => return Choice::Zero,
            Entry::Checksum(sum) => sum,
            Entry::Unverified | Entry::Bad => continue,
        };
        if let Some(bytes) = current
            .iter()
            .chain(others)
            .find_map(|copy| copy.matching(block, sum))
        {
            return Choice::Block(Block::Verified(bytes));
        }
    }
    let copies: Vec<_> = current
        .iter()
        .filter(|copy| copy.may_be_torn(block))
        .filter_map(|copy| copy.block(block))
        .collect();
    let majority = copies
        .iter()
        .min_by_key(|bytes| Reverse(copies.iter().filter(|other| other == bytes).count()));
    Choice::Block(majority.map_or(Block::Bad, |bytes| Block::Unverified(bytes)))
}

#[cfg(test)]
mod tests {
    use proto_base::catalogue::Snapshot;
    use proto_base::id::Epoch;
    use proto_frame::frame::Stamp;

    use super::*;

    const OLD: Entry = Entry::Checksum(1);
    const NEW: Entry = Entry::Checksum(2);

    fn stamped(entry: Entry, number: u64, is_exact: bool) -> (Entry, Option<BlockStamp>) {
        let epoch = Epoch(1);
        let stamp = Stamp { epoch, number };
        (entry, Some(BlockStamp { stamp, is_exact }))
    }

    #[test]
    fn only_an_exact_stamp_outweighs_the_majority_and_a_bound_breaks_a_tie() {
        let old = stamped(OLD, 5, true);
        assert_eq!(rank(vec![old, old, stamped(NEW, 6, true)])[0], NEW);
        assert_eq!(rank(vec![stamped(NEW, 6, false), old, old])[0], OLD);
        assert_eq!(rank(vec![old, stamped(NEW, 6, false)])[0], NEW);
    }

    #[test]
    fn a_replica_without_stamps_does_not_look_older() {
        let copies = vec![stamped(OLD, 6, true), (NEW, None), (NEW, None)];
        assert_eq!(rank(copies)[0], NEW);
    }

    #[test]
    fn a_hole_wins_only_with_a_later_stamp() {
        let hole = |number| stamped(Entry::Absent, number, false);
        let data = stamped(OLD, 5, false);
        assert_eq!(rank(vec![hole(0), hole(0), data])[0], OLD);
        assert_eq!(rank(vec![data, hole(6)])[0], Entry::Absent);
    }

    #[test]
    fn a_replica_with_an_older_catalogue_is_read_in_the_matching_layer() {
        let mut newest = Catalogue::default();
        for _ in 0..2 {
            newest.begin_snapshot(Snapshot::default(), Epoch(1), None);
            newest.complete();
        }
        let older = newest.clone();
        let head_in =
            |own: &Catalogue, newest: &Catalogue| own_layer(own, &lineage(newest, newest.head()));
        assert_eq!(head_in(&Catalogue::default(), &newest), Some(Generation(0)));

        newest.roll_back(Generation(1), Snapshot::default());
        newest.complete();
        assert_eq!(
            head_in(&older, &newest),
            Some(Generation(1)),
            "it has missed the rollback"
        );
        assert_eq!(head_in(&newest, &newest), Some(Generation(3)));

        for layer in [2, 1, 0] {
            newest.delete(Generation(layer));
        }
        assert_eq!(
            head_in(&older, &newest),
            Some(Generation(1)),
            "the abandoned branch stays hidden"
        );
    }
}
