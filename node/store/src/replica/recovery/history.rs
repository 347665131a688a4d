//! Loads a replica's catalogue and snapshot area. It only reads.
//!
//! Whatever is missing, outdated or corrupted in both of its copies makes the whole history lost: a gap
//! in the index would uncover older versions (S12).

use std::collections::{BTreeMap, BTreeSet};

use proto_base::catalogue::Catalogue;
use proto_base::limits::REGION_BLOCKS;
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::{Stamp, block_sum};
use uuid::Uuid;

use super::storage::{Storage, read};
use crate::replica::format::area::{
    self, CATALOGUE_COPY_BYTES, DEPTH, FANOUT, JournalPage, Pointer, ROOT_SLOTS, Root, Version,
};
use crate::replica::format::layout::PAGE;
use crate::replica::format::superblock::{HistoryMark, Superblock};
use crate::replica::history::index::Index;
use crate::replica::history::space::Space;
use crate::replica::history::{Area, Loaded};
use crate::replica::io::{DiskError, DiskIo, FileKind};

/// Most reads at a time, and most pages in one.
const BATCH: usize = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum LoadError {
    #[error("its {0} is missing, outdated or corrupted")]
    Lost(&'static str),
    /// The history may be intact.
    #[error("its {0} is unreadable")]
    Unreadable(FileKind),
}

const INDEX_LOST: LoadError = LoadError::Lost("snapshot index");
const JOURNAL_LOST: LoadError = LoadError::Lost("snapshot journal");

/// A record of the area journal.
struct Record {
    version: Version,
    page: u64,
    stamp: Stamp,
    /// No page calls the record durable, so its data must be compared with its checksum.
    is_unverified: bool,
}

/// `mark` says what the superblock expects to find.
pub(super) async fn load(
    storage: &Storage,
    superblock: &Superblock,
    mark: HistoryMark,
) -> Result<Loaded, LoadError> {
    let (catalogue, outdated_copy) = read_catalogue(storage, superblock.format.id(), mark).await?;
    let mut loaded = Loaded {
        catalogue,
        outdated_copy,
        area: None,
        dropped: BTreeSet::new(),
        journaled: BTreeSet::new(),
    };
    if mark.area == 0 {
        return Ok(loaded);
    }

    let (root, are_roots_equal) = read_roots(storage, mark).await?;
    let mut pages = read_journal(storage, root).await?;
    // Pages behind a gap must never be taken for newer ones after another crash, so the numbers skip a
    // whole ring. That also makes a checkpoint come first, which rewrites both roots.
    let ring = u64::from(root.journal_pages);
    let next_page = match pages.last_key_value() {
        Some((last, _)) => last + 1 + ring,
        None if are_roots_equal => root.tail,
        None => root.tail + ring,
    };

    let is_inside = |version: &Version| u64::from(version.block) < superblock.blocks;
    let region_of = |version: &Version| u64::from(version.block) / REGION_BLOCKS;
    let records = take_records(&mut pages, root, mark)?;
    if !records.iter().all(|record| is_inside(&record.version)) {
        return Err(JOURNAL_LOST);
    }
    if !mutant::is(Mutant::AreaRecordsUnmarked) {
        loaded.journaled = records.iter().map(|it| region_of(&it.version)).collect();
    }
    // A power cut may have left pages behind a gap, and records without their data. Neither was
    // flushed, so their blocks keep the previous version.
    let (records, torn) = verify_records(storage, records).await?;
    let behind_gap = pages.values().flat_map(|page| &page.records.versions);
    let dropped = behind_gap.chain(torn.iter().map(|record| &record.version));
    loaded.dropped = dropped.filter(|it| is_inside(it)).map(region_of).collect();
    // The last record of each block and generation counts.
    let versions = records.iter().map(|record| record.version);
    let changes: BTreeMap<u64, Version> = versions.map(|it| (it.key(), it)).collect();

    // The area may have grown since its checkpoint.
    let with_data = changes.values().filter(|change| change.has_data());
    let slots = with_data.map(|it| it.slot + 1).fold(root.slots, u32::max);
    let limits = storage.area_limits();
    let mut reader = IndexReader::new(storage);
    let mut index = Index::new(reader.read_directory(root).await?, limits.leaf_versions);
    // The slots that nothing claims are free, so the area needs no stored bitmap.
    let mut space = Space::new(limits.chunk_slots, slots);
    let fixed_slots = 0..ROOT_SLOTS + root.journal_pages;
    if !(fixed_slots.chain(index.page_slots())).all(|slot| space.claim(slot)) {
        return Err(INDEX_LOST);
    }
    let data_slots = reader
        .scan_leaves(&mut index, &mut space, is_inside)
        .await?;

    let blocks = changes.values().map(|change| u64::from(change.block));
    let mut changed_leaves = BTreeMap::new();
    for block in blocks {
        changed_leaves.extend(index.missing(&(block..block + 1)));
    }
    let mut area = Area::new(limits, root, index, space, data_slots, next_page);
    reader.cache_leaves(&mut area.index, changed_leaves).await?;
    replay(&mut area, changes)?;
    // Wrong data may also be damage to a flushed write, so the stamps stop at its page (W13).
    let first_torn_page = torn.first().map_or(u64::MAX, |record| record.page);
    replay_stamps(&mut area, &records, first_torn_page);
    area.space.opened();
    loaded.area = Some(area);
    Ok(loaded)
}

fn read_slots(first: u32, count: u32) -> DiskIo {
    read(FileKind::Area, u64::from(first) * PAGE, count.into())
}

fn area_error(error: DiskError) -> LoadError {
    if error == DiskError::Missing {
        LoadError::Lost("snapshot area")
    } else {
        LoadError::Unreadable(FileKind::Area)
    }
}

/// Returns the newer valid copy, and the number of the other one if that differs.
async fn read_catalogue(
    storage: &Storage,
    format_id: Uuid,
    mark: HistoryMark,
) -> Result<(Catalogue, Option<u64>), LoadError> {
    // The first page of a copy has its length. The lengths only grow, and have a limit.
    let mut lens = [PAGE as u32; 2];
    let outcomes = loop {
        let reads = [0, 1].map(|copy| DiskIo::Read {
            file: FileKind::Catalogue,
            offset: copy as u64 * CATALOGUE_COPY_BYTES,
            len: lens[copy],
        });
        let outcomes = storage.each(reads.into()).await;
        let needed = [0, 1].map(|copy| {
            let stored_len = outcomes[copy].as_deref().map_or(0, area::catalogue_len);
            stored_len.max(lens[copy])
        });
        if needed == lens {
            break outcomes;
        }
        lens = needed;
    };
    let [first, second] = [0, 1].map(|copy| {
        let copy = area::decode_catalogue(format_id, outcomes[copy].as_ref().ok()?);
        copy.filter(|copy| copy.version >= mark.catalogue)
    });
    let version = |copy: &Option<Catalogue>| copy.as_ref().map(|copy| copy.version);
    let is_first_newer = version(&first) > version(&second);
    let outdated_copy = (first != second).then_some(is_first_newer.into());
    match if is_first_newer { first } else { second } {
        Some(newest) => Ok((newest, outdated_copy)),
        None if outcomes.iter().any(Result::is_err) => {
            Err(LoadError::Unreadable(FileKind::Catalogue))
        }
        None => Err(LoadError::Lost("catalogue")),
    }
}

/// Returns the newer valid root, and whether both copies hold it.
async fn read_roots(storage: &Storage, mark: HistoryMark) -> Result<(Root, bool), LoadError> {
    let reads = (0..ROOT_SLOTS).map(|slot| read_slots(slot, 1)).collect();
    let outcomes = storage.each(reads).await;
    let roots: Vec<Root> = outcomes
        .iter()
        .flatten()
        .filter_map(|page| Root::decode(page))
        .filter(|root| root.id == mark.area && root.sequence >= mark.sequence)
        .collect();
    match roots.iter().max_by_key(|root| root.sequence) {
        Some(root) => Ok((*root, roots == [*root, *root])),
        None => {
            let error = outcomes.into_iter().find_map(Result::err);
            Err(error.map_or(INDEX_LOST, area_error))
        }
    }
}

/// Returns the pages of the area journal from the root's tail on, by number. A damaged page is restored
/// from the next one (S12).
async fn read_journal(
    storage: &Storage,
    root: Root,
) -> Result<BTreeMap<u64, JournalPage>, LoadError> {
    let piece = |at: u32| read_slots(ROOT_SLOTS + at, (root.journal_pages - at).min(BATCH as u32));
    let mut reads: Vec<_> = (0..root.journal_pages).step_by(BATCH).map(piece).collect();
    // The last slot shows whether the area was truncated.
    reads.push(read_slots(root.slots - 1, 1));
    let mut outcomes = storage.each(reads).await;
    if outcomes.pop() == Some(Err(DiskError::Missing)) {
        return Err(area_error(DiskError::Missing));
    }
    let mut pages = BTreeMap::new();
    for outcome in outcomes {
        for bytes in outcome
            .map_err(area_error)?
            .as_chunks::<{ PAGE as usize }>()
            .0
        {
            if let Some(page) = JournalPage::decode(bytes, root.id)
                && page.number >= root.tail
            {
                pages.insert(page.number, page);
            }
        }
    }
    let previous = pages.values().flat_map(JournalPage::restore_previous);
    for page in previous.collect::<Vec<_>>() {
        if page.number >= root.tail && !mutant::is(Mutant::JournalPageNotRestored) {
            pages.entry(page.number).or_insert(page);
        }
    }
    Ok(pages)
}

/// Takes the records of the consecutive pages from the root's tail on, and leaves the pages behind a gap.
///
/// A page is durable if a later page or the superblock says so. Its records are then trusted, and its
/// absence is a loss (S12).
fn take_records(
    pages: &mut BTreeMap<u64, JournalPage>,
    root: Root,
    mark: HistoryMark,
) -> Result<Vec<Record>, LoadError> {
    let claims = pages.values().map(|page| page.synced);
    let synced = claims.fold(mark.journal, u64::max);
    let mut records = Vec::new();
    let mut next = root.tail;
    while let Some(page) = pages.remove(&next) {
        let is_trusted = next < synced || mutant::is(Mutant::RecordsUnverified);
        for version in page.records.versions {
            records.push(Record {
                version,
                page: next,
                stamp: page.records.stamp,
                is_unverified: version.has_data() && !is_trusted,
            });
        }
        next += 1;
    }
    if next < synced {
        return Err(JOURNAL_LOST);
    }
    Ok(records)
}

/// Reads the data of the unverified records. Returns the records that count, and those whose data is
/// wrong, each oldest first.
async fn verify_records(
    storage: &Storage,
    mut records: Vec<Record>,
) -> Result<(Vec<Record>, Vec<Record>), LoadError> {
    let newest_first = records.iter_mut().rev();
    let mut unverified: Vec<&mut Record> = newest_first.filter(|it| it.is_unverified).collect();
    for batch in unverified.chunks_mut(BATCH) {
        let reads = batch.iter().map(|it| read_slots(it.version.slot, 1));
        let outcomes = storage.each(reads.collect()).await;
        for (record, data) in batch.iter_mut().zip(outcomes) {
            record.is_unverified = block_sum(&data.map_err(area_error)?) != record.version.checksum;
        }
    }
    Ok(records.into_iter().partition(|it| !it.is_unverified))
}

/// Applies the area journal to the index, whose changed leaves must be cached.
fn replay(area: &mut Area, changes: BTreeMap<u64, Version>) -> Result<(), LoadError> {
    for change in changes.into_values() {
        let block = u64::from(change.block);
        let is_in_place = area
            .versions(&(block..block + 1))
            .any(|old| (old.key(), old.slot) == (change.key(), change.slot));
        if change.has_data() && !is_in_place && !area.space.claim(change.slot) {
            return Err(JOURNAL_LOST);
        }
        area.replay(change);
    }
    Ok(())
}

/// Restores the stamps of the writes in the pages before `end`.
fn replay_stamps(area: &mut Area, records: &[Record], end: u64) {
    let is_one_write = |a: &Record, b: &Record| {
        a.page == b.page && a.version.block.checked_add(1) == Some(b.version.block)
    };
    for write in records.chunk_by(is_one_write) {
        if write[0].page < end {
            let first = u64::from(write[0].version.block);
            area.replay_stamp(first..first + write.len() as u64, write[0].stamp);
        }
    }
}

/// An index page that is to be read, or has been.
#[derive(Clone, Copy)]
struct IndexPage {
    /// The page's number in its level, or the key of a leaf.
    name: u64,
    pointer: Pointer,
    /// The first copy is bad.
    is_second: bool,
}

/// Reads index pages in batches. Each has two copies.
pub(super) struct IndexReader<'a> {
    storage: &'a Storage,
    /// The pages that are still to be read, from the end.
    queue: Vec<IndexPage>,
    /// A copy could not be read, so it may be good.
    had_read_error: bool,
}

