//! Offsets in the meta file, and the pages of the block map and of the allocation journal.
//! `docs/design/on-disk-format.md` describes the fields.
//!
//! A torn write of a map page leaves some 512-byte sectors unchanged. A write changes only the
//! first sector, which is atomic, and the checksums of dirty regions. A clean, flushed region of
//! the same page has the same bytes before and after, so it stays valid.

use bytes::{Buf, BufMut, BytesMut};
use proto_base::id::ReplicaId;
use proto_base::limits::{BLOCK_SIZE, REGION_BLOCKS};
use proto_base::mutant::{self, Mutant};

use super::stamps::RegionStamps;

/// Bytes in a page of the meta file.
pub const PAGE: u64 = 4096;
/// Bits in a bitmap page.
pub const BITMAP_BITS: u64 = (PAGE - HEADER as u64) * 8;
/// Words of 64 bits in a bitmap page.
pub(crate) const BITMAP_WORDS: usize = (BITMAP_BITS / 64) as usize;
/// Regions whose blocks one map page describes.
pub const MAP_REGIONS: u64 = 3;
/// Blocks that one map page describes.
pub const MAP_BLOCKS: u64 = MAP_REGIONS * REGION_BLOCKS;
/// Most live pages in the allocation journal. Each has two slots.
pub const JOURNAL_PAGES: u64 = 8;
/// Pages of the meta file that the allocation journal occupies.
pub const JOURNAL_SLOTS: u64 = JOURNAL_PAGES * 2;
/// Records in a page of the allocation journal.
pub const JOURNAL_RECORDS: usize = (PAGE as usize - HEADER - JOURNAL_HEADER) / JOURNAL_RECORD_BYTES;

/// The checksum value that marks an unverified block as bad. See [`MapPage::mark_bad`].
pub(crate) const BAD_CHECKSUM: u32 = u32::MAX;
/// Marks a block as bad only because its map page was lost. See [`MapPage::mark_unmapped`].
pub(crate) const UNMAPPED_CHECKSUM: u32 = BAD_CHECKSUM - 1;

const HEADER: usize = 64;
const JOURNAL_HEADER: usize = 40;
const JOURNAL_RECORD_BYTES: usize = 12;
const MAGIC: [u8; 4] = *b"m9pg";
/// Bytes that a disk writes atomically.
pub(crate) const SECTOR: usize = 512;
const MAP_BITS_BYTES: usize = 2 * REGION_BLOCKS as usize / 8;
const MAP_CHECKSUMS_BYTES: usize = REGION_BLOCKS as usize * 4;
/// Offset, in a map page, of the per-region checksums of the block checksums.
pub(crate) const MAP_CRCS: usize = HEADER + MAP_REGIONS as usize * MAP_BITS_BYTES;

const _: () = assert!(
    MAP_CRCS + MAP_REGIONS as usize * 4 <= SECTOR && MAP_CHECKSUMS_BYTES.is_multiple_of(SECTOR)
);
const _: () = assert!(SECTOR + MAP_REGIONS as usize * MAP_CHECKSUMS_BYTES <= PAGE as usize);
const _: () = assert!(PAGE == BLOCK_SIZE);

/// The type of a metadata page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum PageKind {
    Dirty = 1,
    Presence = 2,
    Map = 3,
    Journal = 4,
}

/// The offsets in the meta file for a replica of a given size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    pub blocks: u64,
    pub regions: u64,
    pub map_pages: u64,
    pub dirty_pages: u64,
    pub presence_pages: u64,
}

impl Layout {
    /// The layout for a replica of `blocks` blocks.
    pub fn new(blocks: u64) -> Self {
        let regions = blocks.div_ceil(REGION_BLOCKS);
        let map_pages = regions.div_ceil(MAP_REGIONS);
        Self {
            blocks,
            regions,
            map_pages,
            dirty_pages: regions.div_ceil(BITMAP_BITS),
            presence_pages: map_pages.div_ceil(BITMAP_BITS),
        }
    }

    /// Offset of a superblock copy, 0 or 1.
    pub fn superblock(&self, copy: u8) -> u64 {
        u64::from(copy) * PAGE
    }
    /// Offset of a page of the allocation journal.
    pub fn journal(&self, slot: u64) -> u64 {
        (2 + slot) * PAGE
    }
    /// Offset of a page of the dirty bitmap.
    pub fn dirty(&self, page: u64) -> u64 {
        self.journal(JOURNAL_SLOTS + page)
    }
    /// Offset of a page of the presence bitmap.
    pub fn presence(&self, page: u64) -> u64 {
        self.dirty(self.dirty_pages + page)
    }
    /// Offset of a page of the block map.
    pub fn map(&self, page: u64) -> u64 {
        self.presence(self.presence_pages + page)
    }
    /// Length of the meta file.
    pub fn meta_len(&self) -> u64 {
        self.map(self.map_pages)
    }
    /// Length of the data file.
    pub fn data_len(&self) -> u64 {
        self.blocks * BLOCK_SIZE
    }
}

