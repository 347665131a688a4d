//! Buffers that direct I/O accepts.

use std::cell::RefCell;
use std::ops::{Deref, DerefMut};

/// Enough for devices with 512-byte and 4096-byte sectors.
pub(super) const ALIGNMENT: usize = 4096;
/// Bytes of free buffers that a thread keeps; more go back to the allocator (R11).
const MAX_POOLED_BYTES: usize = 8 << 20;
/// Buffers are pooled in powers of two up to 1 MiB, the largest request.
const CLASSES: usize = 9;

thread_local! {
    static POOL: RefCell<Pool> = const { RefCell::new(Pool { free: [const { Vec::new() }; CLASSES], bytes: 0 }) };
}

struct Pool {
    free: [Vec<Vec<u8>>; CLASSES],
    bytes: usize,
}

/// An aligned buffer with arbitrary initial contents. Its bytes stay in place when it is moved.
pub(super) struct AlignedBuf {
    memory: Vec<u8>,
    start: usize,
    len: usize,
}

impl AlignedBuf {
    pub(super) fn new(len: usize) -> Self {
        let pooled = POOL.with_borrow_mut(|pool| {
            let memory = pool.free.get_mut(class_of(len))?.pop()?;
            pool.bytes -= memory.len();
            Some(memory)
        });
        let memory = pooled.unwrap_or_else(|| vec![0; (ALIGNMENT << class_of(len)) + ALIGNMENT]);
        let start = memory.as_ptr().addr().wrapping_neg() % ALIGNMENT;
        Self { memory, start, len }
    }

    /// An aligned copy of `bytes`, or `None` if they are aligned already.
    pub(super) fn copy_if_unaligned(bytes: &[u8]) -> Option<Self> {
        (!is_aligned(bytes)).then(|| {
            let mut copy = Self::new(bytes.len());
            copy.copy_from_slice(bytes);
            copy
        })
    }

    /// Copies the contents into a buffer of the kind that replies are made from.
    pub(super) fn to_reply_buffer(&self) -> Vec<u8> {
        let mut bytes = proto_frame::runtime::buffer::take(self.len);
        bytes.extend_from_slice(self);
        bytes
    }
}

pub(super) fn is_aligned(bytes: &[u8]) -> bool {
    bytes.as_ptr().addr().is_multiple_of(ALIGNMENT)
}

fn class_of(len: usize) -> usize {
    len.div_ceil(ALIGNMENT).next_power_of_two().ilog2() as usize
}

impl Deref for AlignedBuf {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.start..self.start + self.len]
    }
}

impl DerefMut for AlignedBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..self.start + self.len]
    }
}

impl Drop for AlignedBuf {
    fn drop(&mut self) {
        let memory = std::mem::take(&mut self.memory);
        let class = class_of(self.len);
        // The pool is gone while its thread ends; the allocator takes the buffer then.
        let _ = POOL.try_with(|pool| {
            let mut pool = pool.borrow_mut();
            if class < CLASSES && pool.bytes + memory.len() <= MAX_POOLED_BYTES {
                pool.bytes += memory.len();
                pool.free[class].push(memory);
            }
        });
    }
}
