//! Fetches data ahead of sequential readers.
//!
//! A cached segment is current for two reasons. Within the session, a segment is not fetched while
//! a write to it is in flight, and a later write drops it. And no other session opens while this
//! one's lease is live, which every reply needs (R3).

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use proto_base::mutant::{self, Mutant};

use super::{Action, Actions};
use crate::block::{BlockOutcome, BlockRequest};
use crate::volume::throttle::overlap;

/// The unit of fetching, unless the chunk is smaller. A segment lies in one mirror, so it waits for
/// no other (R11).
const SEGMENT_BYTES: u64 = 128 << 10;
/// Segments that are cached or in flight. At the limit, nothing is fetched early.
const MAX_SEGMENTS: usize = 256;
/// Sequential readers that are tracked. A further one replaces the one that has been idle longest.
const MAX_STREAMS: usize = 8;
/// A reader counts as sequential after this many bytes.
const MIN_RUN_BYTES: u64 = 32 << 10;
/// The bounds of the distance that is read ahead.
const MIN_WINDOW_BYTES: u64 = 256 << 10;
const MAX_WINDOW_BYTES: u64 = 16 << 20;
/// The window shrinks while fetches queue for longer than this, because other requests wait behind
/// them.
const MAX_QUEUE_MS: u64 = 300;
/// How long an unused segment is kept.
const KEEP_MS: u64 = 10_000;

/// A sequential reader.
#[derive(Debug)]
struct Stream {
    /// The bytes that it has read.
    run: Range<u64>,
    /// Where its read-ahead ends.
    ahead: u64,
}

#[derive(Debug)]
struct Segment {
    /// The request that fetches it.
    fetch: u64,
    data: Option<Fetched>,
}

#[derive(Debug)]
struct Fetched {
    data: Bytes,
    arrived_at: u64,
}

/// A fetch in flight.
#[derive(Debug)]
struct Fetch {
    /// The index of its segment, which may have been dropped since.
    index: u64,
    began: u64,
}

/// One segment's part of a read.
#[derive(Debug)]
enum Piece {
    Ready(Bytes),
    /// These bytes of that fetch.
    Awaited(u64, Range<usize>),
}

#[derive(Debug)]
pub(in crate::volume) struct ReadAhead {
    volume_bytes: u64,
    segment_bytes: u64,
    /// The most recent last.
    streams: VecDeque<Stream>,
    /// By offset divided by the segment size.
    segments: BTreeMap<u64, Segment>,
    /// By request.
    fetches: BTreeMap<u64, Fetch>,
    /// Reads that wait for fetches.
    readers: BTreeMap<u64, (Range<u64>, Vec<Piece>)>,
    window_bytes: u64,
    fastest_fetch_ms: u64,
}

impl ReadAhead {
    pub(super) fn new(volume_bytes: u64, chunk_bytes: u64) -> Self {
        Self {
            volume_bytes,
            segment_bytes: chunk_bytes.min(SEGMENT_BYTES),
            streams: VecDeque::new(),
            segments: BTreeMap::new(),
            fetches: BTreeMap::new(),
            readers: BTreeMap::new(),
            window_bytes: 4 * MIN_WINDOW_BYTES,
            fastest_fetch_ms: u64::MAX,
        }
    }

    pub(in crate::volume) fn set_size(&mut self, volume_bytes: u64) {
        self.volume_bytes = volume_bytes;
        // The last segment may be shorter than it would be now.
        self.forget();
    }

    /// Drops all data, because the volume may have lost writes (R8).
    pub(in crate::volume) fn forget(&mut self) {
        self.segments.clear();
    }

    pub(in crate::volume) fn expire(&mut self, now: u64) {
        self.segments.retain(|_, segment| {
            segment
                .data
                .as_ref()
                .is_none_or(|fetched| now < fetched.arrived_at + KEEP_MS)
        });
    }

    /// A write to `bytes` begins. Reads that already wait are concurrent with it, so they may still
    /// get the old data.
    pub(super) fn invalidate(&mut self, bytes: &Range<u64>) {
        if !mutant::is(Mutant::ReadAheadKeepsOldData) {
            self.segments
                .extract_if(self.indexes(bytes), |_, _| true)
                .for_each(drop);
        }
    }

    /// Starts a read. `is_changing` says whether a write to some bytes is in flight.
    pub(super) fn read(
        &mut self,
        now: u64,
        id: u64,
        bytes: Range<u64>,
        is_changing: impl Fn(&Range<u64>) -> bool,
        actions: &mut Actions,
    ) {
        let wanted = self.follow(&bytes);
        let mut early = Vec::new();
        for index in self.indexes(&wanted) {
            let range = index * self.segment_bytes
                ..((index + 1) * self.segment_bytes).min(self.volume_bytes);
            let has_room = self.segments.len().max(self.fetches.len()) + early.len() < MAX_SEGMENTS;
            if has_room && !self.segments.contains_key(&index) && !is_changing(&range) {
                early.push((index, range));
            }
        }
        // A read that has to go to the replicas itself must not queue behind its own read-ahead.
        let is_fetched = |index| {
            self.segments.contains_key(&index) || early.iter().any(|(early, _)| *early == index)
        };
        let is_served = !bytes.is_empty() && self.indexes(&bytes).all(is_fetched);
        if !is_served {
            actions.push(Action::Start(id, read(&bytes)));
        }
        for (index, range) in early {
            let fetch = actions.issue(|own| Action::Start(own, read(&range)));
            self.segments.insert(index, Segment { fetch, data: None });
            self.fetches.insert(fetch, Fetch { index, began: now });
        }
        if is_served {
            let pieces = self
                .indexes(&bytes)
                .map(|index| self.take(index, &bytes))
                .collect();
            self.readers.insert(id, (bytes, pieces));
            self.finish(actions);
        }
    }