/// The state and checksum of each block of one map page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapPage {
    /// The CRC-32 of each allocated, verified block. An unverified block that is marked bad has
    /// `u32::MAX`, or one less.
    pub sums: [u32; MAP_BLOCKS as usize],
    /// The block has data; otherwise it reads as zeroes.
    pub allocated: [u64; MAP_BLOCKS as usize / 64],
    /// The block's checksum is unknown, so reads fail until it is equalised (R10).
    pub unverified: [u64; MAP_BLOCKS as usize / 64],
    /// The block is unallocated and was explicitly zeroed, as opposed to never written. Only a
    /// clone tells the two apart, and layout 3 does not store it.
    pub explicit_zero: [u64; MAP_BLOCKS as usize / 64],
    /// By region. Only layout 7 records stamps (W13).
    pub(crate) stamps: [RegionStamps; MAP_REGIONS as usize],
}

impl MapPage {
    /// A page with every block unallocated.
    pub fn empty() -> Box<Self> {
        Box::new(Self {
            sums: [0; _],
            allocated: [0; _],
            unverified: [0; _],
            explicit_zero: [0; _],
            stamps: Default::default(),
        })
    }
    /// A page with every block unverified.
    pub fn unverified() -> Box<Self> {
        Box::new(Self {
            sums: [0; _],
            allocated: [u64::MAX; _],
            unverified: [u64::MAX; _],
            explicit_zero: [0; _],
            stamps: Default::default(),
        })
    }
    /// Whether block `i` of the page is allocated. Unverified blocks count as allocated.
    pub fn is_allocated(&self, i: usize) -> bool {
        bit(&self.allocated, i)
    }
    /// Whether the checksum of block `i` is unknown.
    pub fn is_unverified(&self, i: usize) -> bool {
        bit(&self.unverified, i)
    }
    /// Allocates block `i` with this checksum.
    pub fn set(&mut self, i: usize, checksum: u32) {
        self.sums[i] = checksum;
        self.explicit_zero[i / 64] &= !(1 << (i % 64));
        self.allocated[i / 64] |= 1 << (i % 64);
        self.unverified[i / 64] &= !(1 << (i % 64));
    }
    /// Deallocates block `i`, so that it reads as zeroes.
    pub fn clear(&mut self, i: usize) {
        self.sums[i] = 0;
        self.explicit_zero[i / 64] &= !(1 << (i % 64));
        self.allocated[i / 64] &= !(1 << (i % 64));
        self.unverified[i / 64] &= !(1 << (i % 64));
    }
    /// Deallocates block `i` of a clone, so that it reads as zeroes rather than as the origin's
    /// block.
    pub fn set_zero(&mut self, i: usize) {
        self.clear(i);
        self.explicit_zero[i / 64] |= 1 << (i % 64);
    }

    /// Whether block `i` is an explicit zero.
    pub fn is_zero(&self, i: usize) -> bool {
        bit(&self.explicit_zero, i)
    }

    /// Marks block `i` as unverified.
    pub(crate) fn mark_unverified(&mut self, i: usize) {
        self.explicit_zero[i / 64] &= !(1 << (i % 64));
        self.allocated[i / 64] |= 1 << (i % 64);
        self.unverified[i / 64] |= 1 << (i % 64);
    }
    /// Marks block `i` as bad. It is unverified, and its contents must never be accepted, for
    /// example because they are older than another replica's.
    pub(crate) fn mark_bad(&mut self, i: usize) {
        self.mark_unverified(i);
        self.sums[i] = BAD_CHECKSUM;
    }
    /// Marks block `i` as bad because its map page was lost. Its bytes may still be current, and can
    /// confirm another replica's copy (R10).
    pub(crate) fn mark_unmapped(&mut self, i: usize) {
        self.mark_unverified(i);
        self.sums[i] = UNMAPPED_CHECKSUM;
    }
    /// Whether block `i` was marked bad and has not been written since.
    ///
    /// An older allocation journal record may still name such a block, so the allocation journal
    /// cannot show that it was rewritten. A write to it is therefore flushed before it is
    /// acknowledged.
    pub(crate) fn is_marked_bad(&self, i: usize) -> bool {
        self.is_unverified(i) && self.sums[i] >= UNMAPPED_CHECKSUM
    }
    /// Whether block `i` was marked bad and has not been written since.
    pub fn is_disowned(&self, i: usize) -> bool {
        self.is_marked_bad(i)
    }
    /// Whether any block of region `r` (0, 1 or 2) of the page is allocated or an explicit zero.
    pub fn region_in_use(&self, r: usize) -> bool {
        (r * 4..r * 4 + 4).any(|word| self.allocated[word] | self.explicit_zero[word] != 0)
    }
}

