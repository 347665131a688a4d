//! The write log of layout 7 on the disk. Integers are little-endian.
//!
//! ```text
//! floor | recent blocks | checksum journal | even laps | odd laps | page versions | floor
//! ```
//!
//! A *lap* is one filling of a half. The *floor* is the number of the oldest lap that counts, so
//! the log consists of that lap and the next. A record is a header page and a page for each of its
//! logged blocks:
//!
//! ```text
//!  0  magic "m9lr"                        40  durable: lap, page   u64, u32
//!  4  CRC-32 of bytes 8..4096   u32       52  settled: lap, page   u64, u32
//!  8  format id                 16 bytes  64  logged blocks        u32
//! 24  position: lap, page       u64, u32  68  intents              u32
//! 36  pages of the previous lap u32       72  for each of both: block and checksum, 2 × u32
//! ```
//!
//! Records that were not synced reach the disk in any order, so a gap does not end a lap. Each
//! record says how far the log was durable, and only a gap before that position is damage (W6).
//!
//! A page of the checksum journal has the blocks of one retired lap: their number (u32), and then
//! each block with its checksum (2 × u32). The floor says how many pages count (W10).

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use proto_frame::frame::block_sum;
use uuid::Uuid;

use super::layout::{Layout, PAGE};
use super::log_record::{LOG_PAGES, LoggedBlock};
use super::page_versions::table_pages;

/// The pages that hold the two copies of the floor.
pub const FLOOR_PAGES: [u64; 2] = [0, LOG_PAGES - 1];
/// The first pages of the two slots for the recent blocks, and the length of each.
pub(super) const RECENT_SLOTS: [u64; 2] = [1, 1 + RECENT_PAGES];
pub(super) const RECENT_PAGES: u64 = 16;
/// The first page of the checksum journal, and its greatest length.
pub(super) const JOURNAL_START: u64 = RECENT_SLOTS[1] + RECENT_PAGES;
pub(super) const MAX_JOURNAL_PAGES: u32 = 128;
const LAPS_START: u64 = JOURNAL_START + MAX_JOURNAL_PAGES as u64;
// The blocks of a lap fit into one page of the journal.
const _: () = assert!((LOG_PAGES - LAPS_START) / 2 <= MAX_ENTRIES as u64);
/// Most logged blocks and intents in one record.
pub(super) const MAX_ENTRIES: usize = (PAGE_BYTES - ENTRIES) / ENTRY_BYTES;

const MAGIC: [u8; 4] = *b"m9lr";
const FLOOR_MAGIC: [u8; 4] = *b"m9lf";
const ENTRIES: usize = 72;
const ENTRY_BYTES: usize = 8;
const PAGE_BYTES: usize = PAGE as usize;
/// A real lap never gets this number, and counting on from it must not overflow.
const MAX_LAP: u64 = u64::MAX / 2;

/// A place in the log. Later places are greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub(super) lap: u64,
    /// Counted from the start of the lap's half.
    pub(super) page: u32,
}

impl Position {
    pub(super) fn start_of(lap: u64) -> Self {
        Self { lap, page: 0 }
    }

    /// The page within the log.
    pub(super) fn log_page(self, layout: &Layout) -> u64 {
        LAPS_START + self.lap % 2 * half_pages(layout) + u64::from(self.page)
    }
}

/// Whether this page of the log belongs to a lap.
pub(super) fn is_lap_page(layout: &Layout, page: u64) -> bool {
    (LAPS_START..LAPS_START + 2 * half_pages(layout)).contains(&page)
}

/// Most pages in one lap. A larger replica needs more of the log for its page versions.
pub(super) fn half_pages(layout: &Layout) -> u64 {
    (FLOOR_PAGES[1] - LAPS_START - table_pages(layout)) / 2
}

/// A checksum that a block is about to get in place (W2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Intent {
    pub block: u64,
    pub checksum: u32,
}

/// What the writer of a record knew of the records before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    /// The length of the lap before the record's own.
    pub(super) previous_pages: u32,
    /// All records before this position were durable.
    pub(super) durable: Position,
    /// The intents before this position had their data and their checksums durable in place.
    pub(super) settled: Position,
}

/// The contents of one record.
#[derive(Debug, Default)]
pub(super) struct Record {
    pub(super) blocks: Vec<(u64, LoggedBlock)>,
    pub(super) intents: Vec<Intent>,
}

impl Record {
    pub(super) fn pages(&self) -> u32 {
        1 + self.blocks.len() as u32
    }

    pub(super) fn entries(&self) -> usize {
        self.blocks.len() + self.intents.len()
    }
}

