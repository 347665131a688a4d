//! The records in the write log of layout 7. Integers are little-endian.
//!
//! A *segment* is one filling of a half. The *tail* is the number of the oldest segment that
//! counts, so the log consists of that segment and the next. A record is a header page and a page
//! for each of its logged blocks:
//!
//! ```text
//!  0  magic "m9lr"                              40  durable: segment, page   u64, u32
//!  4  CRC-32 of bytes 8..4096         u32       52  settled: segment, page   u64, u32
//!  8  format id                       16 bytes  64  logged blocks            u32
//! 24  position: segment, page         u64, u32  68  intents                  u32
//! 36  pages of the previous segment   u32       72  for each of both: block and checksum, 2 × u32
//! ```
//!
//! The entries are followed by fields that release 0.6.0 ignores, and leaves as zeroes:
//!
//! ```text
//! the epoch of the stamps (u64), and for each logged block the number of its stamp (u48)
//! the previous record: pages (u32), intents (u32), epoch (u64), and for each logged block:
//!     block and checksum (2 × u32), number (u48)
//! ```
//!
//! The second part restores a damaged header. Records that were not synced reach the disk in any
//! order, so a gap does not end a segment. Each record says how far the log was durable, and only a
//! gap before that position is damage (W6).

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use proto_base::assert_rule;
use proto_base::id::Epoch;
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::{Stamp, block_sum};
use uuid::Uuid;

use super::layout::Layout;
use super::log_layout::{
    LoggedBlock, MAX_SEGMENT, PAGE_BYTES, Position, SEGMENTS_START, TAIL_PAGES, get_position,
    half_pages, put_position,
};
use super::log_tail;
use super::stamps::{NUMBER_BYTES, put_number};

const MAGIC: [u8; 4] = *b"m9lr";
const ENTRIES: usize = 72;
const ENTRY_BYTES: usize = 8;
/// The fields after the entries that every header has.
const TRAILER_BYTES: usize = 24;

/// A checksum that a block is about to get in place (W2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Intent {
    pub block: u64,
    pub checksum: u32,
}

/// What the writer of a record knew of the records before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    /// The length of the segment before the record's own.
    pub(crate) previous_pages: u32,
    /// All records before this position were durable.
    pub(crate) durable: Position,
    /// The intents before this position had their data and their checksums durable in place.
    pub(crate) settled: Position,
}

/// A block whose data follows a header.
#[derive(Clone, Copy, Debug)]
struct Entry {
    block: u64,
    checksum: u32,
    /// The number of its stamp, or 0 for none.
    number: u64,
}

/// What a record has logged. The next record repeats it (W6).
#[derive(Clone, Debug, Default)]
pub(crate) struct Summary {
    epoch: Epoch,
    entries: Vec<Entry>,
    intents: u32,
}

impl Summary {
    pub(crate) fn blocks(&self) -> usize {
        self.entries.len()
    }

    fn pages(&self) -> u32 {
        1 + self.entries.len() as u32
    }

    fn stamp(&self, entry: &Entry) -> Stamp {
        Stamp {
            epoch: self.epoch,
            number: entry.number,
        }
    }

    fn put(&self, bytes: &mut Vec<u8>) {
        bytes.put_u32_le(self.pages());
        bytes.put_u32_le(self.intents);
        bytes.put_u64_le(self.epoch.0);
        for entry in &self.entries {
            bytes.put_u32_le(entry.block as u32);
            bytes.put_u32_le(entry.checksum);
            put_number(bytes, entry.number);
        }
    }

    fn get(bytes: &mut &[u8]) -> Option<Self> {
        let blocks = bytes.try_get_u32_le().ok()?.checked_sub(1)?;
        let intents = bytes.try_get_u32_le().ok()?;
        let epoch = Epoch(bytes.try_get_u64_le().ok()?);
        let entry = |_| {
            Some(Entry {
                block: bytes.try_get_u32_le().ok()?.into(),
                checksum: bytes.try_get_u32_le().ok()?,
                number: bytes.try_get_uint_le(NUMBER_BYTES).ok()?,
            })
        };
        Some(Self {
            epoch,
            entries: (0..blocks).map(entry).collect::<Option<_>>()?,
            intents,
        })
    }
}

