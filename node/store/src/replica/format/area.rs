//! The encodings of the snapshot area's pages, and of the catalogue's copies.
//! `docs/design/on-disk-format.md` gives the offsets.

use bytes::{Buf, BufMut, Bytes};
use proto_base::catalogue::{Catalogue, MAX_CATALOGUE_BYTES};
use proto_frame::frame::Stamp;
use uuid::Uuid;

use super::layout::{PAGE, SECTOR};
use super::stamps::{STAMP_BYTES, get_stamp, put_stamp};

/// The room for each of the catalogue's two copies.
pub const CATALOGUE_COPY_BYTES: u64 = 384 << 10;
/// The slots of the two index roots. The area journal follows them.
pub(crate) const ROOT_SLOTS: u32 = 2;
pub(crate) const LEAF_VERSIONS: usize = (PAGE_BYTES - LEAF_HEADER) / VERSION_BYTES;
/// A page also has room for the records of the previous page.
pub(crate) const JOURNAL_RECORDS: usize =
    (PAGE_BYTES - JOURNAL_HEADER - 2 * STAMP_BYTES - 4) / VERSION_BYTES / 2;
/// Pointers in a directory page, and the levels of such pages above the leaves.
pub(crate) const FANOUT: usize = PAGE_BYTES / POINTER_BYTES;
pub(crate) const DEPTH: usize = 3;
/// Slot numbers from here on stand for states without data.
pub(crate) const MAX_SLOTS: u32 = u32::MAX - 255;

const PAGE_BYTES: usize = PAGE as usize;
const VERSION_BYTES: usize = 16;
const POINTER_BYTES: usize = 12;
const LEAF_HEADER: usize = 16;
const JOURNAL_HEADER: usize = 48;
/// The bit in the count of the repeated records that stands for [`JournalPage::follows_empty`].
const FOLLOWS_EMPTY: u32 = 1 << 31;
const CATALOGUE_HEADER: usize = 32;
const MAX_JOURNAL_PAGES: u32 = 4096;

const _: () = assert!(CATALOGUE_HEADER + MAX_CATALOGUE_BYTES <= CATALOGUE_COPY_BYTES as usize);

/// One version of a block: an entry of the index, or a record of the area journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Version {
    pub block: u32,
    pub generation: u32,
    /// Where its data is, or one of the constants below.
    pub slot: u32,
    pub checksum: u32,
}

impl Version {
    pub const ZERO: u32 = u32::MAX;
    /// No replica had a good copy (R10).
    pub const BAD: u32 = u32::MAX - 1;
    /// In the area journal: the version is removed.
    pub const GONE: u32 = u32::MAX - 2;

    pub fn key(&self) -> u64 {
        u64::from(self.block) << 32 | u64::from(self.generation)
    }

    pub fn has_data(&self) -> bool {
        self.slot < MAX_SLOTS
    }

    pub fn gone(self) -> Self {
        Self {
            slot: Self::GONE,
            checksum: 0,
            ..self
        }
    }
}

fn put_versions(mut out: &mut [u8], versions: &[Version]) {
    for version in versions {
        for n in [
            version.block,
            version.generation,
            version.slot,
            version.checksum,
        ] {
            out.put_u32_le(n);
        }
    }
}

fn get_versions(mut bytes: &[u8], count: u32) -> Option<Vec<Version>> {
    let fits = count as usize <= bytes.len() / VERSION_BYTES;
    let version = |_| {
        let [block, generation, slot, checksum] = [(); 4].map(|()| bytes.get_u32_le());
        Version {
            block,
            generation,
            slot,
            checksum,
        }
    };
    fits.then(|| (0..count).map(version).collect())
}

/// The two copies of an index page, and its checksum. The default points to nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pointer {
    pub slots: [u32; 2],
    pub checksum: u32,
}

impl Pointer {
    pub fn is_null(&self) -> bool {
        self.slots[0] == 0
    }

    pub fn matches(&self, page: &[u8]) -> bool {
        page.len() == PAGE_BYTES && crc32fast::hash(page) == self.checksum
    }

    fn put(&self, out: &mut &mut [u8]) {
        for n in [self.slots[0], self.slots[1], self.checksum] {
            out.put_u32_le(n);
        }
    }

    fn get(bytes: &mut &[u8]) -> Self {
        Self {
            slots: [bytes.get_u32_le(), bytes.get_u32_le()],
            checksum: bytes.get_u32_le(),
        }
    }
}