/// Encodes consecutive records, and makes their blocks refer to the result. It is aligned for
/// direct I/O.
pub(super) fn encode(
    format_id: Uuid,
    mut position: Position,
    progress: Progress,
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
        for (block, logged) in &record.blocks {
            bytes.put_u32_le(*block as u32);
            bytes.put_u32_le(logged.sum);
        }
        for intent in &record.intents {
            bytes.put_u32_le(intent.block as u32);
            bytes.put_u32_le(intent.checksum);
        }
        assert!(bytes.len() - header <= PAGE_BYTES, "a header is one page");
        bytes.resize(header + PAGE_BYTES, 0);
        let checksum = crc32fast::hash(&bytes[header + 8..]);
        bytes[header + 4..header + 8].copy_from_slice(&checksum.to_le_bytes());
        for (_, logged) in &record.blocks {
            bytes.extend_from_slice(&logged.data);
        }
        position.page += record.pages();
    }

    let encoded = Bytes::from(bytes).slice(start..);
    let mut rest = encoded.clone();
    for record in records {
        rest.advance(PAGE_BYTES);
        for (_, logged) in &mut record.blocks {
            logged.data = rest.split_to(PAGE_BYTES);
        }
    }
    encoded
}

pub(super) fn put_position(bytes: &mut Vec<u8>, position: Position) {
    bytes.put_u64_le(position.lap);
    bytes.put_u32_le(position.page);
}

pub(super) fn get_position(bytes: &mut &[u8]) -> Position {
    Position {
        lap: bytes.get_u64_le(),
        page: bytes.get_u32_le(),
    }
}

/// The part of the checksum journal that counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct JournalEnd {
    pub(super) pages: u32,
    /// The CRC-32 of all those pages. It reveals a damaged page and a lost write alike.
    checksum: u32,
}

impl JournalEnd {
    fn extend(&mut self, page: &[u8]) {
        let mut hasher = crc32fast::Hasher::new_with_initial(self.checksum);
        hasher.update(page);
        self.checksum = hasher.finalize();
        self.pages += 1;
    }

    /// Encodes the journal's next page, and moves past it.
    pub(super) fn append(&mut self, checksums: &BTreeMap<u64, u32>) -> Bytes {
        assert!(
            checksums.len() <= MAX_ENTRIES && self.pages < MAX_JOURNAL_PAGES,
            "W10: the journal overflows"
        );
        let mut bytes = Vec::with_capacity(PAGE_BYTES);
        bytes.put_u32_le(checksums.len() as u32);
        for (block, checksum) in checksums {
            bytes.put_u32_le(*block as u32);
            bytes.put_u32_le(*checksum);
        }
        bytes.resize(PAGE_BYTES, 0);
        self.extend(&bytes);
        bytes.into()
    }

    /// The newest checksum of each block, or `None` if the journal is damaged.
    fn read(
        self,
        layout: &Layout,
        page: impl Fn(u64) -> Option<Bytes>,
    ) -> Option<BTreeMap<u64, u32>> {
        let mut found = Self::default();
        let mut checksums = BTreeMap::new();
        for index in 0..self.pages.min(MAX_JOURNAL_PAGES) {
            let mut bytes = page(JOURNAL_START + u64::from(index))?;
            found.extend(&bytes);
            for _ in 0..bytes.try_get_u32_le().ok()? {
                let block = u64::from(bytes.try_get_u32_le().ok()?);
                checksums.insert(block, bytes.try_get_u32_le().ok()?);
            }
        }
        let is_valid = found == self && checksums.range(layout.blocks..).next().is_none();
        is_valid.then_some(checksums)
    }
}

/// Encodes a copy of the floor: magic, checksum (u32), floor (u64), and the journal's length and
/// checksum (2 × u32).
///
/// It lies within one sector, so a power cut leaves the old floor or the new one. Only the checksum
/// covers the format id, because layout 5 would take a page with that id for a damaged record.
pub(super) fn encode_floor(format_id: Uuid, floor: u64, journal: JournalEnd) -> Bytes {
    let mut fields = Vec::new();
    fields.put_u64_le(floor);
    fields.put_u32_le(journal.pages);
    fields.put_u32_le(journal.checksum);
    let mut bytes = Vec::with_capacity(PAGE_BYTES);
    bytes.put_slice(&FLOOR_MAGIC);
    bytes.put_u32_le(owned_checksum(format_id, &fields));
    bytes.put_slice(&fields);
    bytes.resize(PAGE_BYTES, 0);
    bytes.into()
}

fn decode_floor(format_id: Uuid, page: &[u8]) -> Option<(u64, JournalEnd)> {
    let mut fields = page.strip_prefix(&FLOOR_MAGIC)?.get(..20)?;
    let is_intact = fields.get_u32_le() == owned_checksum(format_id, fields);
    let floor = fields.get_u64_le();
    let journal = JournalEnd {
        pages: fields.get_u32_le(),
        checksum: fields.get_u32_le(),
    };
    (is_intact && floor < MAX_LAP).then_some((floor, journal))
}