    /// Removes a read that waits for fetches. Returns whether there was one.
    pub(super) fn abort(&mut self, id: u64) -> bool {
        self.readers.remove(&id).is_some()
    }

    pub(super) fn on_fetched(
        &mut self,
        now: u64,
        fetch: u64,
        outcome: BlockOutcome,
        actions: &mut Actions,
    ) {
        let Some(Fetch { index, began }) = self.fetches.remove(&fetch) else {
            return;
        };
        let is_cached = self
            .segments
            .get(&index)
            .is_some_and(|segment| segment.fetch == fetch);
        let awaits =
            |piece: &Piece| matches!(piece, Piece::Awaited(awaited, _) if *awaited == fetch);
        let BlockOutcome::Done(mut parts) = outcome else {
            // The failure may concern bytes that a reader does not want, so each reader asks for
            // its own.
            for (id, (bytes, _)) in self
                .readers
                .extract_if(.., |_, (_, pieces)| pieces.iter().any(awaits))
            {
                actions.push(Action::Start(id, read(&bytes)));
            }
            if is_cached {
                self.segments.remove(&index);
            }
            return;
        };
        self.adjust_window(now.saturating_sub(began));
        let data = if parts.len() == 1 {
            parts.remove(0)
        } else {
            parts.concat().into()
        };
        for piece in self
            .readers
            .values_mut()
            .flat_map(|(_, pieces)| pieces)
            .filter(|piece| awaits(piece))
        {
            if let Piece::Awaited(_, range) = piece {
                *piece = Piece::Ready(data.slice(range.clone()));
            }
        }
        if is_cached {
            self.segments.insert(
                index,
                Segment {
                    fetch,
                    data: Some(Fetched {
                        data,
                        arrived_at: now,
                    }),
                },
            );
        }
        self.finish(actions);
    }

    fn indexes(&self, bytes: &Range<u64>) -> Range<u64> {
        if bytes.is_empty() {
            0..0
        } else {
            bytes.start / self.segment_bytes..bytes.end.div_ceil(self.segment_bytes)
        }
    }

    /// Adds a read to its stream, and returns the bytes to fetch for that stream.
    fn follow(&mut self, bytes: &Range<u64>) -> Range<u64> {
        // A reader with several requests in flight may send them slightly out of order.
        let continues = |stream: &Stream| {
            overlap(
                &(stream.run.end..stream.ahead + 1),
                &(bytes.start..bytes.end + 1),
            )
        };
        let known = self
            .streams
            .iter()
            .position(continues)
            .and_then(|at| self.streams.remove(at));
        let is_known = known.is_some();
        let mut stream = known.unwrap_or(Stream {
            run: bytes.clone(),
            ahead: bytes.end,
        });
        stream.run.end = stream.run.end.max(bytes.end);
        let run_bytes = stream.run.end - stream.run.start;
        let mut wanted = 0..0;
        if is_known && run_bytes >= MIN_RUN_BYTES {
            let end = (stream.run.end + self.window_bytes.min(4 * run_bytes))
                .next_multiple_of(self.segment_bytes);
            // Continue the read-ahead if it has begun. Otherwise it begins after this read.
            wanted = if stream.ahead > bytes.start {
                stream.ahead
            } else {
                bytes.end
            }..end.min(self.volume_bytes);
        }
        stream.ahead = stream.ahead.max(stream.run.end).max(wanted.end);
        if self.streams.len() >= MAX_STREAMS {
            self.streams.pop_front();
        }
        self.streams.push_back(stream);
        wanted
    }

    /// A segment's part of a read. The segment is dropped once its end has been read.
    fn take(&mut self, index: u64, bytes: &Range<u64>) -> Piece {
        let start = index * self.segment_bytes;
        let end = (index + 1) * self.segment_bytes;
        let range =
            (bytes.start.max(start) - start) as usize..(bytes.end.min(end) - start) as usize;
        let segment = &self.segments[&index];
        let piece = match &segment.data {
            Some(Fetched { data, .. }) => Piece::Ready(data.slice(range)),
            None => Piece::Awaited(segment.fetch, range),
        };
        if bytes.end >= end {
            self.segments.remove(&index);
        }
        piece
    }

    /// Completes the reads that have all their pieces.
    fn finish(&mut self, actions: &mut Actions) {
        let ready = |piece: &Piece| {
            if let Piece::Ready(data) = piece {
                Some(data.clone())
            } else {
                None
            }
        };
        self.readers
            .retain(|id, (_, pieces)| match pieces.iter().map(ready).collect() {
                Some(data) => {
                    actions.push(Action::End(*id, BlockOutcome::Done(data)));
                    false
                }
                None => true,
            });
    }

    /// Doubles the window in each round trip until fetches queue, which shows that the link is
    /// full.
    fn adjust_window(&mut self, took_ms: u64) {
        self.fastest_fetch_ms = self.fastest_fetch_ms.min(took_ms);
        let window = if took_ms <= self.fastest_fetch_ms + MAX_QUEUE_MS {
            self.window_bytes + self.segment_bytes
        } else {
            self.window_bytes - self.segment_bytes / 2
        };
        self.window_bytes = window.clamp(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES);
    }
}

fn read(bytes: &Range<u64>) -> BlockRequest {
    BlockRequest::Read {
        offset: bytes.start,
        len: (bytes.end - bytes.start) as u32,
    }
}