fn bit(words: &[u64], i: usize) -> bool {
    words[i / 64] & (1 << (i % 64)) != 0
}

/// Appends a map page.
pub fn encode_map(out: &mut BytesMut, index: u64, replica: ReplicaId, map: &MapPage) {
    let page = append_page(out, PageKind::Map, index, replica);
    for (r, checksums) in page[SECTOR..]
        .as_chunks_mut::<MAP_CHECKSUMS_BYTES>()
        .0
        .iter_mut()
        .take(MAP_REGIONS as usize)
        .enumerate()
    {
        for (to, from) in checksums
            .as_chunks_mut::<4>()
            .0
            .iter_mut()
            .zip(&map.sums[r * REGION_BLOCKS as usize..])
        {
            *to = from.to_le_bytes();
        }
    }
    for r in 0..MAP_REGIONS as usize {
        let (allocated, unverified) = page[bits_of(r)].split_at_mut(MAP_BITS_BYTES / 2);
        for (bits, words) in [(allocated, &map.allocated), (unverified, &map.unverified)] {
            for (to, from) in bits.as_chunks_mut::<8>().0.iter_mut().zip(&words[r * 4..]) {
                *to = from.to_le_bytes();
            }
        }
        let crc = crc32fast::hash(&page[checksums_of(r)]);
        page[crc_of(r)].copy_from_slice(&crc.to_le_bytes());
    }
    sign(page, SECTOR);
}

/// Invalidates a region of an encoded map page, to preserve damage that was found when the page was
/// read.
pub(crate) fn keep_bad(page: &mut [u8], region: usize) {
    let crc = !crc32fast::hash(&page[checksums_of(region)]);
    page[crc_of(region)].copy_from_slice(&crc.to_le_bytes());
    sign(page, SECTOR);
}

pub(crate) fn bits_of(region: usize) -> std::ops::Range<usize> {
    let at = HEADER + region * MAP_BITS_BYTES;
    at..at + MAP_BITS_BYTES
}

fn crc_of(region: usize) -> std::ops::Range<usize> {
    let at = MAP_CRCS + region * 4;
    at..at + 4
}

fn checksums_of(region: usize) -> std::ops::Range<usize> {
    let at = SECTOR + region * MAP_CHECKSUMS_BYTES;
    at..at + MAP_CHECKSUMS_BYTES
}

/// Appends a page. `payload` fills in a zeroed buffer.
pub(super) fn encode(
    out: &mut BytesMut,
    kind: PageKind,
    index: u64,
    replica: ReplicaId,
    payload: impl FnOnce(&mut [u8]),
) {
    let page = append_page(out, kind, index, replica);
    payload(&mut page[HEADER..]);
    sign(page, PAGE as usize);
}

/// Appends a page that has only its header, and returns it.
fn append_page(out: &mut BytesMut, kind: PageKind, index: u64, replica: ReplicaId) -> &mut [u8] {
    let start = out.len();
    out.reserve(PAGE as usize);
    out.put_slice(&MAGIC);
    out.put_u32_le(0);
    out.put_u8(kind as u8);
    out.put_bytes(0, 7);
    out.put_u64_le(index);
    out.put_u64_le(0);
    out.put_slice(&replica.to_bytes());
    out.resize(start + PAGE as usize, 0);
    &mut out[start..]
}

/// Stores the page's checksum, which covers the bytes up to `end`.
pub(crate) fn sign(page: &mut [u8], end: usize) {
    let crc = crc32fast::hash(&page[8..end]);
    page[4..8].copy_from_slice(&crc.to_le_bytes());
}

/// The checksum that a page stores. In a map page it depends on the state and the checksum of every
/// block.
pub(crate) fn header_checksum(page: &[u8]) -> Option<u32> {
    Some(u32::from_le_bytes(*page.get(4..)?.first_chunk()?))
}

/// Whether a page has the expected kind, index and owner, and a valid checksum.
pub(crate) fn is_intact(page: &[u8], kind: PageKind, index: u64, replica: ReplicaId) -> bool {
    let end = if kind == PageKind::Map {
        SECTOR
    } else {
        PAGE as usize
    };
    page.len() == PAGE as usize
        && page[0..4] == MAGIC
        && page[4..8] == crc32fast::hash(&page[8..end]).to_le_bytes()
        && page[8] == kind as u8
        && page[16..24] == index.to_le_bytes()
        && page[32..48] == replica.to_bytes()
}

