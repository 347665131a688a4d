//! Blobs, and the packs that hold them.
//!
//! ```text
//! blob    AES-256-GCM of: method, u8 (0 plain, 1 zstd), then the data; followed by the tag of 16 bytes
//! pack    the blobs, back to back; for each blob its slot, u16, and its length, u32; the number of blobs, u16
//! ```
//!
//! Integers are little-endian. A blob's slot is its position in the original pack, and its nonce.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use uuid::Uuid;

use super::keys::{BlobId, Cipher, Keys, TAG_BYTES};
use super::page::Pointer;
use crate::BackupId;

/// The most blobs in a pack. A full pack is uploaded.
pub(crate) const MAX_SLOTS: usize = 512;
/// The longest plaintext. A longer one is refused.
pub(crate) const MAX_BLOB_BYTES: usize = 1 << 20;
/// No more of a pack is read.
pub(crate) const MAX_PACK_BYTES: u64 = 32 << 20;
const ROW_BYTES: usize = 6;
pub(crate) const MAX_TABLE_BYTES: u64 = (MAX_SLOTS * ROW_BYTES + 2) as u64;
const PLAIN: u8 = 0;
const ZSTD: u8 = 1;
const ZSTD_LEVEL: i32 = 3;

/// The id of the job that stored a pack, and a salt of 16 bytes. Packs with the same salt have the
/// same contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct PackId(pub [u8; 32]);

impl PackId {
    /// The job must never repeat a `number`.
    pub fn new(job: BackupId, number: u64) -> Self {
        let hash = blake3::Hasher::new()
            .update(job.0.as_bytes())
            .update(&number.to_le_bytes())
            .finalize();
        Self(*hash.as_bytes()).copied_by(job)
    }

    /// The id of another job's copy of this pack.
    pub fn copied_by(mut self, job: BackupId) -> Self {
        self.0[..16].copy_from_slice(job.0.as_bytes());
        self
    }

    /// The pack's key depends only on this, so that a copy needs no re-encryption.
    fn salt(&self) -> &[u8] {
        &self.0[16..]
    }

    /// Decides which round of a verification reads the pack (B12). The salts spread the packs
    /// evenly.
    pub fn position(&self) -> u64 {
        self.salt()[..4]
            .iter()
            .fold(0, |position, byte| (position << 8) | u64::from(*byte))
    }

    pub fn job(self) -> BackupId {
        BackupId(Uuid::from_slice(&self.0[..16]).expect("a UUID has 16 bytes"))
    }

    pub fn parse(text: &str) -> Option<Self> {
        hex::decode(text).ok()?.try_into().ok().map(Self)
    }
}

impl fmt::Display for PackId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// A blob before encryption.
pub(crate) struct Compressed(Vec<u8>);

impl Compressed {
    pub fn new(plaintext: &[u8]) -> Self {
        thread_local! {
            static CONTEXT: RefCell<zstd::zstd_safe::CCtx<'static>> = RefCell::default();
        }
        assert!(
            plaintext.len() <= MAX_BLOB_BYTES,
            "readers refuse a longer blob"
        );
        let mut bytes = vec![0; 1 + plaintext.len() + TAG_BYTES];
        // Data that does not fit into its own length is stored as it is.
        let room = &mut bytes[1..=plaintext.len()];
        let (method, len) = match CONTEXT
            .with_borrow_mut(|context| context.compress(room, plaintext, ZSTD_LEVEL))
        {
            Ok(len) => (ZSTD, len),
            Err(_) => {
                room.copy_from_slice(plaintext);
                (PLAIN, plaintext.len())
            }
        };
        bytes[0] = method;
        bytes.truncate(1 + len);
        Self(bytes)
    }
}

/// Decrypts and decompresses a blob, and checks it against its id (B6). The error is the cause of
/// the damage.
pub(crate) fn open_blob(
    keys: &Keys,
    pointer: &Pointer,
    sealed: &[u8],
) -> Result<Vec<u8>, &'static str> {
    if sealed.len() != pointer.len as usize {
        return Err("it is truncated");
    }
    let plaintext = unseal(keys, pointer.pack, pointer.slot, sealed)?;
    if keys.blob_id(&plaintext) != pointer.id {
        return Err("a blob does not match its id");
    }
    Ok(plaintext)
}

/// Decrypts and decompresses a blob whose id is unknown.
pub(crate) fn unseal(
    keys: &Keys,
    pack: PackId,
    slot: u16,
    sealed: &[u8],
) -> Result<Vec<u8>, &'static str> {
    let mut bytes = keys
        .pack_cipher(pack.salt())
        .open(slot, sealed)
        .ok_or("a blob fails authentication")?;
    match bytes.split_first() {
        Some((&PLAIN, _)) => Ok(bytes.split_off(1)),
        Some((&ZSTD, frame)) => {
            zstd::bulk::decompress(frame, MAX_BLOB_BYTES).map_err(|_| "a blob is not valid zstd")
        }
        _ => Err("a blob has an unknown compression method"),
    }
}

