//! The on-disk formats, and how each encodes bitmap pages and map pages.
//!
//! Layout 3 lives in sparse files, where unwritten and punched space reads as zeroes. Layout 4 may
//! live on a device, where such space holds arbitrary old data. A layout 4 replica may therefore
//! recompute a block's checksum only if it knows that it wrote the block, and that knowledge has to
//! survive a torn write (R10):
//!
//! - Each 512-byte sector of a bitmap page has its own checksum, so a torn page is a valid mix of
//!   old and new bits.
//! - The first sector of a map page holds the state of every block, so a torn page loses only
//!   checksums.
//! - If the first sector is lost as well, the blocks are marked bad until they are written again.
//!
//! `docs/design/on-disk-format.md` gives the offsets.

pub(crate) mod area;
pub(crate) mod extents;
pub(crate) mod hash;
pub(crate) mod ids;
pub(crate) mod layout;
pub(crate) mod legacy;
pub(crate) mod log_layout;
pub(crate) mod log_tail;
#[doc(hidden)]
pub mod segment;
pub(crate) mod stamps;
pub(crate) mod superblock;
pub(crate) mod torn;

use bytes::{BufMut, BytesMut};
use proto_base::id::ReplicaId;
use proto_base::limits::REGION_BLOCKS;
use proto_base::mutant::{self, Mutant};
use uuid::Uuid;

use self::layout::{
    BITMAP_WORDS, MAP_BLOCKS, MAP_REGIONS, MapPage, PAGE, PageKind, SECTOR, UNMAPPED_CHECKSUM,
};
use self::legacy::layout3;
use self::stamps::RegionStamps;

/// Marks a sector of a layout 4 bitmap page.
const SECTOR_MAGIC: [u8; 4] = *b"m9bm";
/// Bytes of magic and checksum at the start of such a sector.
const SECTOR_HEADER: usize = 8;
const SECTORS: usize = PAGE as usize / SECTOR;
/// Offset of the third state bit of each block in a layout 4 map page.
const MARKS: usize = 272;
/// Offset of the version in a map page. It is 0 unless layout 7 has written the page.
const MAP_VERSION: usize = 24;
const MAP_WORDS: usize = MAP_BLOCKS as usize / 64;
/// Offset of the regions' stamps, which fill the first sector of a map page.
const STAMPS: usize = MARKS + MAP_WORDS * 8;

const _: () = assert!(SECTORS * (SECTOR - SECTOR_HEADER) == BITMAP_WORDS * 8);
const _: () = assert!(
    layout::MAP_CRCS + MAP_REGIONS as usize * 4 <= MARKS
        && STAMPS + MAP_REGIONS as usize * RegionStamps::BYTES <= SECTOR
);

/// The on-disk format of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// A data file and a meta file.
    V3,
    /// One container. The id is drawn at random whenever a container is formatted, so that pages
    /// left by an earlier replica are invalid even if that replica had the same id.
    V4(Uuid),
    /// Layout 4 with a write log.
    V5(Uuid),
}

impl Format {
    /// The layout version in the superblock.
    pub fn version(self) -> u32 {
        match self {
            Self::V3 => layout3::LAYOUT_VERSION,
            Self::V4(_) => 4,
            Self::V5(_) => 5,
        }
    }

    /// The format id as it is stored; zero for layout 3.
    pub fn id(self) -> Uuid {
        self.container_id().unwrap_or_default()
    }

    fn container_id(self) -> Option<Uuid> {
        match self {
            Self::V3 => None,
            Self::V4(id) | Self::V5(id) => Some(id),
        }
    }

    /// The format with this stored version and id, if the version is known.
    pub fn from_stored(version: u32, id: Uuid) -> Option<Self> {
        [Self::V3, Self::V4(id), Self::V5(id)]
            .into_iter()
            .find(|format| format.version() == version)
    }

    /// Whether unallocated blocks may hold old data, even after a punch.
    pub fn has_old_contents(self) -> bool {
        self != Self::V3
    }

