//! The records that releases up to 0.6.0 write to the log of layout 5. Integers are little-endian.
//!
//! A record is a header page and one page for each block. Records follow each other from page 0.
//!
//! ```text
//!  0  magic "m9wl"                        48  page of this header   u32
//!  4  CRC-32 of bytes 8..4096   u32       52  blocks                u32
//!  8  format id                 16 bytes  64  for each block: its number (u64) and its checksum (u32)
//! 24  segment                   3 × u64
//! ```
//!
//! The log consists of the records that have the segment of page 0. Only one record is written at a
//! time, so a crash can tear only the last one, which was not acknowledged. An invalid record that
//! another one follows was corrupted later (R10).

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::block_sum;
use uuid::Uuid;

use crate::replica::format::layout::{PAGE, SECTOR};
use crate::replica::format::log_layout::{LOG_PAGES, LoggedBlock, PAGE_BYTES};

/// Most blocks in one record.
const MAX_RECORD_BLOCKS: u64 = 127;

const MAGIC: [u8; 4] = *b"m9wl";
const ENTRIES: usize = 64;
const ENTRY_BYTES: usize = 12;

const _: () = assert!(ENTRIES + MAX_RECORD_BLOCKS as usize * ENTRY_BYTES <= PAGE_BYTES);

/// Identifies one filling of the log: the attach's epoch and number, and a counter. An attach is
/// never reused (R1).
type Segment = [u64; 3];

/// What a replay must do.
#[derive(Debug, Default)]
pub struct LogContents {
    /// The newest contents of each block. A block that was corrupted in the log does not match its
    /// checksum.
    pub blocks: BTreeMap<u64, LoggedBlock>,
    /// The header of an acknowledged record is damaged, so unknown blocks have lost writes.
    pub has_lost_writes: bool,
}

/// Follows the records of a log. The caller reads the ranges that it asks for.
#[derive(Debug)]
pub struct LogReader {
    format_id: Uuid,
    replica_blocks: u64,
    segment: Option<Segment>,
    /// The first page of the next read, and what it holds. `None` at the end of the log.
    next: Option<(u64, Part)>,
    /// The blocks of a record with wrong data. They count only if another record follows.
    doubtful: Vec<(u64, LoggedBlock)>,
    contents: LogContents,
}

#[derive(Debug)]
enum Part {
    Header,
    /// The data of these blocks, with these checksums.
    Data(Vec<(u64, u32)>),
    /// All pages after an invalid header.
    Rest,
}

impl LogReader {
    /// A reader for the log of a replica with this format id and size.
    pub fn new(format_id: Uuid, replica_blocks: u64) -> Self {
        let next = Some((0, Part::Header));
        Self {
            format_id,
            replica_blocks,
            segment: None,
            next,
            doubtful: Vec::new(),
            contents: LogContents::default(),
        }
    }

    /// The offset and length of the next read, in bytes. `None` at the end of the log.
    pub fn next_read(&self) -> Option<(u64, u32)> {
        let (page, part) = self.next.as_ref()?;
        let pages = match part {
            Part::Header => 1,
            Part::Data(entries) => entries.len() as u64,
            Part::Rest => LOG_PAGES - page,
        };
        Some((page * PAGE, (pages * PAGE) as u32))
    }

    /// Takes the bytes that [`next_read`](Self::next_read) asked for.
    pub fn feed(&mut self, bytes: &Bytes) {
        let Some((page, part)) = self.next.take() else {
            return;
        };
        let next = match part {
            Part::Header => self.take_header(page, bytes).map(|part| (page + 1, part)),
            Part::Data(entries) => {
                self.take_data(&entries, bytes);
                Some((page + entries.len() as u64, Part::Header))
            }
            Part::Rest => {
                let mut pages = (page..).zip(bytes.as_chunks::<PAGE_BYTES>().0);
                let found = pages.find(|&(page, bytes)| self.decode_header(page, bytes).is_some());
                self.contents.has_lost_writes |= found.is_some();
                found.map(|(page, _)| (page, Part::Header))
            }
        };
        self.next = next.filter(|(page, _)| *page < LOG_PAGES);
    }