/// A pack that is being filled.
pub(crate) struct PackBuilder {
    id: PackId,
    cipher: Cipher,
    bytes: Vec<u8>,
    table: Vec<u8>,
}

impl PackBuilder {
    /// `expected_bytes` may be exceeded by one blob without a reallocation.
    pub fn new(keys: &Keys, id: PackId, expected_bytes: usize) -> Self {
        let room = expected_bytes + expected_bytes.min(2 * MAX_BLOB_BYTES);
        Self {
            id,
            cipher: keys.pack_cipher(id.salt()),
            bytes: Vec::with_capacity(room),
            table: Vec::new(),
        }
    }

    fn blobs(&self) -> usize {
        self.table.len() / ROW_BYTES
    }

    pub fn is_full(&self, pack_bytes: usize) -> bool {
        self.bytes.len() >= pack_bytes || self.blobs() == MAX_SLOTS
    }

    pub fn add(&mut self, id: BlobId, Compressed(mut blob): Compressed) -> Pointer {
        assert!(
            self.blobs() < MAX_SLOTS,
            "readers refuse a pointer to a later slot"
        );
        let slot = self.blobs() as u16;
        let offset = self.bytes.len() as u32;
        self.cipher.seal(slot, &mut blob);
        self.append(slot, &blob);
        Pointer {
            id,
            pack: self.id,
            slot,
            offset,
            len: blob.len() as u32,
        }
    }

    fn append(&mut self, slot: u16, sealed: &[u8]) {
        self.bytes.extend_from_slice(sealed);
        self.table.extend_from_slice(&slot.to_le_bytes());
        self.table
            .extend_from_slice(&(sealed.len() as u32).to_le_bytes());
    }

    pub fn finish(mut self) -> (PackId, Vec<u8>) {
        let blobs = self.blobs() as u16;
        self.bytes.extend_from_slice(&self.table);
        self.bytes.extend_from_slice(&blobs.to_le_bytes());
        (self.id, self.bytes)
    }
}

/// Each slot's bytes in a pack or in a compacted copy.
pub(crate) type Table = BTreeMap<u16, Range<u64>>;

/// Reads the table from the last bytes of an object of `size` bytes.
pub(crate) fn read_table(tail: &[u8], size: u64) -> Option<Table> {
    let (rest, blobs) = tail.split_last_chunk()?;
    let rows = &rest[rest
        .len()
        .checked_sub(usize::from(u16::from_le_bytes(*blobs)) * ROW_BYTES)?..];
    let mut table = Table::new();
    let mut offset = 0;
    for row in rows.chunks(ROW_BYTES) {
        let (slot, len) = row.split_first_chunk()?;
        let end = offset + u64::from(u32::from_le_bytes(len.try_into().ok()?));
        table.insert(u16::from_le_bytes(*slot), offset..end);
        offset = end;
    }
    (offset + rows.len() as u64 + 2 == size).then_some(table)
}

/// The blobs of one pack that backups need.
#[derive(Clone, Default)]
pub(crate) struct Usage {
    slots: [u64; MAX_SLOTS / 64],
    /// The size of a pack with only these blobs, less its last 2 bytes.
    pub bytes: u64,
}

impl Usage {
    pub fn add(&mut self, pointer: &Pointer) {
        if !self.contains(pointer.slot) {
            self.slots[usize::from(pointer.slot / 64)] |= 1 << (pointer.slot % 64);
            self.bytes += u64::from(pointer.len) + ROW_BYTES as u64;
        }
    }

    fn contains(&self, slot: u16) -> bool {
        self.slots[usize::from(slot / 64)] & (1 << (slot % 64)) != 0
    }
}

/// Copies the used blobs of a pack. Returns `None` if any of them is absent or damaged.
pub(crate) fn compact(keys: &Keys, id: PackId, pack: &[u8], usage: &Usage) -> Option<Vec<u8>> {
    let table = read_table(pack, pack.len() as u64)?;
    let mut copy = PackBuilder::new(keys, id, pack.len() / 2);
    for slot in (0..MAX_SLOTS as u16).filter(|slot| usage.contains(*slot)) {
        let range = table.get(&slot)?;
        let sealed = &pack[range.start as usize..range.end as usize];
        copy.cipher.open(slot, sealed)?;
        copy.append(slot, sealed);
    }
    Some(copy.finish().1)
}

/// Whether an object has every used blob intact. Pointers have offsets in the original, so that
/// must have all its slots.
pub(crate) fn is_intact(
    keys: &Keys,
    id: PackId,
    pack: &[u8],
    usage: &Usage,
    is_original: bool,
) -> bool {
    let Some(table) = read_table(pack, pack.len() as u64) else {
        return false;
    };
    let has_every_slot = table
        .keys()
        .zip(0..)
        .all(|(slot, expected): (&u16, u32)| u32::from(*slot) == expected);
    (has_every_slot || !is_original) && compact(keys, id, pack, usage).is_some()
}
