//! The process's pool of buffers for block data.
//!
//! The allocator returns large buffers to the kernel as soon as they are freed. Faulting in and
//! clearing the pages of the next one costs more than copying its data. A buffer passed to
//! [`freeze`] returns to the pool when its last handle is dropped. All threads share the pool,
//! because workers fill buffers that data threads drop.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;

/// Buffers for exactly one block are pooled, because the allocator has no fast path for that size.
const BLOCK: usize = proto_base::limits::BLOCK_SIZE as usize;
/// Apart from those, smaller buffers are not pooled.
const SMALLEST: usize = 16 << 10;
/// Larger buffers are not pooled either. No request is larger.
const LARGEST: usize = 1 << 20;
/// The class of single blocks. It follows the classes of large buffers, which are powers of two.
const BLOCK_CLASS: usize = (LARGEST / SMALLEST).ilog2() as usize + 1;
const CLASSES: usize = BLOCK_CLASS + 1;
/// Maximum bytes in the pool (R11). It matches what a volume's mirrors release with one flush.
const MAX_POOLED_BYTES: usize = 64 << 20;
/// The shortest time for which a buffer is unused before it is freed.
const IDLE: Duration = Duration::from_millis(500);

static POOL: Mutex<Pool> = Mutex::new(Pool::new());

fn with_pool<T>(f: impl FnOnce(&mut Pool) -> T) -> T {
    f(&mut POOL.lock().unwrap_or_else(PoisonError::into_inner))
}

/// Runs `f` for a buffer of this capacity. A single block goes to the allocator while another
/// thread holds the pool, so that data threads never wait for each other on small requests.
fn with_pool_for<T>(capacity: usize, f: impl FnOnce(&mut Pool) -> T) -> Option<T> {
    if capacity != BLOCK {
        return Some(with_pool(f));
    }
    let mut pool = POOL.try_lock().ok()?;
    Some(f(&mut pool))
}

struct Pool {
    free: [Vec<Vec<u8>>; CLASSES],
    /// The lowest number of free buffers in each class since `released_at`.
    idle: [usize; CLASSES],
    /// Total bytes in the pool.
    pooled_bytes: usize,
    released_at: Option<Instant>,
}

impl Pool {
    const fn new() -> Self {
        Self {
            free: [const { Vec::new() }; CLASSES],
            idle: [0; CLASSES],
            pooled_bytes: 0,
            released_at: None,
        }
    }

    fn take(&mut self, class: usize) -> Option<Vec<u8>> {
        let buffer = self.free[class].pop()?;
        self.idle[class] = self.idle[class].min(self.free[class].len());
        self.pooled_bytes -= buffer.capacity();
        Some(buffer)
    }

    /// Takes the buffer, unless the pool is full.
    fn keep(&mut self, buffer: &mut Vec<u8>) {
        let class = class_for(buffer.capacity()).expect("only such buffers are pooled");
        if self.pooled_bytes + buffer.capacity() <= MAX_POOLED_BYTES {
            self.pooled_bytes += buffer.capacity();
            self.free[class].push(std::mem::take(buffer));
        }
    }

    /// Returns the idle buffers, so that they are freed outside the lock.
    fn remove_idle(&mut self, now: Instant) -> Vec<Vec<u8>> {
        let mut removed = Vec::new();
        if self.released_at.is_none_or(|at| now >= at + IDLE) {
            self.released_at = Some(now);
            for (free, idle) in self.free.iter_mut().zip(&mut self.idle) {
                removed.extend(free.drain(..*idle));
                *idle = free.len();
            }
            self.pooled_bytes -= removed.iter().map(Vec::capacity).sum::<usize>();
        }
        removed
    }
}

/// The class whose buffers hold `len` bytes, if there is one.
fn class_for(len: usize) -> Option<usize> {
    if len == BLOCK {
        return Some(BLOCK_CLASS);
    }
    (SMALLEST..=LARGEST)
        .contains(&len)
        .then(|| (len.next_power_of_two() / SMALLEST).ilog2() as usize)
}

/// Whether large buffers of exactly this capacity are pooled.
pub(super) fn is_pooled(capacity: usize) -> bool {
    capacity.is_power_of_two() && (SMALLEST..=LARGEST).contains(&capacity)
}

/// An empty buffer with room for at least `len` bytes.
pub fn take(len: usize) -> Vec<u8> {
    let mut buffer = take_any(len);
    buffer.clear();
    buffer
}

/// A buffer of exactly `len` bytes with arbitrary contents, for a caller that overwrites all of
/// them.
pub fn take_filled(len: usize) -> Vec<u8> {
    let mut buffer = take_any(len);
    buffer.resize(len, 0);
    buffer
}

/// Grows the buffer's capacity to `len` bytes.
pub fn enlarge(buffer: &mut Vec<u8>, len: usize) {
    if buffer.capacity() < len {
        let mut larger = take(len);
        larger.extend_from_slice(buffer);
        drop(freeze(std::mem::replace(buffer, larger)));
    }
}

