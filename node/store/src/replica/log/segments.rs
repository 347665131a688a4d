//! The write log of layout 7: two segments, of which one takes records while the other is retired.
//!
//! A *checkpoint* retires the older segment in these steps. A crash before the last one leaves the
//! segment, and the next process replays it. That is harmless, because no change of a logged block
//! bypasses the log (W4).
//!
//! 1. `Applying`: its blocks are written in place, and the overwrites that it names end.
//! 2. `Flushing`: a flush pass makes the data durable. It writes the map pages too, unless the
//!    segment goes to the checksum journal (W10).
//! 3. `Storing`: all that the records have stood for becomes durable. That is the checksum
//!    journal's page or the versions of the map pages (W7), the dirty bits (W8), and the recent
//!    blocks (W12).
//! 4. `RaisingTail`: both copies of the tail move past the segment.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use proto_base::assert_rule;
use proto_base::id::FlushNo;
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::Stamp;

use super::checksum_journal::ChecksumJournal;
use super::retry::Retry;
use super::unapplied::{Held, Unapplied, Waiter};
use super::writer::Writer;
use super::{Job, Parts, ReadyFlush};
use crate::replica::dirty::{self, DirtyLog};
use crate::replica::flush::Flusher;
use crate::replica::format::log_layout::{LoggedBlock, TAIL_PAGES, half_pages};
use crate::replica::format::log_tail::{self, ChecksumJournalEnd};
use crate::replica::format::segment::SegmentContents;
use crate::replica::io::Output;
use crate::replica::io::changes::Changes;
use crate::replica::io::disk::{Disk, Io};
use crate::replica::io::requests::{OpState, Owner, Requests};

const ALL_BLOCKS: Range<u64> = 0..u64::MAX;

#[derive(Debug)]
struct Checkpoint {
    /// The blocks whose data the segment has, with their checksums.
    named: BTreeMap<u64, u32>,
    /// The newest stamp in the segment or before it.
    stamp: Stamp,
    /// The flush pass has written the map pages, so the checksum journal ends with the segment.
    has_written_map: bool,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Applying,
    Applied,
    /// With the internal request that waits for the flush pass.
    Flushing {
        id: u64,
    },
    Flushed,
    Storing {
        /// The stores of the page versions and of the recent blocks that must end.
        versions: u64,
        recent: u64,
        /// How many of the checksum journal's page and the dirty bits are not durable yet.
        others: usize,
    },
    RaisingTail {
        writes: usize,
    },
}

#[derive(Debug)]
pub(super) struct Segments {
    writer: Writer,
    unapplied: Unapplied,
    journal: ChecksumJournal,
    checkpoint: Option<Checkpoint>,
    /// Requests that wait until a segment is retired.
    checkpoint_waiters: Vec<u64>,
    checkpoint_wanted: bool,
    /// The checkpoint retires the two segments of an earlier process, so neither half is free. These
    /// are the stamps of their blocks.
    replayed: Option<BTreeMap<u64, Stamp>>,
    retry: Retry,
    refused: Vec<u64>,
    ready_flushes: Vec<ReadyFlush>,
}

impl Segments {
    /// An empty log whose tail is `segment`.
    pub(super) fn new(segment: u64) -> Self {
        Self {
            writer: Writer::new(segment),
            unapplied: Unapplied::default(),
            journal: ChecksumJournal::default(),
            checkpoint: None,
            checkpoint_waiters: Vec::new(),
            checkpoint_wanted: false,
            replayed: None,
            retry: Retry::Idle { until_ms: 0 },
            refused: Vec::new(),
            ready_flushes: Vec::new(),
        }
    }