/// The payload of a page, if the page is intact.
pub(super) fn payload(
    page: &[u8],
    kind: PageKind,
    index: u64,
    replica: ReplicaId,
) -> Option<&[u8]> {
    is_intact(page, kind, index, replica).then(|| &page[HEADER..])
}

/// Decodes a map page, and tells which of its regions are damaged. Their blocks are unverified.
pub fn decode_map(
    page: &[u8],
    index: u64,
    replica: ReplicaId,
) -> (Box<MapPage>, [bool; MAP_REGIONS as usize]) {
    let mut map = MapPage::unverified();
    let mut bad = [true; _];
    if !is_intact(page, PageKind::Map, index, replica) {
        return (map, bad);
    }
    let is_damaged = |r| page[crc_of(r)] != crc32fast::hash(&page[checksums_of(r)]).to_le_bytes();
    for (r, bad) in bad.iter_mut().enumerate() {
        let checksums = &page[checksums_of(r)];
        *bad = is_damaged(r)
            || mutant::is(Mutant::TornMapIsAllBad) && (0..MAP_REGIONS as usize).any(is_damaged);
        if *bad {
            continue;
        }
        for (to, from) in map.sums[r * REGION_BLOCKS as usize..]
            .iter_mut()
            .zip(checksums.as_chunks::<4>().0)
        {
            *to = u32::from_le_bytes(*from);
        }
        let words = page[bits_of(r)].as_chunks::<8>().0;
        for i in 0..4 {
            map.allocated[r * 4 + i] = u64::from_le_bytes(words[i]);
            map.unverified[r * 4 + i] = u64::from_le_bytes(words[4 + i]);
        }
    }

    (map, bad)
}

/// Decodes a region whose checksums fail their own checksum, because the page is torn or damaged.
/// Every block that the write or the damage did not touch keeps its checksum. The page's first sector
/// must be intact.
pub(crate) fn salvage_region(page: &[u8], region: usize, map: &mut MapPage) {
    let words: Vec<u64> = page[bits_of(region)]
        .as_chunks::<8>()
        .0
        .iter()
        .map(|word| u64::from_le_bytes(*word))
        .collect();
    let (allocated, unverified) = words.split_at(words.len() / 2);
    for (i, checksum) in page[checksums_of(region)]
        .as_chunks::<4>()
        .0
        .iter()
        .enumerate()
    {
        let at = region * REGION_BLOCKS as usize + i;
        let checksum = u32::from_le_bytes(*checksum);
        if map.is_marked_bad(at) || map.is_zero(at) {
            continue;
        }
        if !bit(allocated, i) {
            map.clear(at);
            continue;
        }
        map.set(at, checksum);
        // With a checksum of 0, this sector is from a version of the page in which the block was
        // unallocated.
        if bit(unverified, i) || checksum == 0 {
            map.mark_unverified(at);
        }
    }
}

/// A page of the allocation journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalPage {
    /// Increases with each new page, and never wraps.
    pub number: u64,
    /// The oldest live page. Records in older pages are ignored.
    pub oldest: u64,
    /// The replica still held every write that it had acknowledged.
    pub whole: bool,
    /// First block and count.
    pub records: Vec<(u64, u32)>,
}

/// Appends an allocation journal page.
pub fn encode_journal(
    out: &mut BytesMut,
    slot: u64,
    replica: ReplicaId,
    cache_generation: [u8; 16],
    page: &JournalPage,
) {
    encode(out, PageKind::Journal, slot, replica, |mut out| {
        out.put_slice(&cache_generation);
        out.put_u64_le(page.number);
        out.put_u64_le(page.oldest);
        out.put_u32_le(page.records.len() as u32);
        out.put_u32_le(page.whole.into());
        for (first, count) in &page.records {
            out.put_u64_le(*first);
            out.put_u32_le(*count);
        }
    });
}

/// Decodes an allocation journal page. Returns `None` if it is damaged or from another page-cache
/// generation.
pub fn decode_journal(
    page: &[u8],
    slot: u64,
    replica: ReplicaId,
    cache_generation: [u8; 16],
) -> Option<JournalPage> {
    let payload = payload(page, PageKind::Journal, slot, replica)?;
    let mut fields = payload.strip_prefix(&cache_generation)?;
    let number = fields.get_u64_le();
    let oldest = fields.get_u64_le();
    let count = (fields.get_u32_le() as usize).min(JOURNAL_RECORDS);
    let whole = fields.get_u32_le() as u8 == 1;
    let record = |_| (fields.get_u64_le(), fields.get_u32_le());
    Some(JournalPage {
        number,
        oldest,
        whole,
        records: (0..count).map(record).collect(),
    })
}