/// A block in a record that is being written.
#[derive(Debug)]
pub(crate) struct RecordBlock {
    pub(crate) number: u64,
    pub(crate) contents: LoggedBlock,
    pub(crate) stamp: Stamp,
}

/// The contents of one record.
#[derive(Debug, Default)]
pub(crate) struct Record {
    pub(crate) blocks: Vec<RecordBlock>,
    pub(crate) intents: Vec<Intent>,
}

impl Record {
    pub(crate) fn pages(&self) -> u32 {
        1 + self.blocks.len() as u32
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.blocks.is_empty() && self.intents.is_empty()
    }

    /// Whether the header has room for so many more blocks and intents. The previous record has
    /// `previous_blocks`.
    pub(crate) fn has_room(&self, blocks: usize, intents: usize, previous_blocks: usize) -> bool {
        let blocks = self.blocks.len() + blocks + previous_blocks;
        let intents = self.intents.len() + intents;
        ENTRIES + TRAILER_BYTES + blocks * (ENTRY_BYTES + NUMBER_BYTES) + intents * ENTRY_BYTES
            <= PAGE_BYTES
    }

    /// The writes of one record belong to one attach, so their stamps have one epoch.
    fn summary(&self) -> Summary {
        let epochs = self.blocks.iter().map(|it| it.stamp.epoch);
        let entry = |it: &RecordBlock| Entry {
            block: it.number,
            checksum: it.contents.sum,
            number: it.stamp.number,
        };
        Summary {
            epoch: epochs.max().unwrap_or_default(),
            entries: self.blocks.iter().map(entry).collect(),
            intents: self.intents.len() as u32,
        }
    }
}

/// Encodes consecutive records, and makes their blocks refer to the result. It is aligned for
/// direct I/O. `previous` describes the record before them, and then the last of them.
pub(crate) fn encode(
    format_id: Uuid,
    mut position: Position,
    progress: Progress,
    previous: &mut Option<Summary>,
    records: &mut [Record],
) -> Bytes {
    let pages: u32 = records.iter().map(Record::pages).sum();
    let mut bytes: Vec<u8> = Vec::with_capacity((pages as usize + 1) * PAGE_BYTES);
    let start = bytes.as_ptr().addr().wrapping_neg() % PAGE_BYTES;
    bytes.resize(start, 0);
    for record in &*records {
        let header = bytes.len();
        bytes.put_slice(&MAGIC);
        bytes.put_u32_le(0);
        bytes.put_slice(format_id.as_bytes());
        put_position(&mut bytes, position);
        bytes.put_u32_le(progress.previous_pages);
        put_position(&mut bytes, progress.durable);
        put_position(&mut bytes, progress.settled);
        bytes.put_u32_le(record.blocks.len() as u32);
        bytes.put_u32_le(record.intents.len() as u32);
        let summary = record.summary();
        let has_own_epoch =
            |it: &RecordBlock| it.stamp.number == 0 || it.stamp.epoch == summary.epoch;
        assert_rule!(
            W13,
            record.blocks.iter().all(has_own_epoch),
            "a record would give a write the stamp of a later session"
        );
        for entry in &summary.entries {
            bytes.put_u32_le(entry.block as u32);
            bytes.put_u32_le(entry.checksum);
        }
        for intent in &record.intents {
            bytes.put_u32_le(intent.block as u32);
            bytes.put_u32_le(intent.checksum);
        }
        bytes.put_u64_le(summary.epoch.0);
        for entry in &summary.entries {
            put_number(&mut bytes, entry.number);
        }
        if let Some(previous) = previous.replace(summary) {
            previous.put(&mut bytes);
        }
        assert!(bytes.len() - header <= PAGE_BYTES, "a header is one page");
        bytes.resize(header + PAGE_BYTES, 0);
        let checksum = crc32fast::hash(&bytes[header + 8..]);
        bytes[header + 4..header + 8].copy_from_slice(&checksum.to_le_bytes());
        for block in &record.blocks {
            bytes.extend_from_slice(&block.contents.data);
        }
        position.page += record.pages();
    }

    let encoded = Bytes::from(bytes).slice(start..);
    let mut rest = encoded.clone();
    for record in records {
        rest.advance(PAGE_BYTES);
        for block in &mut record.blocks {
            block.contents.data = rest.split_to(PAGE_BYTES);
        }
    }
    encoded
}