impl<'a> IndexReader<'a> {
    pub(super) fn new(storage: &'a Storage) -> Self {
        Self {
            storage,
            queue: Vec::new(),
            had_read_error: false,
        }
    }

    fn enqueue(&mut self, pages: impl IntoIterator<Item = (u64, Pointer)>) {
        for (name, pointer) in pages {
            self.queue.push(IndexPage {
                name,
                pointer,
                is_second: false,
            });
        }
    }

    fn enqueue_level(&mut self, level: &[Pointer]) {
        let numbered = (0..).zip(level.iter().copied());
        self.enqueue(numbered.filter(|(_, pointer)| !pointer.is_null()));
    }

    /// Reads a batch of the queue, and returns the pages that match their pointers. A page whose first
    /// copy is bad is queued again for its second.
    async fn read_batch(&mut self) -> Result<Vec<(IndexPage, Vec<u8>)>, LoadError> {
        let mut batch = self.queue.split_off(self.queue.len().saturating_sub(BATCH));
        batch.reverse();
        let read =
            |page: &IndexPage| read_slots(page.pointer.slots[usize::from(page.is_second)], 1);
        let outcomes = self.storage.each(batch.iter().map(read).collect()).await;
        let mut pages = Vec::new();
        for (page, outcome) in batch.into_iter().zip(outcomes) {
            self.had_read_error |= matches!(outcome, Err(DiskError::Io | DiskError::NoSpace));
            match outcome {
                Ok(bytes) if page.pointer.matches(&bytes) => pages.push((page, bytes)),
                _ if !page.is_second => self.queue.push(IndexPage {
                    is_second: true,
                    ..page
                }),
                _ if self.had_read_error => return Err(LoadError::Unreadable(FileKind::Area)),
                _ => return Err(INDEX_LOST),
            }
        }
        Ok(pages)
    }