/// A buffer with capacity for `len` bytes, and the length that its last user left.
fn take_any(len: usize) -> Vec<u8> {
    let Some(class) = class_for(len) else {
        return Vec::with_capacity(len);
    };
    let capacity = if class == BLOCK_CLASS {
        BLOCK
    } else {
        SMALLEST << class
    };
    with_pool_for(capacity, |pool| pool.take(class))
        .flatten()
        .unwrap_or_else(|| Vec::with_capacity(capacity))
}

/// Converts the buffer to shared bytes. Its memory returns to the pool when the last handle is
/// dropped.
pub fn freeze(buffer: Vec<u8>) -> Bytes {
    let capacity = buffer.capacity();
    if capacity == BLOCK || is_pooled(capacity) {
        Bytes::from_owner(Pooled(buffer))
    } else {
        Bytes::from(buffer)
    }
}

/// Frees the buffers that have not been needed lately. Call it about once a second.
pub fn release_idle() {
    drop(with_pool(|pool| pool.remove_idle(Instant::now())));
}

struct Pooled(Vec<u8>);

impl AsRef<[u8]> for Pooled {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Pooled {
    fn drop(&mut self) {
        with_pool_for(self.0.capacity(), |pool| pool.keep(&mut self.0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool_of(buffers: usize, bytes: usize) -> Pool {
        let mut pool = Pool::new();
        for _ in 0..buffers {
            pool.keep(&mut Vec::with_capacity(bytes));
        }
        pool
    }

    #[test]
    fn a_buffer_is_reused_for_its_size_class() {
        let mut pool = Pool::new();
        let mut buffer = take(100_000);
        assert_eq!((buffer.len(), buffer.capacity()), (0, 128 << 10));
        let at = buffer.as_ptr();
        pool.keep(&mut buffer);
        assert_eq!(
            (pool.take(class_for(60_000).unwrap()), pool.pooled_bytes),
            (None, 128 << 10)
        );
        let again = pool.take(class_for(80_000).unwrap()).unwrap();
        assert_eq!((again.as_ptr(), pool.pooled_bytes), (at, 0));
    }

    #[test]
    fn a_single_block_has_a_class_of_its_own() {
        let mut pool = pool_of(1, BLOCK);
        assert_eq!(pool.take(class_for(SMALLEST).unwrap()), None);
        assert_eq!(
            pool.take(BLOCK_CLASS).map(|buffer| buffer.capacity()),
            Some(BLOCK)
        );
        assert_eq!(take(BLOCK).capacity(), BLOCK);
    }

    #[test]
    fn a_single_block_does_not_wait_for_the_pool() {
        let _locked = POOL.lock().unwrap();
        assert_eq!(freeze(take_filled(BLOCK)), vec![0_u8; BLOCK]);
    }

    #[test]
    fn a_filled_buffer_has_the_requested_length() {
        for left in [0, 5, 65_536] {
            let mut buffer = take(65_536);
            buffer.resize(left, 1);
            drop(freeze(buffer));
            for len in [40_000, 65_536, 65_535] {
                let buffer = take_filled(len);
                assert_eq!(buffer.len(), len);
                drop(freeze(buffer));
            }
        }
    }

    #[test]
    fn an_enlarged_buffer_keeps_its_contents() {
        let mut buffer = take(20_000);
        buffer.extend_from_slice(&[3; 10_000]);
        enlarge(&mut buffer, 15_000);
        assert_eq!(buffer.capacity(), 32 << 10);
        enlarge(&mut buffer, 1 << 20);
        assert_eq!(buffer.capacity(), 1 << 20);
        assert_eq!(buffer, [3; 10_000]);
    }

    #[test]
    fn sizes_outside_the_classes_are_not_pooled() {
        for len in [0, 1, BLOCK + 1, SMALLEST - 1, LARGEST + 1] {
            let capacity = take(len).capacity();
            assert!(capacity >= len && !is_pooled(capacity), "{len}");
        }
    }

    #[test]
    fn a_pool_keeps_no_more_than_its_limit() {
        assert_eq!(
            pool_of(MAX_POOLED_BYTES / LARGEST + 3, LARGEST).pooled_bytes,
            MAX_POOLED_BYTES
        );
    }

    #[test]
    fn idle_buffers_are_released() {
        let mut pool = pool_of(3, SMALLEST);
        let now = Instant::now();
        assert_eq!(
            pool.remove_idle(now).len(),
            0,
            "they came since the last call"
        );
        assert_eq!(
            pool.remove_idle(now + IDLE / 2).len(),
            0,
            "another volume calls too"
        );
        let mut used = pool.take(0).unwrap();
        pool.keep(&mut used);
        assert_eq!(pool.remove_idle(now + IDLE).len(), 2, "one was needed");
        assert_eq!(
            (pool.remove_idle(now + 2 * IDLE).len(), pool.pooled_bytes),
            (1, 0)
        );
    }
}