    /// Whether acknowledged writes may exist only in a write log.
    pub fn has_log(self) -> bool {
        matches!(self, Self::V5(_))
    }
}

/// The rules that a replica follows. Layout 6 is layout 4 or 5 with a history, and follows theirs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LayoutKind {
    /// Sparse files, without a log.
    V3,
    /// A container without a log.
    V4,
    /// A container in whose log an earlier release may have left small FUA overwrites.
    V5,
    /// A container with today's write log, which keeps its [`Format`] from before the conversion.
    V7,
}

impl LayoutKind {
    /// The layout in which a replica is formatted. Only its superblock knows of a conversion.
    pub(crate) fn formatted_as(format: Format) -> Self {
        match format {
            Format::V3 => Self::V3,
            Format::V4(_) => Self::V4,
            Format::V5(_) => Self::V5,
        }
    }
}

/// Encodes and decodes the bitmap pages and map pages of one replica.
#[derive(Clone, Copy, Debug)]
pub struct PageCodec {
    pub format: Format,
    pub replica: ReplicaId,
}

impl PageCodec {
    /// Appends a bitmap page. Missing words are zero.
    pub fn encode_bitmap(
        self,
        out: &mut BytesMut,
        kind: PageKind,
        index: u64,
        mut words: impl Iterator<Item = u64>,
    ) {
        let Some(id) = self.format.container_id() else {
            return layout3::encode_bitmap(out, kind, index, self.replica, words);
        };
        for sector in 0..SECTORS {
            let mut bits = [0; SECTOR - SECTOR_HEADER];
            for (to, word) in bits.as_chunks_mut::<8>().0.iter_mut().zip(&mut words) {
                *to = word.to_le_bytes();
            }
            out.put_slice(&SECTOR_MAGIC);
            out.put_u32_le(sector_checksum(id, kind, index, sector, &bits));
            out.put_slice(&bits);
        }
    }

    /// The words of a bitmap page, or `None` if any part of it is damaged.
    pub fn decode_bitmap(self, page: &[u8], kind: PageKind, index: u64) -> Option<Vec<u64>> {
        let Some(id) = self.format.container_id() else {
            return layout3::decode_bitmap(page, kind, index, self.replica).map(Iterator::collect);
        };
        let mut words = Vec::with_capacity(BITMAP_WORDS);
        for (sector, bytes) in page.as_chunks::<SECTOR>().0.iter().enumerate() {
            let (header, bits) = bytes.split_at(SECTOR_HEADER);
            let checksum = sector_checksum(id, kind, index, sector, bits);
            if header[..4] != SECTOR_MAGIC || header[4..] != checksum.to_le_bytes() {
                return None;
            }
            words.extend(
                bits.as_chunks::<8>()
                    .0
                    .iter()
                    .map(|word| u64::from_le_bytes(*word)),
            );
        }
        (words.len() == BITMAP_WORDS).then_some(words)
    }

    /// The version of a map page of a container, if its first sector is intact (W7).
    pub(crate) fn map_version(self, page: &[u8], index: u64) -> Option<u32> {
        let id = ReplicaId(self.format.container_id()?);
        let version = *page.get(MAP_VERSION..)?.first_chunk()?;
        layout::is_intact(page, PageKind::Map, index, id).then_some(u32::from_le_bytes(version))
    }

    /// Gives an encoded map page its version.
    pub(crate) fn set_map_version(page: &mut [u8], version: u32) {
        page[MAP_VERSION..MAP_VERSION + 4].copy_from_slice(&version.to_le_bytes());
        layout::sign(page, SECTOR);
    }

