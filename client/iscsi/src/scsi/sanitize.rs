//! SANITIZE (SBC-4 §4.11, §5.30): its parameter list, and the requests that erase the whole medium.

use bytes::Bytes;

use super::be;
use super::change::Change;
use super::sense::Sense;
use crate::block::BlockRequest;

/// Service actions.
pub(super) const OVERWRITE: u8 = 0x01;
const BLOCK_ERASE: u8 = 0x02;

/// Bytes in each write of an overwrite, and in each discard of a block erase.
const WRITE_BYTES: u64 = 4 << 20;
const DISCARD_BYTES: u64 = 512 << 20;

/// How to erase the medium.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Erase {
    /// The size of the medium.
    bytes: u64,
    /// One logical block to write everywhere; `None` for a block erase, which deallocates.
    pattern: Option<Bytes>,
    passes: u64,
    /// Whether each pass writes the inverse of the previous one.
    inverts: bool,
}

/// Parses a command for a medium of `bytes` in blocks of `block` bytes. The list of an OVERWRITE has over four bytes.
pub(super) fn parse(action: u8, immediate: bool, list: &[u8], bytes: u64, block: u64) -> Result<Change, Sense> {
    let erase = match action {
        OVERWRITE => {
            // The TEST field must be zero, and the OVERWRITE COUNT must not.
            if list[0] & 0x60 != 0 || list[0] & 0x1f == 0 || list[1] != 0 {
                return Err(Sense::in_list(u16::from(list[1] != 0)));
            }
            let given =
                list[4..].get(..be(list, 2, 2) as usize).filter(|it| !it.is_empty()).ok_or(Sense::in_list(2))?;
            let pattern = given.iter().copied().cycle().take(block as usize).collect();
            Erase { bytes, pattern: Some(pattern), passes: (list[0] & 0x1f).into(), inverts: list[0] & 0x80 != 0 }
        }
        BLOCK_ERASE => Erase { bytes, pattern: None, passes: 1, inverts: false },
        _ => return Ok(Change::EndSanitize),
    };
    Ok(Change::Sanitize { erase, immediate })
}

/// What a sanitize operation does next.
pub(super) enum Next {
    Submit(BlockRequest),
    Done,
}

/// A sanitize operation in progress. It has one request in flight, and flushes after each.
#[derive(Debug)]
pub(super) struct Sanitizer {
    erase: Erase,
    /// Bytes submitted, over all passes.
    done: u64,
    needs_flush: bool,
}

impl Sanitizer {
    pub(super) fn new(erase: Erase) -> Self {
        Self { erase, done: 0, needs_flush: false }
    }

    /// The submitted part of `whole`.
    fn share(&self, whole: u64) -> u64 {
        (u128::from(self.done) * u128::from(whole) / u128::from(self.erase.bytes * self.erase.passes)) as u64
    }

    /// In 65,536ths.
    pub(super) fn progress(&self) -> u16 {
        self.share(u16::MAX.into()) as u16
    }

    pub(super) fn next(&mut self) -> Next {
        if std::mem::take(&mut self.needs_flush) {
            return Next::Submit(BlockRequest::Flush);
        }
        let Erase { bytes, ref pattern, passes, inverts } = self.erase;
        let (pass, offset) = (self.done / bytes, self.done % bytes);
        if pass == passes {
            return Next::Done;
        }
        let len = (bytes - offset).min(if pattern.is_some() { WRITE_BYTES } else { DISCARD_BYTES });
        (self.done, self.needs_flush) = (self.done + len, true);
        Next::Submit(match pattern {
            None => BlockRequest::Discard { offset, len },
            Some(pattern) => {
                let mask = if inverts && pass % 2 == 1 { 0xff } else { 0 };
                let block: Vec<u8> = pattern.iter().map(|byte| byte ^ mask).collect();
                BlockRequest::Write { offset, data: block.repeat(len as usize / block.len()).into(), fua: false }
            }
        })
    }
}