/// Appends a page of zeroes and returns it.
fn new_page(out: &mut Vec<u8>) -> &mut [u8] {
    let start = out.len();
    out.resize(start + PAGE_BYTES, 0);
    &mut out[start..]
}

/// Stores the magic, and the checksum of all that follows the two.
fn sign(bytes: &mut [u8], magic: [u8; 4]) {
    let checksum = crc32fast::hash(&bytes[8..]);
    bytes[..8].copy_from_slice([magic, checksum.to_le_bytes()].as_flattened());
}

/// What follows the magic and the checksum, if both are right.
fn signed(bytes: &[u8], magic: [u8; 4]) -> Option<&[u8]> {
    let (checksum, rest) = bytes.strip_prefix(&magic)?.split_first_chunk::<4>()?;
    (*checksum == crc32fast::hash(rest).to_le_bytes()).then_some(rest)
}

pub(crate) fn encode_leaf(out: &mut Vec<u8>, versions: &[Version]) {
    let page = new_page(out);
    page[..8].copy_from_slice([*b"m9lf", (versions.len() as u32).to_le_bytes()].as_flattened());
    put_versions(&mut page[LEAF_HEADER..], versions);
}

/// Decodes a page that matches its pointer.
pub(crate) fn decode_leaf(page: &[u8]) -> Option<Vec<Version>> {
    let versions = get_versions(
        &page[LEAF_HEADER..],
        page.strip_prefix(b"m9lf")?.get_u32_le(),
    )?;
    (!versions.is_empty() && versions.is_sorted_by(|a, b| a.key() < b.key())).then_some(versions)
}

pub(crate) fn encode_directory(out: &mut Vec<u8>, pointers: &[Pointer]) {
    let mut page = new_page(out);
    for pointer in pointers {
        pointer.put(&mut page);
    }
}

/// Decodes a page that matches its pointer.
pub(crate) fn decode_directory(mut page: &[u8]) -> impl Iterator<Item = Pointer> {
    (0..FANOUT).map(move |_| Pointer::get(&mut page))
}

/// The index root. It fills only the first sector of its page, so it cannot be torn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Root {
    /// Tells this area from all earlier ones in the same place. Never 0.
    pub id: u64,
    /// Rises with each checkpoint.
    pub sequence: u64,
    /// The first journal page that is not in the index.
    pub tail: u64,
    pub journal_pages: u32,
    /// The area's length.
    pub slots: u32,
    pub top: Pointer,
    /// The newest stamp of the versions in the index (W13).
    pub stamp: Stamp,
}

impl Root {
    pub fn encode(&self) -> Bytes {
        let mut page = vec![0; PAGE_BYTES];
        let mut fields = &mut page[8..];
        for n in [self.id, self.sequence, self.tail] {
            fields.put_u64_le(n);
        }
        for n in [self.journal_pages, self.slots] {
            fields.put_u32_le(n);
        }
        self.top.put(&mut fields);
        put_stamp(&mut fields, self.stamp);
        sign(&mut page[..SECTOR], *b"m9ix");
        page.into()
    }

    pub fn decode(page: &[u8]) -> Option<Self> {
        let mut fields = signed(page.get(..SECTOR)?, *b"m9ix")?;
        let [id, sequence, tail] = [(); 3].map(|()| fields.get_u64_le());
        let [journal_pages, slots] = [(); 2].map(|()| fields.get_u32_le());
        let is_valid = (2..=MAX_JOURNAL_PAGES).contains(&journal_pages)
            && (ROOT_SLOTS + journal_pages..=MAX_SLOTS).contains(&slots)
            && sequence.max(tail) < u64::MAX / 2;
        is_valid.then(|| Self {
            id,
            sequence,
            tail,
            journal_pages,
            slots,
            top: Pointer::get(&mut fields),
            stamp: get_stamp(&mut fields).unwrap_or_default(),
        })
    }
}

/// The records of one page of the area journal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Records {
    pub versions: Vec<Version>,
    /// The newest stamp of their writes (W13).
    pub stamp: Stamp,
}

/// A page of the area journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct JournalPage {
    pub number: u64,
    /// All pages below this number, and the data that they name, were durable when this one was
    /// written.
    pub synced: u64,
    pub records: Records,
    /// The records of the previous page, which restore it (S12). An empty list restores nothing.
    pub previous: Records,
    /// The previous page is empty, and `previous` has the records of the one before it. A disk may
    /// lose both with one write.
    pub follows_empty: bool,
}

