//! Block checksums (R10), which a worker may compute before a state machine asks for them.
//!
//! Checksums that were computed ahead are found by the address of their bytes, so they also serve
//! every slice that a stripe or a relay makes of a payload. They are forgotten before the bytes can
//! change or be freed. The functions here therefore depend only on the contents of their arguments.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use proto_base::limits::BLOCK_SIZE;

const BLOCK: usize = BLOCK_SIZE as usize;
/// Smaller payloads are never looked up, so that small requests take no lock.
const MIN_LOOKUP_BYTES: usize = 32 << 10;

/// The capacity of the checksum lists that are reused.
const SHORT_LIST: usize = 8;
/// The most lists that a thread keeps. Further lists are freed.
const MAX_SPARE_LISTS: usize = 512;

thread_local! {
    static SPARE_LISTS: RefCell<Vec<Vec<u32>>> = const { RefCell::new(Vec::new()) };
}

/// An empty list with room for `count` checksums.
#[inline]
pub(super) fn empty_checksums(count: usize) -> Vec<u32> {
    if count == 0 || count > SHORT_LIST {
        return Vec::with_capacity(count);
    }
    SPARE_LISTS
        .with_borrow_mut(Vec::pop)
        .unwrap_or_else(|| Vec::with_capacity(SHORT_LIST))
}

/// Copies checksums, into a recycled list if there is one.
#[inline]
pub fn copy_checksums(checksums: &[u32]) -> Vec<u32> {
    let mut copy = empty_checksums(checksums.len());
    copy.extend_from_slice(checksums);
    copy
}

/// Keeps a short list's memory for this thread's next request.
#[inline]
pub fn recycle_checksums(mut checksums: Vec<u32>) {
    if checksums.capacity() == SHORT_LIST {
        checksums.clear();
        SPARE_LISTS.with_borrow_mut(|spare| {
            if spare.len() < MAX_SPARE_LISTS {
                spare.push(checksums);
            }
        });
    }
}

/// Like `crc32fast::hash`, but detects the CPU's features only once.
#[inline]
pub(super) fn crc32(bytes: &[u8]) -> u32 {
    static INITIAL: LazyLock<crc32fast::Hasher> = LazyLock::new(crc32fast::Hasher::new);
    let mut hasher = crc32fast::Hasher::clone(&INITIAL);
    hasher.update(bytes);
    hasher.finalize()
}

/// The CRC-32 of one block (R10).
pub fn block_sum(block: &[u8]) -> u32 {
    crc32(block)
}

/// The CRC-32 of each block of `data`, whose length is a multiple of the block size.
pub fn block_sums(data: &[u8]) -> Vec<u32> {
    look_up(data).unwrap_or_else(|| {
        let mut checksums = empty_checksums(data.len() / BLOCK);
        let (blocks, _) = data.as_chunks::<BLOCK>();
        checksums.extend(blocks.iter().map(|block| block_sum(block)));
        checksums
    })
}

/// The index of the first block of `data` that does not match its checksum.
pub fn first_mismatch(data: &[u8], checksums: &[u32]) -> Option<usize> {
    match look_up(data) {
        Some(computed) => computed
            .iter()
            .zip(checksums)
            .position(|(computed, checksum)| computed != checksum),
        None => data
            .as_chunks::<BLOCK>()
            .0
            .iter()
            .zip(checksums)
            .position(|(block, checksum)| block_sum(block) != *checksum),
    }
}

/// The CRC-32 of a block of zeroes, which is the checksum of an unallocated block.
pub fn zero_block_sum() -> u32 {
    static CHECKSUM: LazyLock<u32> = LazyLock::new(|| block_sum(&[0; BLOCK]));
    *CHECKSUM
}

/// Computes the checksums of `data` on this thread, and returns the same bytes. The checksums are
/// kept while the result or a slice of it lives.
pub fn checksum_ahead(data: Bytes) -> Bytes {
    if data.len() < MIN_LOOKUP_BYTES {
        return data;
    }
    let checksums = block_sums(&data);
    computed().insert(data.as_ptr().addr(), checksums);
    Bytes::from_owner(Checksummed(data))
}

/// The checksums of each [`Checksummed`], by its address.
fn computed() -> MutexGuard<'static, BTreeMap<usize, Vec<u32>>> {
    static COMPUTED: Mutex<BTreeMap<usize, Vec<u32>>> = Mutex::new(BTreeMap::new());
    COMPUTED.lock().unwrap_or_else(PoisonError::into_inner)
}

fn look_up(data: &[u8]) -> Option<Vec<u32>> {
    if data.len() < MIN_LOOKUP_BYTES {
        return None;
    }
    let address = data.as_ptr().addr();
    let computed = computed();
    let (start, checksums) = computed.range(..=address).next_back()?;
    let first = Some(address - start).filter(|offset| offset.is_multiple_of(BLOCK))? / BLOCK;
    checksums
        .get(first..first + data.len() / BLOCK)
        .map(<[u32]>::to_vec)
}

/// Keeps bytes immutable while their checksums are listed. If two have the same address, dropping
/// either ends the listing.
struct Checksummed(Bytes);

impl AsRef<[u8]> for Checksummed {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Checksummed {
    fn drop(&mut self) {
        computed().remove(&self.0.as_ptr().addr());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn payload() -> Bytes {
        (0..64 * BLOCK).map(|at| (at % 251) as u8).collect()
    }

    #[test]
    fn checksums_computed_ahead_serve_only_whole_blocks_inside_their_payload() {
        let whole = payload();
        let _held = checksum_ahead(whole.slice(BLOCK..33 * BLOCK));
        for (start, is_known) in [
            (0, false),
            (BLOCK, true),
            (BLOCK + 512, false),
            (17 * BLOCK, true),
            (18 * BLOCK, false),
        ] {
            let slice = &whole[start..start + 16 * BLOCK];
            let mut checksums: Vec<u32> = slice.chunks(BLOCK).map(block_sum).collect();
            assert_eq!(
                (look_up(slice).is_some(), &block_sums(slice)),
                (is_known, &checksums),
                "at {start}"
            );
            assert_eq!(first_mismatch(slice, &checksums), None);
            checksums[5] ^= 1;
            assert_eq!(first_mismatch(slice, &checksums), Some(5));
        }
    }

    #[test]
    fn a_recycled_list_keeps_its_memory_and_loses_its_checksums() {
        let first = copy_checksums(&[1, 2, 3]);
        let at = first.as_ptr();
        recycle_checksums(first);
        let second = block_sums(&[5; BLOCK]);
        assert_eq!(second.as_ptr(), at);
        assert_eq!(second, [crc32fast::hash(&[5; BLOCK])]);
    }

    #[test]
    fn checksums_are_forgotten_before_their_bytes_can_change() {
        let whole = payload();
        let slice = checksum_ahead(whole.clone()).slice(..BLOCK);
        let checksums = look_up(&whole).expect("a slice keeps them");
        drop(slice);
        let mut reused = whole.try_into_mut().expect("no other handle is left");
        reused[BLOCK] ^= 1;
        assert_eq!(first_mismatch(&reused, &checksums), Some(1));
    }
}
