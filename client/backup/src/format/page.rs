//! Pointers to blobs, and the pages that list them.
//!
//! ```text
//! pointer   0  blob id, 32 bytes    32  pack id, 32 bytes    64  slot, u16    66  offset, u32    70  length, u32
//! ```
//!
//! Integers are little-endian. A pointer of zeroes is absent, and a page omits trailing absent
//! pointers.

use serde::{Deserialize, Serialize};

use super::keys::BlobId;
use super::pack::{MAX_BLOB_BYTES, MAX_SLOTS, PackId};

const POINTER_BYTES: usize = 74;

/// A blob's id, and its place in the original pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(crate) struct Pointer {
    pub id: BlobId,
    pub pack: PackId,
    pub slot: u16,
    pub offset: u32,
    /// The stored bytes, including the tag.
    pub len: u32,
}

/// Pointers to segments, or to the pages of the next level.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Page(Vec<Option<Pointer>>);

impl Pointer {
    fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(&self.id);
        bytes.extend_from_slice(&self.pack.0);
        bytes.extend_from_slice(&self.slot.to_le_bytes());
        bytes.extend_from_slice(&self.offset.to_le_bytes());
        bytes.extend_from_slice(&self.len.to_le_bytes());
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (id, rest) = bytes.split_first_chunk()?;
        let (pack, rest) = rest.split_first_chunk()?;
        let (slot, rest) = rest.split_first_chunk()?;
        let (offset, rest) = rest.split_first_chunk()?;
        let pointer = Self {
            id: *id,
            pack: PackId(*pack),
            slot: u16::from_le_bytes(*slot),
            offset: u32::from_le_bytes(*offset),
            len: u32::from_le_bytes(rest.try_into().ok()?),
        };
        let valid = usize::from(pointer.slot) < MAX_SLOTS
            && (1..=2 * MAX_BLOB_BYTES).contains(&(pointer.len as usize));
        valid.then_some(pointer)
    }

    /// Whether `next` is stored right after this blob, so that one request reads both.
    pub fn precedes(&self, next: &Self) -> bool {
        self.pack == next.pack
            && u64::from(self.offset) + u64::from(self.len) == u64::from(next.offset)
    }
}

impl From<Pointer> for String {
    fn from(pointer: Pointer) -> Self {
        let mut bytes = Vec::new();
        pointer.encode(&mut bytes);
        hex::encode(bytes)
    }
}

impl TryFrom<String> for Pointer {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        hex::decode(text)
            .ok()
            .and_then(|bytes| Self::decode(&bytes))
            .ok_or("invalid pointer")
    }
}

impl Page {
    pub fn decode(bytes: &[u8], fanout: u64) -> Option<Self> {
        if !bytes.len().is_multiple_of(POINTER_BYTES)
            || (bytes.len() / POINTER_BYTES) as u64 > fanout
        {
            return None;
        }
        let entry = |bytes| {
            if crate::is_zero(bytes) {
                Some(None)
            } else {
                Pointer::decode(bytes).map(Some)
            }
        };
        bytes
            .chunks(POINTER_BYTES)
            .map(entry)
            .collect::<Option<_>>()
            .map(Self)
    }

    /// The result is empty if every pointer is absent.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.0.len() * POINTER_BYTES);
        for (index, pointer) in self.present() {
            bytes.resize(index as usize * POINTER_BYTES, 0);
            pointer.encode(&mut bytes);
        }
        bytes
    }

    pub fn get(&self, index: u64) -> Option<Pointer> {
        self.0.get(index as usize).copied().flatten()
    }

    pub fn set(&mut self, index: u64, pointer: Option<Pointer>) {
        self.0.resize(self.0.len().max(index as usize + 1), None);
        self.0[index as usize] = pointer;
    }

    /// An index from which all pointers are absent.
    pub fn end(&self) -> u64 {
        self.0.len() as u64
    }

    pub fn present(&self) -> impl Iterator<Item = (u64, Pointer)> {
        (0..)
            .zip(&self.0)
            .filter_map(|(index, pointer)| Some((index, (*pointer)?)))
    }
}