    /// Takes what opening has found. Even an empty log gets a checkpoint, because a record that was
    /// never durable may lie anywhere in its two segments, and must not count later.
    pub(super) fn replay(
        contents: SegmentContents,
        changes: &mut Changes,
        dirty: &mut DirtyLog,
    ) -> Self {
        let mut segments = Self::new(contents.next_segment);
        let mut named = BTreeMap::new();
        if !mutant::is(Mutant::JournalNotReplayed) {
            named = contents.checksums;
        }
        let journaled = named.iter().map(|(&number, &sum)| {
            let data = Bytes::new();
            (number, LoggedBlock { sum, data })
        });
        for (number, block) in journaled
            .collect::<Vec<_>>()
            .into_iter()
            .chain(contents.blocks)
        {
            named.insert(number, block.sum);
            let held = Held {
                is_placed: block.data.is_empty(),
                stamp: contents.stamps.get(&number).copied().unwrap_or_default(),
                block,
            };
            segments.unapplied.add(number, held, changes, dirty);
        }
        // Opening has synced the log.
        segments.unapplied.set_durable();
        segments.replayed = Some(contents.replayed);
        segments.begin_checkpoint(named);
        segments
    }

    pub(super) fn writer(&mut self) -> &mut Writer {
        &mut self.writer
    }

    /// Whether a replay would find nothing.
    pub(super) fn is_empty(&self) -> bool {
        self.writer.is_segment_empty() && self.checkpoint.is_none() && self.journal.is_empty()
    }

    pub(super) fn is_replaying(&self) -> bool {
        self.replayed.is_some()
    }

    pub(super) fn replayed(&self) -> Option<&BTreeMap<u64, Stamp>> {
        self.replayed.as_ref()
    }

    pub(super) fn awaits_space(&self, disk: &Disk) -> bool {
        let is_applied = |it: &Checkpoint| it.stage == Stage::Applied;
        !disk.awaiting_space.is_empty()
            && self.checkpoint.as_ref().is_some_and(is_applied)
            && !mutant::is(Mutant::ParkedBlockRetired)
    }

