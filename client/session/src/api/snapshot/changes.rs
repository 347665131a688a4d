//! The list of blocks that differ between two snapshots, which the replicas give a part at a time.

use std::collections::VecDeque;
use std::ops::Range;

use client_block::allocation::Allocation;
use proto_base::id::Generation;
use proto_base::limits::BLOCK_SIZE;

use super::thread::ReaderThread;
use crate::api::Error;

/// The result of [`SnapshotHandle::changes_since`](super::SnapshotHandle::changes_since).
///
/// Copying its ranges from the handle's snapshot onto the old one, at the handle's size, yields the
/// handle's snapshot. They include discarded blocks, and blocks that were rewritten with the same
/// data.
#[derive(Debug)]
pub struct Changes {
    thread: ReaderThread,
    old_name: String,
    old_layer: Generation,
    old_size: u64,
    /// The replicas have been asked up to this offset.
    known_end: u64,
    found: VecDeque<Range<u64>>,
}

impl Changes {
    pub(super) fn new(
        thread: ReaderThread,
        old_name: String,
        old_layer: Generation,
        old_size: u64,
    ) -> Self {
        Self {
            thread,
            old_name,
            old_layer,
            old_size,
            known_end: 0,
            found: VecDeque::new(),
        }
    }

    /// The old snapshot's size in bytes. It counts as zeroes beyond that.
    pub fn old_size(&self) -> u64 {
        self.old_size
    }

    /// The next range of bytes, in whole 4 KiB blocks. Ranges ascend, and no two touch.
    /// Cancellation safe.
    ///
    /// # Errors
    /// [`Error::SnapshotDeleted`] or [`Error::SnapshotUnreachable`].
    pub async fn next(&mut self) -> Result<Option<Range<u64>>, Error> {
        let size = self.thread.subject().top.size;
        // A range that reaches the end of what is known may continue.
        while self.known_end < size
            && self
                .found
                .front()
                .is_none_or(|range| range.end == self.known_end)
        {
            let part = self
                .thread
                .survey(self.known_end..size, Some((self.old_layer, self.old_size)))
                .await;
            for (run, has_changed) in part
                .map_err(|error| self.name_both(error))?
                .runs(self.known_end)
            {
                self.known_end = run.end;
                match self.found.back_mut() {
                    _ if !has_changed => {}
                    Some(last) if last.end == run.start => last.end = run.end,
                    _ => self.found.push_back(run),
                }
            }
        }
        Ok(self.found.pop_front())
    }

    /// The blocks from the start of a range of bytes, of which the mapped ones have changed. It
    /// does not affect `next`.
    ///
    /// # Errors
    /// As for [`next`](Self::next).
    #[doc(hidden)]
    pub async fn within(&self, bytes: Range<u64>) -> Result<Allocation, Error> {
        let end = bytes.end.min(self.thread.subject().top.size);
        if bytes.start >= end {
            return Ok(Allocation::default());
        }
        let blocks = bytes.start / BLOCK_SIZE * BLOCK_SIZE..end.next_multiple_of(BLOCK_SIZE);
        self.thread
            .survey(blocks, Some((self.old_layer, self.old_size)))
            .await
            .map_err(|error| self.name_both(error))
    }

    /// A replica does not say which of the two snapshots it lacks.
    fn name_both(&self, error: Error) -> Error {
        let Error::SnapshotDeleted { snapshot } = error else {
            return error;
        };
        Error::SnapshotDeleted {
            snapshot: format!("{} or {snapshot}", self.old_name),
        }
    }
}