    /// Appends a map page.
    pub fn encode_map(self, out: &mut BytesMut, index: u64, map: &MapPage) {
        let Some(id) = self.format.container_id() else {
            return layout::encode_map(out, index, self.replica, map);
        };
        let start = out.len();
        layout::encode_map(out, index, ReplicaId(id), map);
        let page = &mut out[start..];
        for word in 0..MAP_WORDS {
            let bad = ones(map.unverified[word]).filter(|bit| map.is_marked_bad(word * 64 + bit));
            let marks = bad.fold(map.explicit_zero[word], |marks, bit| marks | 1 << bit);
            page[MARKS + word * 8..][..8].copy_from_slice(&marks.to_le_bytes());
        }
        for (region, stamps) in map.stamps.iter().enumerate() {
            stamps.encode(&mut page[STAMPS + region * RegionStamps::BYTES..]);
        }
        layout::sign(page, SECTOR);
    }

    /// Decodes a map page, and tells which of its regions are damaged.
    ///
    /// If the first sector is intact, a damaged region keeps its blocks' checksums. A wrong checksum
    /// makes its block bad. A lost checksum would be recomputed, from data that may be damaged too (W1).
    pub fn decode_map(
        self,
        page: &[u8],
        index: u64,
    ) -> (Box<MapPage>, [bool; MAP_REGIONS as usize]) {
        let (mut map, damaged) = self.decode_intact_parts(page, index);
        let owner = self.format.container_id().map_or(self.replica, ReplicaId);
        for region in (0..damaged.len()).filter(|region| damaged[*region]) {
            if layout::is_intact(page, PageKind::Map, index, owner)
                && !mutant::is(Mutant::DamagedChecksumsDropped)
                && !mutant::is(Mutant::TornMapIsAllBad)
            {
                layout::salvage_region(page, region, &mut map);
            }
        }
        (map, damaged)
    }

    /// The blocks of a damaged region are unverified.
    fn decode_intact_parts(
        self,
        page: &[u8],
        index: u64,
    ) -> (Box<MapPage>, [bool; MAP_REGIONS as usize]) {
        let Some(id) = self.format.container_id() else {
            return layout::decode_map(page, index, self.replica);
        };
        let (mut map, damaged) = layout::decode_map(page, index, ReplicaId(id));
        if !layout::is_intact(page, PageKind::Map, index, ReplicaId(id)) {
            if !mutant::is(Mutant::OldContentsTrusted) {
                for block in 0..MAP_BLOCKS as usize {
                    map.mark_unmapped(block);
                }
            }
            return (map, damaged);
        }
        let word_at =
            |at: usize| u64::from_le_bytes(page[at..at + 8].try_into().expect("eight bytes"));
        let region_words = REGION_BLOCKS as usize / 64;
        for word in 0..MAP_WORDS {
            let region = word / region_words;
            if damaged[region] {
                let allocated = word_at(layout::bits_of(region).start + word % region_words * 8);
                map.allocated[word] = allocated;
                map.unverified[word] = allocated;
            }
            let marks = word_at(MARKS + word * 8);
            map.explicit_zero[word] = marks & !map.allocated[word];
            for block in ones(marks & map.allocated[word]).map(|bit| word * 64 + bit) {
                if map.sums[block] == UNMAPPED_CHECKSUM {
                    map.mark_unmapped(block);
                } else {
                    map.mark_bad(block);
                }
            }
        }
        for (region, stamps) in map.stamps.iter_mut().enumerate() {
            *stamps = RegionStamps::decode(&page[STAMPS + region * RegionStamps::BYTES..]);
        }
        (map, damaged)
    }
}

/// The checksum also covers the sector's owner and position, so a stale or misplaced sector is
/// invalid.
fn sector_checksum(id: Uuid, kind: PageKind, index: u64, sector: usize, bits: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(id.as_bytes());
    hasher.update(&index.to_le_bytes());
    hasher.update(&[kind as u8, sector as u8]);
    hasher.update(bits);
    hasher.finalize()
}

/// The positions of the set bits, in ascending order.
fn ones(word: u64) -> impl Iterator<Item = usize> {
    let end = word.bit_width();
    (0..end as usize).filter(move |bit| word >> bit & 1 == 1)
}