    pub(super) fn take_refused(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.refused)
    }

    /// Whether this segment is retired, or no record is left.
    pub(super) fn has_retired(&self, segment: u64) -> bool {
        self.is_empty() || segment + u64::from(self.checkpoint.is_some()) < self.writer.segment()
    }

    pub(super) fn names(&self, blocks: Range<u64>) -> bool {
        let is_retiring = |it: &Checkpoint| it.named.range(blocks.clone()).next().is_some();
        self.checkpoint.as_ref().is_some_and(is_retiring)
            || self.journal.names(blocks.clone())
            || self.writer.names(blocks)
    }

    pub(super) fn want_checkpoint(&mut self) {
        self.checkpoint_wanted = true;
    }

    pub(super) fn unapplied(&self) -> &Unapplied {
        &self.unapplied
    }

    pub(super) fn applied_or_wait(&mut self, blocks: Range<u64>, id: u64) -> bool {
        mutant::is(Mutant::ReadPastLog)
            || self
                .unapplied
                .applied_or_wait(blocks, Waiter::Reader { id })
    }

    pub(super) fn may_flush_or_wait(&mut self, id: u64, flush: FlushNo) -> bool {
        mutant::is(Mutant::FlushPastLog)
            || self
                .unapplied
                .applied_or_wait(ALL_BLOCKS, Waiter::Flush { id, flush })
    }

    pub(super) fn take_ready_flushes(&mut self) -> Vec<ReadyFlush> {
        std::mem::take(&mut self.ready_flushes)
    }

    pub(super) fn may_bypass_or_wait(&mut self, blocks: Range<u64>, id: u64) -> bool {
        if !self.names(blocks.clone()) || mutant::is(Mutant::LapBypassed) {
            return true;
        }
        // The checkpoint would otherwise wait for this request.
        self.writer.end_intent(id);
        self.checkpoint_waiters.push(id);
        self.checkpoint_wanted |= self.checkpoint.is_none() || self.writer.names(blocks);
        false
    }

    /// Starts the record, the sync, the batch and the step of a checkpoint that are due. A segment
    /// has at most `max_pages`.
    pub(super) fn advance(&mut self, max_pages: u64, must_empty: bool, parts: &mut Parts) {
        self.checkpoint_wanted &= self.has_records();
        let is_old = self.writer.is_segment_old(parts.now);
        if self.checkpoint_wanted || must_empty || is_old || self.journal.is_old(parts.now) {
            self.end_segment();
        }
        if !self.is_replaying() {
            let pages = half_pages(parts.disk.layout()).min(max_pages);
            let has_room = self.writer.write(pages, &self.unapplied, parts);
            if !has_room && self.end_segment() {
                self.writer.write(pages, &self.unapplied, parts);
            }
        }
        self.writer.sync(&mut self.unapplied, parts);
        self.unapplied.apply(parts);
        if self.awaits_space(parts.disk) {
            self.retry_without_space(must_empty, parts);
        } else if !self.retry.is_writing() {
            self.advance_checkpoint(must_empty, parts);
        }
        parts
            .recent
            .advance(self.writer.head(), parts.disk, parts.out);
        let versions = parts.map.versions().expect("layout 7 has page versions");
        versions.advance(parts.now, parts.disk, parts.out);
    }

    /// Neither half is free until the blocks that wait for space are in place. A request that needs
    /// the log therefore causes an attempt, and is refused if that fails. No other attempt holds up
    /// a drain.
    fn retry_without_space(&mut self, is_draining: bool, parts: &mut Parts) {
        if self
            .retry
            .take_failure(parts.now, &parts.disk.awaiting_space)
        {
            self.refused.append(&mut self.checkpoint_waiters);
            self.refused.extend(self.writer.drain_queue());
        }
        let is_awaited = !self.checkpoint_waiters.is_empty() || self.writer.has_queue();
        if is_awaited || !is_draining && self.retry.is_due(parts.now) {
            self.retry.begin(parts);
        }
    }

    /// Whether another checkpoint would retire anything.
    fn has_records(&self) -> bool {
        !self.writer.is_segment_empty() || !self.journal.is_empty()
    }

    /// Begins to retire the current segment, if the other half is free. Returns whether it has.
    fn end_segment(&mut self) -> bool {
        if self.checkpoint.is_some() || !self.has_records() {
            return false;
        }
        let Some(named) = self.writer.begin_next_segment() else {
            return false;
        };
        self.checkpoint_wanted = false;
        self.begin_checkpoint(named);
        true
    }

    fn begin_checkpoint(&mut self, named: BTreeMap<u64, u32>) {
        assert_rule!(
            W4,
            self.checkpoint.is_none(),
            "a segment reuses a half that is not retired"
        );
        let is_applied = self
            .unapplied
            .applied_or_wait(ALL_BLOCKS, Waiter::Checkpoint);
        let stage = if is_applied {
            Stage::Applied
        } else {
            Stage::Applying
        };
        self.checkpoint = Some(Checkpoint {
            named,
            stamp: self.writer.newest_stamp(),
            has_written_map: false,
            stage,
        });
    }

    fn advance_checkpoint(&mut self, must_empty: bool, parts: &mut Parts) {
        let Some(Checkpoint {
            named,
            stamp,
            has_written_map,
            stage,
        }) = &mut self.checkpoint
        else {
            return;
        };
        // An intent must outlast its overwrite, or a power cut would leave a torn block that no
        // record names (W2, W5).
        if *stage == Stage::Applied && !self.writer.has_older_intent() && !parts.needs_intents {
            let state = OpState::internal(parts.disk.number(), Owner::Log);
            *stage = Stage::Flushing { id: state.id };
            let needs_map = must_empty
                || self.replayed.is_some()
                || named.is_empty()
                || !self.checkpoint_waiters.is_empty();
            if !needs_map && self.journal.takes_segment(parts.now, parts.map) {
                parts.flush.make_data_durable(state.id);
            } else {
                parts.flush.make_durable(state.id);
            }
            parts.jobs.push((state, Job::Flush));
        }
        // The page counts only once a tail has its length, so a power cut may tear it (W10).
        if *stage == Stage::Flushed && !*has_written_map {
            self.journal.append(named, *stamp, parts);
        }
        let page_versions = parts.map.versions().expect("layout 7 has page versions");
        if *stage == Stage::Flushed {
            // After a power cut, only these bits tell where the retired records were (W8).
            let is_marked = mutant::is(Mutant::RetiredUnmarked)
                || parts.dirty.marks_stored_or_wait(dirty::Waiter::Segment);
            *stage = Stage::Storing {
                versions: page_versions.want_stored(),
                recent: parts.recent.store_for_checkpoint(),
                others: usize::from(!*has_written_map) + usize::from(!is_marked),
            };
        }
        if let Stage::Storing {
            versions,
            recent,
            others: 0,
        } = *stage
            && page_versions.has_stored(versions)
            && parts.recent.has_stored(recent)
        {
            assert_rule!(
                W2,
                !self.writer.has_older_intent(),
                "an intent is retired before its overwrite has ended"
            );
            assert_rule!(
                W5,
                parts.disk.awaiting_space.is_empty(),
                "a record is retired before its block has found space"
            );
            assert_rule!(
                W10,
                *has_written_map || !self.journal.is_empty(),
                "a segment is retired without its checksums"
            );
            // A power cut may leave either tail. The old one only repeats the replay.
            *stage = Stage::RaisingTail {
                writes: TAIL_PAGES.len(),
            };
            let journal = if *has_written_map {
                &ChecksumJournalEnd::default()
            } else {
                self.journal.end()
            };
            store_tail(self.writer.segment(), journal, parts.disk, parts.out);
        }
    }

    /// The checkpoint's page of the checksum journal, or its dirty bits, have become durable.
    pub(super) fn part_stored(&mut self) {
        let Some(Checkpoint {
            stage: Stage::Storing { others, .. },
            ..
        }) = &mut self.checkpoint
        else {
            unreachable!("only a checkpoint waits for them")
        };
        *others -= 1;
    }

    /// One copy of the tail is durable. With both, the segment is retired.
    pub(super) fn tail_stored(&mut self, requests: &mut dyn Requests) {
        let Some(Checkpoint {
            stage: Stage::RaisingTail { writes },
            has_written_map,
            ..
        }) = &mut self.checkpoint
        else {
            unreachable!("only a checkpoint raises the tail")
        };
        *writes -= 1;
        if *writes == 0 {
            if *has_written_map {
                self.journal = ChecksumJournal::default();
            }
            self.checkpoint = None;
            self.replayed = None;
            requests.wake(self.checkpoint_waiters.drain(..));
        }
    }

    /// Records have been written. Returns the writes to acknowledge.
    pub(super) fn written(&mut self, parts: &mut Parts) -> Vec<u64> {
        self.writer.written(&mut self.unapplied, parts)
    }

    /// Records have been synced. Returns the writes to acknowledge.
    pub(super) fn synced(&mut self, parts: &mut Parts) -> Vec<u64> {
        self.writer.synced(&mut self.unapplied, parts)
    }

    /// Handles the end of an internal write, or of a checkpoint's flush.
    pub(super) fn job_done(&mut self, id: u64, flush: &Flusher, requests: &mut dyn Requests) {
        if let Retry::Writing { block } = self.retry {
            self.retry = Retry::Ended { block };
            return;
        }
        if let Some(checkpoint) = &mut self.checkpoint
            && checkpoint.stage == (Stage::Flushing { id })
        {
            checkpoint.stage = Stage::Flushed;
            checkpoint.has_written_map = flush.has_written_map();
            return;
        }
        for waiter in self.unapplied.write_done() {
            match waiter {
                Waiter::Reader { id } => requests.wake([id]),
                Waiter::Flush { id, flush } => self.ready_flushes.push(ReadyFlush { id, flush }),
                Waiter::Checkpoint => {
                    self.checkpoint.as_mut().expect("it waits").stage = Stage::Applied;
                }
            }
        }
    }
}

/// Writes both copies of the tail durably. They are separate operations, so that a disk does not
/// lose them together.
pub(super) fn store_tail(
    tail: u64,
    journal: &ChecksumJournalEnd,
    disk: &mut Disk,
    out: &mut Vec<Output>,
) {
    let bytes = log_tail::encode(disk.format().id(), tail, journal);
    for page in TAIL_PAGES {
        disk.commit(Io::LogTail, page, bytes.clone(), out);
    }
}