    /// Returns the pointers of each level. Those of level 0 name the leaves, which are left in the queue.
    async fn read_directory(&mut self, root: Root) -> Result<[Vec<Pointer>; DEPTH + 1], LoadError> {
        let mut directory: [Vec<Pointer>; DEPTH + 1] = Default::default();
        directory[DEPTH].push(root.top);
        self.enqueue_level(&directory[DEPTH]);
        for level in directory[..DEPTH].iter_mut().rev() {
            while !self.queue.is_empty() {
                for (page, bytes) in self.read_batch().await? {
                    let first = page.name as usize * FANOUT;
                    let pointers = (first..).zip(area::decode_directory(&bytes));
                    for (at, pointer) in pointers.filter(|(_, it)| !it.is_null()) {
                        level.resize(level.len().max(at + 1), Pointer::default());
                        level[at] = pointer;
                    }
                }
            }
            self.enqueue_level(level);
        }
        Ok(directory)
    }

    /// Adds the queued leaves to the index, and claims the slots of their data. Returns the number of
    /// those slots.
    async fn scan_leaves(
        &mut self,
        index: &mut Index,
        space: &mut Space,
        is_inside: impl Fn(&Version) -> bool,
    ) -> Result<u64, LoadError> {
        let mut data_slots = 0;
        let mut key_spans = Vec::new();
        while !self.queue.is_empty() {
            for (page, bytes) in self.read_batch().await? {
                let versions = area::decode_leaf(&bytes).ok_or(INDEX_LOST)?;
                for version in &versions {
                    if !is_inside(version) || version.has_data() && !space.claim(version.slot) {
                        return Err(INDEX_LOST);
                    }
                    data_slots += u64::from(version.has_data());
                }
                key_spans.push(versions[0].key()..=versions[versions.len() - 1].key());
                index.add_leaf(page.name as usize, versions, page.is_second);
            }
        }
        key_spans.sort_unstable_by_key(|span| *span.start());
        if !key_spans.is_sorted_by(|a, b| a.end() < b.start()) {
            return Err(INDEX_LOST);
        }
        index.opened();
        Ok(data_slots)
    }

    /// Reads these leaves, by key, into the index's cache.
    pub(super) async fn cache_leaves(
        &mut self,
        index: &mut Index,
        leaves: BTreeMap<u64, Pointer>,
    ) -> Result<(), LoadError> {
        self.enqueue(leaves);
        while !self.queue.is_empty() {
            for (page, bytes) in self.read_batch().await? {
                let versions = area::decode_leaf(&bytes).ok_or(INDEX_LOST)?;
                index.cache(page.name, versions, page.is_second);
            }
        }
        Ok(())
    }
}