    /// Whether page 0 has a header, even a damaged one or that of a torn record. The log is empty
    /// only once that page is erased.
    pub(crate) fn has_records(&self) -> bool {
        self.segment.is_some() || self.contents.has_lost_writes
    }

    /// The result, once [`next_read`](Self::next_read) returns `None`.
    pub fn finish(self) -> LogContents {
        self.contents
    }

    /// Reads the whole log with `read`, which takes an offset and a length.
    ///
    /// # Errors
    /// The first error of `read`.
    pub fn read_all<E>(
        mut self,
        mut read: impl FnMut(u64, u32) -> Result<Vec<u8>, E>,
    ) -> Result<LogContents, E> {
        while let Some((offset, len)) = self.next_read() {
            self.feed(&read(offset, len)?.into());
        }
        Ok(self.finish())
    }

    /// The segment and the entries of a valid header of this log.
    fn decode_header(&self, page: u64, bytes: &[u8]) -> Option<(Segment, Vec<(u64, u32)>)> {
        if bytes.len() != PAGE_BYTES {
            return None;
        }
        let (checksum, mut fields) = bytes.strip_prefix(&MAGIC)?.split_at(4);
        let is_intact = checksum == crc32fast::hash(fields).to_le_bytes();
        let format_id = Uuid::from_u128(fields.get_u128());
        let segment = [(); 3].map(|()| fields.get_u64_le());
        let at = u64::from(fields.get_u32_le());
        let count = u64::from(fields.get_u32_le());
        let is_same_segment =
            self.segment.is_none_or(|first| first == segment) || mutant::is(Mutant::OldLapReplayed);
        let fits = (1..=MAX_RECORD_BLOCKS).contains(&count) && page + count < LOG_PAGES;
        if !is_intact || (format_id, at) != (self.format_id, page) || !is_same_segment || !fits {
            return None;
        }
        let mut fields = &bytes[ENTRIES..];
        let entries: Vec<_> = (0..count)
            .map(|_| (fields.get_u64_le(), fields.get_u32_le()))
            .collect();
        entries
            .iter()
            .all(|(block, _)| *block < self.replica_blocks)
            .then_some((segment, entries))
    }

    /// Returns what follows the page.
    fn take_header(&mut self, page: u64, bytes: &[u8]) -> Option<Part> {
        if let Some((segment, entries)) = self.decode_header(page, bytes) {
            self.segment = Some(segment);
            self.contents.blocks.extend(self.doubtful.drain(..));
            return Some(Part::Data(entries));
        }
        if page > 0 {
            return Some(Part::Rest);
        }
        // Page 0 alternates between zeroes and a header, so a torn write leaves a sector of zeroes
        // among the fields. The segment is unknown after any other damage, and no further record
        // can be told from an outdated one.
        if bytes.len() == PAGE_BYTES && bytes[8..24] == *self.format_id.as_bytes() {
            let count = u64::from((&bytes[52..]).get_u32_le()).min(MAX_RECORD_BLOCKS) as usize;
            let mut sectors = bytes[..ENTRIES + count * ENTRY_BYTES].chunks(SECTOR);
            self.contents.has_lost_writes =
                sectors.all(|sector| sector.iter().any(|byte| *byte != 0));
        }
        None
    }

    fn take_data(&mut self, entries: &[(u64, u32)], bytes: &Bytes) {
        let logged = |(&(block, checksum), data): (&(u64, u32), &[u8; _])| {
            (
                block,
                LoggedBlock {
                    sum: checksum,
                    data: bytes.slice_ref(data),
                },
            )
        };
        self.doubtful = entries
            .iter()
            .zip(bytes.as_chunks::<PAGE_BYTES>().0)
            .map(logged)
            .collect();
        let is_intact = self
            .doubtful
            .iter()
            .all(|(_, logged)| block_sum(&logged.data) == logged.sum);
        if is_intact || mutant::is(Mutant::TornRecordReplayed) {
            self.contents.blocks.extend(self.doubtful.drain(..));
        }
    }
}
