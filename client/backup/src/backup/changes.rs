//! Turns a source's changed ranges into batches of segments.

use std::collections::VecDeque;
use std::ops::Range;

use crate::blobs::CACHED_PAGES;
use crate::format::config::Geometry;
use crate::{Error, Source, VolumeRecord};

/// The leaves per question to the source, which is 4 GiB.
const WINDOW_LEAVES: u64 = 16;
/// A batch reads as much as fills this many packs without compression. A crash repeats one batch at
/// most.
const BATCH_PACKS: u64 = 16;
/// A batch ends after this many leaves, so that they stay cached until they are rewritten.
const BATCH_LEAVES: usize = CACHED_PAGES / 2;

/// The bytes to ask the source about, from this segment on.
pub(super) fn window(segment: u64, size: u64, geometry: Geometry) -> Range<u64> {
    let start = segment * geometry.segment_bytes;
    start..size.min(start + WINDOW_LEAVES * geometry.fanout * geometry.segment_bytes)
}

pub(super) struct Changes<'a> {
    source: &'a dyn Source,
    since: Option<&'a VolumeRecord>,
    size: u64,
    geometry: Geometry,
    /// Changed segments that are in no batch yet, ascending and disjoint.
    pending: VecDeque<Range<u64>>,
    /// The first segment that the source has not been asked about.
    unasked: u64,
}

impl<'a> Changes<'a> {
    pub fn new(
        source: &'a dyn Source,
        since: Option<&'a VolumeRecord>,
        size: u64,
        geometry: Geometry,
        from: u64,
    ) -> Self {
        Self {
            source,
            since,
            size,
            geometry,
            pending: VecDeque::new(),
            unasked: from,
        }
    }

    /// The first segment after the batches so far; `None` at the volume's end.
    pub fn position(&self) -> Option<u64> {
        let next = self
            .pending
            .front()
            .map_or(self.unasked, |range| range.start);
        (next * self.geometry.segment_bytes < self.size).then_some(next)
    }

    /// Ascending ranges of segments, none of which spans two leaves.
    pub async fn next_batch(&mut self) -> Result<Vec<Range<u64>>, Error> {
        let Geometry {
            segment_bytes,
            fanout,
            pack_bytes,
        } = self.geometry;
        let mut room = (BATCH_PACKS * pack_bytes as u64).div_ceil(segment_bytes);
        let mut batch: Vec<Range<u64>> = Vec::new();
        let mut leaves = 0;
        while room > 0 && leaves < BATCH_LEAVES && self.position().is_some() {
            let Some(range) = self.pending.pop_front() else {
                self.ask().await?;
                continue;
            };
            let leaf = range.start / fanout;
            let end = range.end.min(range.start + room).min((leaf + 1) * fanout);
            if end < range.end {
                self.pending.push_front(end..range.end);
            }
            leaves += usize::from(batch.last().is_none_or(|last| last.start / fanout != leaf));
            room -= end - range.start;
            batch.push(range.start..end);
        }
        Ok(batch)
    }

    async fn ask(&mut self) -> Result<(), Error> {
        let segment_bytes = self.geometry.segment_bytes;
        let window = window(self.unasked, self.size, self.geometry);
        let mut ranges = self
            .source
            .changes(self.since, window.clone())
            .await?
            .unwrap_or_else(|| vec![window.clone()]);
        ranges.sort_unstable_by_key(|range| range.start);
        for range in ranges {
            let start = range.start.max(window.start);
            let end = range.end.min(window.end);
            if start >= end {
                continue;
            }
            let segments = start / segment_bytes..end.div_ceil(segment_bytes);
            match self.pending.back_mut() {
                Some(last) if last.end >= segments.start => last.end = last.end.max(segments.end),
                _ => self.pending.push_back(segments),
            }
        }
        self.unasked = window.end.div_ceil(segment_bytes);
        Ok(())
    }
}
