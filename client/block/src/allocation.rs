//! Which parts of a device are mapped: the result of [`BlockDevice::query_allocation`].
//!
//! [`BlockDevice::query_allocation`]: crate::block::BlockDevice::query_allocation

use std::ops::Range;

use bytes::Bytes;

use crate::block::BlockOutcome;

/// Alternating runs from the start of a queried range. Unmapped runs read as zeroes; mapped runs
/// may hold data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Allocation {
    /// The byte offset at which each run ends, in ascending order. The first run is mapped, and may
    /// be empty. Nothing is known beyond the last run.
    pub ends: Vec<u64>,
}

impl Allocation {
    /// The non-empty runs from the byte offset `from`, and whether each is mapped.
    pub fn runs(&self, mut from: u64) -> impl Iterator<Item = (Range<u64>, bool)> {
        self.ends.iter().enumerate().filter_map(move |(i, &end)| {
            let run = from..end;
            from = from.max(end);
            (!run.is_empty()).then_some((run, i.is_multiple_of(2)))
        })
    }

    /// The first offset from `from` that is unknown, or whose state is not `mapped`.
    pub fn end_of(&self, mapped: bool, from: u64) -> u64 {
        let run = self.ends.partition_point(|end| *end <= from);
        match self.ends.get(run) {
            Some(&end) if run.is_multiple_of(2) == mapped => end,
            _ => from,
        }
    }

    /// The outcome that carries these runs: one piece of little-endian offsets.
    pub fn to_outcome(&self) -> BlockOutcome {
        BlockOutcome::Done(vec![
            self.ends.iter().flat_map(|end| end.to_le_bytes()).collect(),
        ])
    }

    /// Reads the pieces of a successful outcome.
    pub fn from_pieces(pieces: &[Bytes]) -> Self {
        let words = pieces.iter().flat_map(|piece| piece.as_chunks().0);
        Self {
            ends: words.map(|word| u64::from_le_bytes(*word)).collect(),
        }
    }
}