#[derive(Debug)]
struct Header {
    position: Position,
    progress: Progress,
    logged: Summary,
    /// Empty if the header was restored, because the next record only counts the intents.
    intents: Vec<Intent>,
    previous: Option<Summary>,
}

impl Header {
    /// The header in this page of the log, if it is intact and belongs there.
    fn decode(format_id: Uuid, layout: &Layout, log_page: u64, page: &[u8]) -> Option<Self> {
        if page.len() != PAGE_BYTES {
            return None;
        }
        let (checksum, mut fields) = page.strip_prefix(&MAGIC)?.split_at(4);
        if checksum != crc32fast::hash(fields).to_le_bytes()
            || Uuid::from_u128(fields.get_u128()) != format_id
        {
            return None;
        }
        let position = get_position(&mut fields);
        let progress = Progress {
            previous_pages: fields.get_u32_le(),
            durable: get_position(&mut fields),
            settled: get_position(&mut fields),
        };
        let logged = fields.get_u32_le() as usize;
        let entries = logged + fields.get_u32_le() as usize;
        let fits = entries <= fields.len() / ENTRY_BYTES
            && u64::from(position.page) + (logged as u64) < half_pages(layout);
        if !fits || position.segment >= MAX_SEGMENT || position.log_page(layout) != log_page {
            return None;
        }
        let entry = |_| Intent {
            block: fields.get_u32_le().into(),
            checksum: fields.get_u32_le(),
        };
        let mut blocks: Vec<Intent> = (0..entries).map(entry).collect();
        if blocks.iter().any(|entry| entry.block >= layout.blocks) {
            return None;
        }
        let intents = blocks.split_off(logged);
        let epoch = Epoch(fields.try_get_u64_le().unwrap_or(0));
        let with_number = |Intent { block, checksum }| Entry {
            block,
            checksum,
            number: fields.try_get_uint_le(NUMBER_BYTES).unwrap_or(0),
        };
        let logged = Summary {
            epoch,
            entries: blocks.into_iter().map(with_number).collect(),
            intents: intents.len() as u32,
        };
        let is_in_range = |it: &Summary| it.entries.iter().all(|it| it.block < layout.blocks);
        Some(Self {
            position,
            progress,
            logged,
            intents,
            previous: Summary::get(&mut fields).filter(is_in_range),
        })
    }

    fn end(&self) -> Position {
        Position {
            segment: self.position.segment,
            page: self.position.page + self.logged.pages(),
        }
    }

    /// The end of the previous record.
    fn previous_end(&self) -> Position {
        match self.position {
            Position {
                segment: 1..,
                page: 0,
            } => Position {
                segment: self.position.segment - 1,
                page: self.progress.previous_pages,
            },
            position => position,
        }
    }

    /// The previous record's header, as far as this one repeats it.
    fn restore_previous(&self, layout: &Layout) -> Option<Self> {
        let logged = self.previous.clone()?;
        let Position { segment, page: end } = self.previous_end();
        let page = end.checked_sub(logged.pages())?;
        let header = Self {
            position: Position { segment, page },
            progress: Progress {
                previous_pages: self.progress.previous_pages,
                ..Progress::default()
            },
            logged,
            intents: Vec::new(),
            previous: None,
        };
        (u64::from(end) <= half_pages(layout)).then_some(header)
    }
}

/// A logged block whose data does not match its checksum.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TornData {
    pub(crate) log_page: u64,
    pub(crate) block: u64,
    pub(crate) checksum: u32,
}

