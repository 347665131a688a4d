//! The requests that erase a whole volume.

use bytes::Bytes;

use crate::block::BlockRequest;

/// Bytes in each write of an overwrite, and in each discard of a block erase.
const WRITE_BYTES: u64 = 4 << 20;
const DISCARD_BYTES: u64 = 512 << 20;

/// How to erase the volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Erase {
    /// The size of the volume.
    bytes: u64,
    /// One logical block to write everywhere; `None` for a block erase, which deallocates.
    pattern: Option<Bytes>,
    passes: u64,
    /// Whether each pass writes the inverse of the previous one.
    inverts: bool,
}

#[doc(hidden)]
impl Erase {
    /// Deallocates a volume of `bytes`.
    pub fn deallocate(bytes: u64) -> Self {
        Self {
            bytes,
            pattern: None,
            passes: 1,
            inverts: false,
        }
    }

    /// Fills a volume of `bytes` with copies of the logical block `pattern`, in at least one pass.
    pub fn overwrite(bytes: u64, pattern: Bytes, passes: u8, inverts: bool) -> Self {
        Self {
            bytes,
            pattern: Some(pattern),
            passes: passes.max(1).into(),
            inverts,
        }
    }
}

/// A sanitize operation in progress. It has one request in flight, and flushes after each.
#[derive(Debug)]
pub(crate) struct Sanitizer {
    erase: Erase,
    /// Bytes submitted, over all passes.
    done: u64,
    needs_flush: bool,
}

impl Sanitizer {
    pub(crate) fn new(erase: Erase) -> Self {
        Self {
            erase,
            done: 0,
            needs_flush: false,
        }
    }

    /// The submitted part, in 65,536ths.
    pub(crate) fn progress(&self) -> u16 {
        (u128::from(self.done) * u128::from(u16::MAX)
            / u128::from(self.erase.bytes * self.erase.passes)) as u16
    }

    /// The next request, or `None` when the volume is erased.
    pub(crate) fn next_request(&mut self) -> Option<BlockRequest> {
        if std::mem::take(&mut self.needs_flush) {
            return Some(BlockRequest::Flush);
        }
        let Erase {
            bytes,
            ref pattern,
            passes,
            inverts,
        } = self.erase;
        let pass = self.done / bytes;
        let offset = self.done % bytes;
        if pass == passes {
            return None;
        }
        let len = (bytes - offset).min(if pattern.is_some() {
            WRITE_BYTES
        } else {
            DISCARD_BYTES
        });
        self.done += len;
        self.needs_flush = true;
        Some(match pattern {
            None => BlockRequest::Discard { offset, len },
            Some(pattern) => {
                let mask = if inverts && pass % 2 == 1 { 0xff } else { 0 };
                let block: Vec<u8> = pattern.iter().map(|byte| byte ^ mask).collect();
                BlockRequest::Write {
                    offset,
                    data: block.repeat(len as usize / block.len()).into(),
                    fua: false,
                }
            }
        })
    }
}