impl JournalPage {
    pub fn encode(&self, out: &mut Vec<u8>, area: u64) {
        let page = new_page(out);
        let mut fields = &mut page[8..];
        for n in [area, self.number, self.synced] {
            fields.put_u64_le(n);
        }
        let own = &self.records.versions;
        fields.put_u32_le(own.len() as u32);
        put_versions(&mut page[JOURNAL_HEADER..], own);
        let mut rest = &mut page[JOURNAL_HEADER + own.len() * VERSION_BYTES..];
        put_stamp(&mut rest, self.records.stamp);
        put_stamp(&mut rest, self.previous.stamp);
        let flag = if self.follows_empty { FOLLOWS_EMPTY } else { 0 };
        rest.put_u32_le(self.previous.versions.len() as u32 | flag);
        put_versions(rest, &self.previous.versions);
        sign(page, *b"m9jr");
    }

    /// A page of release 0.6.0 has only zeroes after its records, if anything.
    pub fn decode(page: &[u8], area: u64) -> Option<Self> {
        let mut fields = signed(page, *b"m9jr")?;
        let [id, number, synced] = [(); 3].map(|()| fields.get_u64_le());
        let versions = get_versions(&page[JOURNAL_HEADER..], fields.get_u32_le())?;
        let mut rest = &page[JOURNAL_HEADER + versions.len() * VERSION_BYTES..];
        let stamp = get_stamp(&mut rest).unwrap_or_default();
        let previous_stamp = get_stamp(&mut rest).unwrap_or_default();
        let previous_count = rest.try_get_u32_le().unwrap_or(0);
        let previous = Records {
            versions: get_versions(rest, previous_count & !FOLLOWS_EMPTY)?,
            stamp: previous_stamp,
        };
        (id == area && number < u64::MAX / 2).then_some(Self {
            number,
            synced,
            records: Records { versions, stamp },
            previous,
            follows_empty: previous_count & FOLLOWS_EMPTY != 0,
        })
    }

    /// The earlier pages, as far as this one repeats them.
    pub fn restore_previous(&self) -> Vec<Self> {
        if self.previous.versions.is_empty() {
            return Vec::new();
        }
        let empty = self.follows_empty.then(Records::default);
        let newest_first = empty.into_iter().chain([self.previous.clone()]);
        let page = |(number, records)| Self {
            number,
            synced: 0,
            records,
            previous: Records::default(),
            follows_empty: false,
        };
        (0..self.number).rev().zip(newest_first).map(page).collect()
    }
}

/// One copy of the catalogue, in whole pages. With `padded` it fills its room, so that later copies
/// need no new space.
pub(crate) fn encode_catalogue(format_id: Uuid, catalogue: &Catalogue, padded: bool) -> Bytes {
    let json = catalogue.encode();
    let mut bytes = vec![0; 8];
    bytes.put_slice(format_id.as_bytes());
    bytes.put_u64_le(json.len() as u64);
    bytes.put_slice(&json);
    sign(&mut bytes, *b"m9ct");
    bytes.resize(
        if padded {
            CATALOGUE_COPY_BYTES as usize
        } else {
            bytes.len().next_multiple_of(PAGE_BYTES)
        },
        0,
    );
    bytes.into()
}

/// The length of a copy in whole pages, from its first page. It is not verified yet.
pub(crate) fn catalogue_len(first_page: &[u8]) -> u32 {
    let json = first_page
        .get(24..CATALOGUE_HEADER)
        .map_or(0, |mut field| field.get_u64_le());
    (CATALOGUE_HEADER + json.min(MAX_CATALOGUE_BYTES as u64) as usize).next_multiple_of(PAGE_BYTES)
        as u32
}

pub(crate) fn decode_catalogue(format_id: Uuid, bytes: &[u8]) -> Option<Catalogue> {
    let json = usize::try_from(bytes.get(24..CATALOGUE_HEADER)?.get_u64_le()).ok()?;
    let fields = signed(bytes.get(..json.checked_add(CATALOGUE_HEADER)?)?, *b"m9ct")?;
    Catalogue::decode(&fields.strip_prefix(format_id.as_bytes())?[8..]).ok()
}
