//! The parameter data of GET LBA STATUS (SBC-4 §5.7).

use crate::allocation::Allocation;

const HEADER_BYTES: usize = 8;
const DESCRIPTOR_BYTES: usize = 16;
/// Most logical blocks in one descriptor, in whole physical blocks.
const MAX_BLOCKS: u64 = 1 << 31;

/// Describes the runs from `lba`, as many as fit in `allocation_len` bytes but at least one. If
/// nothing is known, the rest of the device's `blocks` is "mapped or unknown".
pub(super) fn data(
    lba: u64,
    blocks: u64,
    block_bytes: u64,
    known: &Allocation,
    allocation_len: u32,
) -> Vec<u8> {
    let mut runs: Vec<_> = known.runs(lba * block_bytes).collect();
    if runs.is_empty() {
        runs.push((lba * block_bytes..blocks * block_bytes, true));
    }
    let mut data = vec![0; HEADER_BYTES];
    for (bytes, mapped) in runs {
        let count = (bytes.end - bytes.start) / block_bytes;
        data.extend((bytes.start / block_bytes).to_be_bytes());
        data.extend((count.min(MAX_BLOCKS) as u32).to_be_bytes());
        data.extend([u8::from(!mapped), 0, 0, 0]);
        // Descriptors must be contiguous, so a shortened one is the last.
        if count > MAX_BLOCKS || data.len() + DESCRIPTOR_BYTES > allocation_len as usize {
            break;
        }
    }
    let len = (data.len() - 4) as u32;
    data[..4].copy_from_slice(&len.to_be_bytes());
    data
}
