//! The records of the write log (layout 5). Integers are little-endian.
//!
//! A record is a header page and one page for each block. Records follow each other from page 0.
//!
//! ```text
//!  0  magic "m9wl"                        48  page of this header   u32
//!  4  CRC-32 of bytes 8..4096   u32       52  blocks                u32
//!  8  format id                 16 bytes  64  for each block: its number (u64) and its checksum (u32)
//! 24  lap                       3 × u64
//! ```
//!
//! The log ends before the first record that is incomplete or belongs to another lap than page 0. Only one record is written at
//! a time, so a crash can tear only the last one, which was not acknowledged.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use proto::frame::block_sum;
use proto::mutant::{self, Mutant};
use uuid::Uuid;

use super::layout::PAGE;

/// Pages in the log.
pub const LOG_PAGES: u64 = 1024;
/// Most blocks in one record.
pub(super) const MAX_RECORD_BLOCKS: u64 = 127;

const MAGIC: [u8; 4] = *b"m9wl";
const ENTRIES: usize = 64;
const ENTRY_BYTES: usize = 12;
const PAGE_BYTES: usize = PAGE as usize;

const _: () = assert!(ENTRIES + MAX_RECORD_BLOCKS as usize * ENTRY_BYTES <= PAGE_BYTES);

/// Identifies one filling of the log: the attach's epoch and number, and a counter. An attach is never reused (R1).
pub(super) type Lap = [u64; 3];

/// The contents of a block in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggedBlock {
    pub sum: u32,
    pub data: Bytes,
}

/// Encodes the record that starts at `page`, and makes `blocks` refer to its bytes. These are aligned for direct I/O.
pub(super) fn encode(format_id: Uuid, lap: Lap, page: u64, blocks: &mut [(u64, LoggedBlock)]) -> Bytes {
    let mut bytes: Vec<u8> = Vec::with_capacity((blocks.len() + 2) * PAGE_BYTES);
    let start = bytes.as_ptr().addr().wrapping_neg() % PAGE_BYTES;
    bytes.resize(start + PAGE_BYTES, 0);
    let mut fields = &mut bytes[start + 8..];
    fields.put_slice(format_id.as_bytes());
    lap.into_iter().for_each(|number| fields.put_u64_le(number));
    fields.put_u32_le(page as u32);
    fields.put_u32_le(blocks.len() as u32);
    let mut entries = &mut bytes[start + ENTRIES..];
    for (block, logged) in &*blocks {
        entries.put_u64_le(*block);
        entries.put_u32_le(logged.sum);
    }
    let checksum = crc32fast::hash(&bytes[start + 8..]);
    bytes[start..start + 8].copy_from_slice([MAGIC, checksum.to_le_bytes()].as_flattened());
    blocks.iter().for_each(|(_, logged)| bytes.extend_from_slice(&logged.data));
    let record = Bytes::from(bytes).slice(start..);
    for (i, (_, logged)) in (1..).zip(blocks) {
        logged.data = record.slice(i * PAGE_BYTES..(i + 1) * PAGE_BYTES);
    }
    record
}

/// Follows the records of a log. The caller reads the ranges that it asks for.
#[derive(Debug)]
pub struct LogReader {
    format_id: Uuid,
    replica_blocks: u64,
    lap: Option<Lap>,
    /// The next page to read, or `None` at the end of the log.
    page: Option<u64>,
    /// The blocks and checksums of the header before `page`. Empty if a header is next.
    entries: Vec<(u64, u32)>,
    blocks: BTreeMap<u64, LoggedBlock>,
}

impl LogReader {
    /// A reader for the log of a replica with this format id and size.
    pub fn new(format_id: Uuid, replica_blocks: u64) -> Self {
        Self { format_id, replica_blocks, lap: None, page: Some(0), entries: Vec::new(), blocks: BTreeMap::new() }
    }

    /// The offset and length of the next read, in bytes. `None` at the end of the log.
    pub fn next_read(&self) -> Option<(u64, u32)> {
        self.page.map(|page| (page * PAGE, (self.entries.len().max(1) * PAGE_BYTES) as u32))
    }

    /// Takes the bytes that [`next_read`](Self::next_read) asked for.
    pub fn feed(&mut self, bytes: Bytes) {
        let Some(page) = self.page else { return };
        let is_valid = if self.entries.is_empty() { self.take_header(page, &bytes) } else { self.take_data(&bytes) };
        self.page = Some(page + bytes.len() as u64 / PAGE).filter(|next| is_valid && *next < LOG_PAGES);
    }

    /// The newest contents of each block in the log.
    pub fn into_blocks(self) -> BTreeMap<u64, LoggedBlock> {
        self.blocks
    }

    /// Reads the whole log with `read`, which takes an offset and a length.
    ///
    /// # Errors
    /// The first error of `read`.
    pub fn read_all<E>(
        mut self,
        mut read: impl FnMut(u64, u32) -> Result<Vec<u8>, E>,
    ) -> Result<BTreeMap<u64, LoggedBlock>, E> {
        while let Some((offset, len)) = self.next_read() {
            self.feed(read(offset, len)?.into());
        }
        Ok(self.blocks)
    }

    fn take_header(&mut self, page: u64, bytes: &[u8]) -> bool {
        if bytes.len() != PAGE_BYTES || bytes[..4] != MAGIC || bytes[4..8] != crc32fast::hash(&bytes[8..]).to_le_bytes()
        {
            return false;
        }
        let mut fields = &bytes[8..];
        let (format_id, lap) = (Uuid::from_u128(fields.get_u128()), [(); 3].map(|()| fields.get_u64_le()));
        let (at, count) = (u64::from(fields.get_u32_le()), u64::from(fields.get_u32_le()));
        let is_same_lap = *self.lap.get_or_insert(lap) == lap || mutant::is(Mutant::OldLapReplayed);
        let fits = (1..=MAX_RECORD_BLOCKS).contains(&count) && page + count < LOG_PAGES;
        if (format_id, at) != (self.format_id, page) || !is_same_lap || !fits {
            return false;
        }
        let mut entries = &bytes[ENTRIES..];
        self.entries = (0..count).map(|_| (entries.get_u64_le(), entries.get_u32_le())).collect();
        self.entries.iter().all(|(block, _)| *block < self.replica_blocks)
    }

    fn take_data(&mut self, bytes: &Bytes) -> bool {
        let entries = std::mem::take(&mut self.entries);
        let pages = bytes.chunks_exact(PAGE_BYTES);
        let is_whole = pages.clone().map(block_sum).eq(entries.iter().map(|(_, sum)| *sum));
        if !is_whole && !mutant::is(Mutant::TornRecordReplayed) {
            return false;
        }
        let logged = |((block, sum), data)| (block, LoggedBlock { sum, data: bytes.slice_ref(data) });
        self.blocks.extend(entries.into_iter().zip(pages).map(logged));
        true
    }
}