/// What a replay must do.
#[derive(Clone, Debug, Default)]
pub struct SegmentContents {
    /// The newest contents of each logged block.
    pub blocks: BTreeMap<u64, LoggedBlock>,
    /// The overwrites that may be unfinished, oldest first.
    pub intents: Vec<Intent>,
    /// A durable record is missing, so unknown blocks have lost writes.
    pub has_lost_writes: bool,
    /// The header of a durable record was restored without its intents, so unknown blocks were
    /// overwritten.
    pub(crate) has_lost_intents: bool,
    /// The stamps of `blocks` and `checksums`.
    pub(crate) stamps: BTreeMap<u64, Stamp>,
    /// The same with the records behind a gap. The replay undoes any later write of these blocks.
    pub(crate) replayed: BTreeMap<u64, Stamp>,
    /// The first segment number that no record on the disk can have.
    pub next_segment: u64,
    /// The checksum journal, and the blocks that were corrupted in the log. These blocks are
    /// allocated and must have this checksum in place, whatever the block map says. An entry in
    /// `blocks` is newer.
    pub checksums: BTreeMap<u64, u32>,
    /// The blocks that need no replay, with their records: finished overwrites, and torn data.
    settled: Vec<(Position, u64)>,
    /// The torn data of blocks that also have an older record.
    pub(crate) torn_rewrites: Vec<TornData>,
    pub(crate) tail: u64,
}

impl SegmentContents {
    /// The blocks that the records name, without those that need no replay and have a record
    /// before `from`.
    pub(crate) fn named_blocks(&self, from: Position) -> impl Iterator<Item = u64> {
        let settled = self
            .settled
            .iter()
            .filter(move |(record, _)| *record >= from);
        let unfinished = self.intents.iter().map(|intent| intent.block);
        settled
            .map(|(_, block)| *block)
            .chain(unfinished)
            .chain(self.blocks.keys().copied())
    }

    /// The blocks whose regions become dirty when the replica opens (W8).
    pub fn dirty_blocks(&self) -> impl Iterator<Item = u64> {
        self.named_blocks(Position::default())
            .chain(self.checksums.keys().copied())
    }
}

