//! The buffer of a large payload while it arrives.
#![expect(unsafe_code, reason = "`BufMut` is an unsafe trait")]

use bytes::buf::UninitSlice;
use bytes::{BufMut, Bytes};

use crate::runtime::buffer;

/// The whole buffer is initialised, so that a cipher can write to the part that is still missing.
#[derive(Debug)]
pub(super) struct Filling {
    /// Beyond `filled`, it holds what an earlier user of the buffer has left.
    bytes: Vec<u8>,
    filled: usize,
}

impl Filling {
    pub(super) fn new(len: usize) -> Self {
        Self {
            bytes: buffer::take_filled(len),
            filled: 0,
        }
    }

    pub(super) fn missing(&mut self) -> &mut [u8] {
        &mut self.bytes[self.filled..]
    }

    /// The first `bytes` bytes of [`Self::missing`] have been written.
    pub(super) fn advance(&mut self, bytes: usize) {
        assert!(bytes <= self.remaining_mut(), "the payload overflows");
        self.filled += bytes;
    }

    pub(super) fn finish(self) -> Bytes {
        assert!(!self.has_remaining_mut(), "the payload is incomplete");
        buffer::freeze(self.bytes)
    }
}

// SAFETY: no method exposes uninitialised memory, because the buffer has none.
unsafe impl BufMut for Filling {
    fn remaining_mut(&self) -> usize {
        self.bytes.len() - self.filled
    }

    unsafe fn advance_mut(&mut self, bytes: usize) {
        self.advance(bytes);
    }

    fn chunk_mut(&mut self) -> &mut UninitSlice {
        UninitSlice::new(self.missing())
    }
}