/// A checksum that also covers the format id, so that the bytes of an earlier replica are invalid.
pub(super) fn owned_checksum(format_id: Uuid, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(format_id.as_bytes());
    hasher.update(bytes);
    hasher.finalize()
}

#[derive(Debug)]
struct Header {
    position: Position,
    progress: Progress,
    /// The blocks whose data follows, with their checksums.
    blocks: Vec<Intent>,
    intents: Vec<Intent>,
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
        let fits = entries <= MAX_ENTRIES
            && u64::from(position.page) + (logged as u64) < half_pages(layout);
        if !fits || position.lap >= MAX_LAP || position.log_page(layout) != log_page {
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
        Some(Self {
            position,
            progress,
            blocks,
            intents,
        })
    }

    fn end_page(&self) -> u32 {
        self.position.page + 1 + self.blocks.len() as u32
    }
}

/// What a replay must do.
#[derive(Clone, Debug, Default)]
pub struct LapContents {
    /// The newest contents of each logged block. A block that was corrupted in the log does not
    /// match its checksum.
    pub blocks: BTreeMap<u64, LoggedBlock>,
    /// The overwrites that may be unfinished, oldest first.
    pub intents: Vec<Intent>,
    /// A durable record is missing, so unknown blocks have lost writes.
    pub has_lost_writes: bool,
    /// The first lap number that no record on the disk can have.
    pub next_lap: u64,
    /// The checksum journal. These blocks are allocated and have their data in place, whatever the
    /// block map says. An entry in `blocks` is newer.
    pub checksums: BTreeMap<u64, u32>,
    /// The blocks that need no replay, with their records: finished overwrites, and torn data.
    settled: Vec<(Position, u64)>,
    pub(super) floor: u64,
}

impl LapContents {
    /// The blocks that the records name, without those that need no replay and have a record
    /// before `from`.
    pub(super) fn named_blocks(&self, from: Position) -> impl Iterator<Item = u64> {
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
pub fn read(format_id: Uuid, layout: &Layout, page: impl Fn(u64) -> Option<Bytes>) -> LapContents {
    let decode = |at| Header::decode(format_id, layout, at, &page(at)?);
    let mut headers: Vec<Header> = (LAPS_START..LAPS_START + 2 * half_pages(layout))
        .filter_map(decode)
        .collect();
    headers.sort_by_key(|header| header.position);
    let newest = headers.last().map_or(0, |header| header.position.lap);

    // The disk may have lost one copy's write, so the higher copy counts. Without a floor that
    // fits the records, a retired lap could undo later changes, so nothing is replayed.
    let copies = FLOOR_PAGES.map(|at| decode_floor(format_id, &page(at)?));
    let floor = copies.into_iter().flatten().max();
    let Some((floor, journal)) = floor.filter(|(floor, _)| newest <= floor + 1) else {
        return LapContents {
            has_lost_writes: true,
            next_lap: newest + 2,
            ..LapContents::default()
        };
    };
    headers.retain(|header| header.position.lap >= floor);

    let progress = || headers.iter().map(|header| header.progress);
    let durable = progress().map(|it| it.durable).max().unwrap_or_default();
    let settled = progress().map(|it| it.settled).max().unwrap_or_default();
    let checksums = journal.read(layout, &page);
    let mut contents = LapContents {
        has_lost_writes: checksums.is_none() || has_durable_gap(&headers, floor, durable),
        checksums: checksums.unwrap_or_default(),
        floor,
        next_lap: floor + 2,
        ..LapContents::default()
    };
    for header in &headers {
        let first = header.position.log_page(layout) + 1;
        for (at, &Intent { block, checksum }) in (first..).zip(&header.blocks) {
            let data = page(at).unwrap_or_else(|| vec![0; PAGE_BYTES].into());
            // Wrong data in a record that was never durable is a torn write, and is ignored. In a
            // durable record it is damage: the block must not fall back to its older contents.
            if header.position < durable || block_sum(&data) == checksum {
                let logged = LoggedBlock {
                    sum: checksum,
                    data,
                };
                contents.blocks.insert(block, logged);
            } else {
                contents.settled.push((header.position, block));
            }
        }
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
    contents
}

/// Whether a record before `durable` is missing. `headers` are those from the floor on, in order.
fn has_durable_gap(headers: &[Header], floor: u64, durable: Position) -> bool {
    let durable_pages = |lap: u64| {
        if durable.lap == lap {
            return durable.page;
        }
        let next = headers.iter().find(|header| header.position.lap == lap + 1);
        match next {
            Some(next) if durable.lap > lap => next.progress.previous_pages,
            _ => 0,
        }
    };
    [floor, floor + 1].into_iter().any(|lap| {
        let mut end = 0;
        for header in headers.iter().filter(|header| header.position.lap == lap) {
            if header.position.page == end {
                end = header.end_page();
            }
        }
        end < durable_pages(lap)
    })
}