/// Reads a log. `page` returns one of its pages, or `None` if that was never written.
pub fn read(
    format_id: Uuid,
    layout: &Layout,
    page: impl Fn(u64) -> Option<Bytes>,
) -> SegmentContents {
    let decode = |at| Header::decode(format_id, layout, at, &page(at)?);
    let mut headers: Vec<Header> = (SEGMENTS_START..SEGMENTS_START + 2 * half_pages(layout))
        .filter_map(decode)
        .collect();
    headers.sort_by_key(|header| header.position);
    let newest = headers.last().map_or(0, |header| header.position.segment);

    // The disk may have lost one copy's write, so the higher copy counts. Without a tail that
    // fits the records, a retired segment could undo later changes, so nothing is replayed.
    let copies = TAIL_PAGES.map(|at| log_tail::decode(format_id, &page(at)?));
    let tail = copies.into_iter().flatten().max();
    let Some((tail, journal)) = tail.filter(|(tail, _)| newest <= tail + 1) else {
        return SegmentContents {
            has_lost_writes: true,
            next_segment: newest + 2,
            ..SegmentContents::default()
        };
    };
    headers.retain(|header| header.position.segment >= tail);
    restore_headers(&mut headers, tail, layout);

    let progress = || headers.iter().map(|header| header.progress);
    let durable = progress().map(|it| it.durable).max().unwrap_or_default();
    let settled = progress().map(|it| it.settled).max().unwrap_or_default();
    let checksums = journal.read(layout, &page);
    let mut contents = SegmentContents {
        has_lost_writes: checksums.is_none() || has_durable_gap(&headers, tail, durable),
        checksums: checksums.unwrap_or_default(),
        tail,
        next_segment: tail + 2,
        ..SegmentContents::default()
    };
    let journaled = contents.checksums.keys();
    contents.stamps = journaled.map(|block| (*block, journal.stamp)).collect();
    contents.replayed = contents.stamps.clone();
    // What looks like the loss of an unsynced write may be damage to a flushed one. The stamps stop
    // there, so that a replica which has that write counts as newer (W13).
    let mut is_behind_gap = false;
    let mut end = Position::start_of(tail);
    // For each logged block, the number of intents that precede its newest record.
    let mut superseded = BTreeMap::new();
    for header in &headers {
        let first = header.position.log_page(layout) + 1;
        let entries = &header.logged.entries;
        let read = |(at, entry): (u64, &Entry)| {
            let data = page(at).unwrap_or_else(|| vec![0; PAGE_BYTES].into());
            let is_intact = block_sum(&data) == entry.checksum;
            let is_forced = header.position < durable && mutant::is(Mutant::DamagedBlockReplayed);
            (is_intact || is_forced).then_some(data)
        };
        let data: Vec<Option<Bytes>> = (first..).zip(entries).map(read).collect();
        is_behind_gap |= header.position != end && header.previous_end() != end
            || header.position >= durable && data.contains(&None);
        end = header.end();
        for ((log_page, entry), data) in (first..).zip(entries).zip(data) {
            let Entry {
                block, checksum, ..
            } = *entry;
            if data.is_some() || header.position < durable {
                // No earlier overwrite has torn the block, or may take it back (W5).
                if !mutant::is(Mutant::IntentOutlivesRecord) {
                    superseded.insert(block, contents.intents.len());
                }
                if entry.number > 0 {
                    contents.replayed.insert(block, header.logged.stamp(entry));
                }
            }
            if let Some(data) = data {
                let logged = LoggedBlock {
                    sum: checksum,
                    data,
                };
                contents.blocks.insert(block, logged);
            } else {
                // Wrong data in a record that was never durable is a torn write, and is ignored. In
                // a durable record it is damage. The block then counts only if it is in place
                // already, and must not fall back to its older contents.
                contents.settled.push((header.position, block));
                if header.position < durable {
                    contents.blocks.remove(&block);
                    contents.checksums.insert(block, checksum);
                } else if contents.blocks.contains_key(&block) {
                    contents.torn_rewrites.push(TornData {
                        log_page,
                        block,
                        checksum,
                    });
                } else if contents.intents.iter().any(|it| it.block == block) {
                    // If the block map has this checksum, the earlier intent is outdated.
                    contents.intents.push(Intent { block, checksum });
                }
            }
            if entry.number > 0 && (!is_behind_gap || mutant::is(Mutant::StampedBehindGap)) {
                contents.stamps.insert(block, header.logged.stamp(entry));
            }
        }
        contents.has_lost_intents |=
            header.position < durable && header.logged.intents as usize > header.intents.len();
        if header.position >= settled {
            contents.intents.extend(&header.intents);
        } else {
            let blocks = header
                .intents
                .iter()
                .map(|intent| (header.position, intent.block));
            contents.settled.extend(blocks);
        }
    }
    let intents = std::mem::take(&mut contents.intents).into_iter();
    for (index, intent) in intents.enumerate() {
        if superseded.get(&intent.block).is_none_or(|it| index >= *it) {
            contents.intents.push(intent);
        }
    }
    contents
}

/// Adds each missing header whose next record is intact (W6). `headers` are those from the tail on,
/// in order.
fn restore_headers(headers: &mut Vec<Header>, tail: u64, layout: &Layout) {
    let is_missing = |header: &Header| {
        let found = headers.binary_search_by_key(&header.position, |it| it.position);
        header.position.segment >= tail && found.is_err() && !mutant::is(Mutant::HeaderNotRestored)
    };
    let previous = headers.iter().filter_map(|it| it.restore_previous(layout));
    let restored: Vec<Header> = previous.filter(is_missing).collect();
    headers.extend(restored);
    headers.sort_by_key(|header| header.position);
}

/// Whether a record before `durable` is missing. `headers` are those from the tail on, in order.
fn has_durable_gap(headers: &[Header], tail: u64, durable: Position) -> bool {
    let durable_pages = |segment: u64| {
        if durable.segment == segment {
            return durable.page;
        }
        let next = headers
            .iter()
            .find(|header| header.position.segment == segment + 1);
        match next {
            Some(next) if durable.segment > segment => next.progress.previous_pages,
            _ => 0,
        }
    };
    [tail, tail + 1].into_iter().any(|segment| {
        let mut end = 0;
        for header in headers
            .iter()
            .filter(|header| header.position.segment == segment)
        {
            if header.position.page == end {
                end = header.end().page;
            }
        }
        end < durable_pages(segment)
    })
}
