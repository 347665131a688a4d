//! The write log of layout 7. `docs/design/write-log.md` states its rules, W1 to W13.
//!
//! | Module | Job |
//! |---|---|
//! | `segments` | the log of layout 7, and its checkpoints |
//! | `writer` | appending and syncing its records |
//! | `unapplied` | its blocks that are not yet in place |
//! | `retry` | the rest of a replay that has found no space |
//! | `checksum_journal` | the checksums of retired segments, until their map pages are written |
//! | `conversion` | the way from layouts 4 to 6 to layout 7 |
//! | `legacy` | the replay of what an earlier release has left in the log of layout 5 |
//!
//! Until its conversion, a replica logs nothing, and every FUA write takes a flush pass.

mod checksum_journal;
mod conversion;
mod legacy;
mod retry;
mod segments;
mod unapplied;
mod writer;

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use proto_base::assert_rule;
use proto_base::id::{BlockIndex, FlushNo};
use proto_base::limits::BLOCK_SIZE;
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::{BlockStamp, Code, Reply, Stamp};

pub use self::conversion::ConversionState;
use self::conversion::{Conversion, FIRST_SEGMENT};
use self::legacy::LegacyReplay;
use self::segments::Segments;
use crate::replica::dirty::DirtyLog;
use crate::replica::dirty::recent::Recent;
use crate::replica::flush::Flusher;
use crate::replica::format::log_layout::LoggedBlock;
use crate::replica::format::segment::SegmentContents;
use crate::replica::io::block_mask::BlockMask;
use crate::replica::io::changes::Changes;
use crate::replica::io::disk::Disk;
use crate::replica::io::requests::{OpState, Requests};
use crate::replica::io::{DiskError, FaultReason, Output};
use crate::replica::map::MapCache;

/// The largest write that is logged, in blocks. For a larger one, writing the data twice costs more
/// than a flush pass (W3).
const MAX_WRITE_BLOCKS: u64 = 8;
/// The same for a write over logged blocks, which would otherwise need a checkpoint. Database logs
/// rewrite their last block.
const MAX_REWRITE_BLOCKS: u64 = 64;

/// The other parts of the replica that the log works on.
pub(crate) struct Parts<'a> {
    pub(crate) now: u64,
    /// The intents of an earlier process must stay, because their checksums are being adopted or
    /// the superblock does not name their blocks yet (W5).
    pub(crate) needs_intents: bool,
    pub(crate) changes: &'a mut Changes,
    pub(crate) dirty: &'a mut DirtyLog,
    pub(crate) map: &'a mut MapCache,
    pub(crate) flush: &'a mut Flusher,
    pub(crate) recent: &'a mut Recent,
    pub(crate) requests: &'a mut dyn Requests,
    /// The coordinator turns these into requests when the step has ended.
    pub(crate) jobs: Vec<(OpState, Job)>,
    pub(crate) disk: &'a mut Disk,
    pub(crate) out: &'a mut Vec<Output>,
}

/// A request that the log makes of its own replica.
#[derive(Debug)]
pub(crate) enum Job {
    /// Writes logged blocks in place. With `is_placed`, only the block map lacks them.
    Apply {
        block: BlockIndex,
        checksums: Vec<u32>,
        data: Bytes,
        stamps: Vec<BlockStamp>,
        is_placed: bool,
    },
    /// Waits for the flush pass of a checkpoint.
    Flush,
}

/// A write whose data goes into a record.
#[derive(Debug)]
pub(crate) struct LoggedWrite {
    pub(crate) id: u64,
    pub(crate) first: u64,
    pub(crate) checksums: Vec<u32>,
    pub(crate) data: Bytes,
    /// The blocks whose data is in place already.
    pub(crate) placed: BlockMask,
    pub(crate) fua: bool,
    pub(crate) stamp: Stamp,
}

/// Splits a write's data into its blocks, which are numbered from `first`.
pub(crate) fn split(
    first: u64,
    checksums: &[u32],
    mut data: Bytes,
) -> impl Iterator<Item = (u64, LoggedBlock)> {
    let blocks = checksums.iter().map(move |checksum| LoggedBlock {
        sum: *checksum,
        data: data.split_to(BLOCK_SIZE as usize),
    });
    (first..).zip(blocks)
}

/// A flush request whose logged writes are durable and in place.
#[derive(Debug)]
pub(crate) struct ReadyFlush {
    pub(crate) id: u64,
    pub(crate) flush: FlushNo,
}

#[derive(Debug, Default)]
pub(crate) struct Log {
    legacy: Option<Box<LegacyReplay>>,
    conversion: Option<Conversion>,
    segments: Option<Box<Segments>>,
    /// The last segment that may hold a repair of a torn block.
    repair_segment: Option<u64>,
    /// A test's limit on the pages of a segment.
    max_pages: Option<u64>,
    /// Why a logged block could not be written in place.
    failure: Option<Code>,
}

/// What requests ask of the log.
impl Log {
    /// Whether a replay would find nothing.
    pub(crate) fn is_empty(&self) -> bool {
        self.legacy.is_none() && self.segments.as_deref().is_none_or(Segments::is_empty)
    }

    /// Whether the segments of an earlier process are not retired yet.
    pub(crate) fn is_replaying(&self) -> bool {
        self.segments.as_deref().is_some_and(Segments::is_replaying)
    }

    /// During a replay, the stamps of the writes that it leaves in these blocks.
    pub(crate) fn replayed_stamps(
        &self,
        blocks: Range<u64>,
    ) -> impl Iterator<Item = (&u64, &Stamp)> {
        let replayed = self.segments.as_deref().and_then(Segments::replayed);
        replayed.map(|it| it.range(blocks)).into_iter().flatten()
    }

    /// Whether the replay has applied all that it can, and waits for space (W5).
    pub(crate) fn awaits_space(&self, disk: &Disk) -> bool {
        self.segments
            .as_ref()
            .is_some_and(|segments| segments.awaits_space(disk))
    }

    /// Whether the log has data or journaled checksums of any of these blocks.
    pub(crate) fn names(&self, blocks: Range<u64>) -> bool {
        match &self.segments {
            Some(segments) => segments.names(blocks),
            None => self.legacy.as_ref().is_some_and(|it| it.names(blocks)),
        }
    }

    pub(crate) fn has_unapplied(&self, blocks: Range<u64>) -> bool {
        let segments = self.segments.as_ref();
        segments.is_some_and(|segments| segments.unapplied().has_any(blocks))
    }

    /// The checksums and data of a range whose blocks are all unapplied.
    pub(crate) fn read(&self, blocks: Range<u64>) -> Option<(Vec<u32>, Bytes)> {
        let logged = self.segments.as_ref()?.unapplied().read(blocks);
        logged.filter(|_| !mutant::is(Mutant::ReadPastLog))
    }

    /// Returns whether none of the blocks is unapplied. Otherwise request `id` resumes later.
    pub(crate) fn applied_or_wait(&mut self, blocks: Range<u64>, id: u64) -> bool {
        match &mut self.segments {
            Some(segments) => segments.applied_or_wait(blocks, id),
            None => self.replayed_or_wait(blocks, id),
        }
    }

    /// Returns whether no block is unapplied. Otherwise the flush begins when those are applied.
    pub(crate) fn may_flush_or_wait(&mut self, id: u64, flush: FlushNo) -> bool {
        assert_rule!(W4, self.legacy.is_none(), "an attach before the replay");
        self.segments
            .as_mut()
            .is_none_or(|segments| segments.may_flush_or_wait(id, flush))
    }

    /// Returns whether the blocks may change without being logged. Otherwise request `id` resumes
    /// after a checkpoint (W4).
    pub(crate) fn may_bypass_or_wait(&mut self, blocks: Range<u64>, id: u64) -> bool {
        match &mut self.segments {
            Some(segments) => segments.may_bypass_or_wait(blocks, id),
            None => self.replayed_or_wait(blocks, id),
        }
    }

    fn replayed_or_wait(&mut self, blocks: Range<u64>, id: u64) -> bool {
        let legacy = self.legacy.as_mut();
        legacy.is_none_or(|legacy| legacy.unnamed_or_wait(blocks, id))
    }

    /// Whether the log takes the data of a write of these blocks, if their state allows that (W3).
    pub(crate) fn may_take(&self, blocks: Range<u64>) -> bool {
        assert_rule!(W4, self.legacy.is_none(), "a write before the replay");
        let count = blocks.end - blocks.start;
        self.segments.as_ref().is_some_and(|segments| {
            count <= MAX_WRITE_BLOCKS || count <= MAX_REWRITE_BLOCKS && segments.names(blocks)
        })
    }

    /// Queues a write for the next record.
    pub(crate) fn queue(&mut self, write: LoggedWrite) {
        let count = write.checksums.len() as u64;
        assert_rule!(
            W3,
            count <= MAX_REWRITE_BLOCKS && write.data.len() as u64 == count * BLOCK_SIZE,
            "a record cannot hold this write of {count} blocks"
        );
        self.segments().writer().queue_data(write);
    }

    /// Returns whether request `id` may overwrite blocks in place with data of these checksums.
    /// Otherwise it resumes when a durable record says so (W2).
    pub(crate) fn named_or_wait(&mut self, id: u64, first: u64, checksums: &[u32]) -> bool {
        self.segments
            .as_mut()
            .is_none_or(|segments| segments.writer().named_or_wait(id, first, checksums))
    }

    /// The request's overwrite has ended, or will not begin without a new intent.
    pub(crate) fn end_intent(&mut self, id: u64) {
        if let Some(segments) = &mut self.segments {
            segments.writer().end_intent(id);
        }
    }
}

/// What the coordinator tells the log.
impl Log {
    /// A segment must still have room for the largest write.
    pub(crate) fn set_max_pages(&mut self, pages: u64) {
        self.max_pages = Some(pages.max(MAX_REWRITE_BLOCKS + 1));
    }

    fn segments(&mut self) -> &mut Segments {
        self.segments.as_mut().expect("the replica has layout 7")
    }

    /// Takes what opening has found in a log of layout 7.
    pub(crate) fn replay(
        &mut self,
        contents: SegmentContents,
        changes: &mut Changes,
        dirty: &mut DirtyLog,
    ) {
        self.conversion = None;
        self.segments = Some(Segments::replay(contents, changes, dirty).into());
    }

    /// Takes what opening has found in a log of layout 5.
    pub(crate) fn replay_layout_5(
        &mut self,
        blocks: BTreeMap<u64, LoggedBlock>,
        changes: &mut Changes,
        dirty: &mut DirtyLog,
    ) {
        self.legacy = Some(LegacyReplay::new(blocks, changes, dirty).into());
    }

    /// The log of layout 5 is durably empty.
    pub(crate) fn legacy_erased(&mut self) {
        self.legacy.as_mut().expect("it is being replayed").erased();
    }

    pub(crate) fn want_checkpoint(&mut self) {
        if let Some(segments) = &mut self.segments {
            segments.want_checkpoint();
        }
    }

    /// Starts the work that is due. `must_empty` says that an attach, a growth or a shutdown waits
    /// for an empty log.
    pub(crate) fn advance(
        &mut self,
        must_empty: bool,
        parts: &mut Parts,
    ) -> Result<(), FaultReason> {
        // An acknowledged write cannot be refused later. Its record stays for the next process.
        match self.failure.take() {
            Some(Code::NoSpace) => return Err(FaultReason::NotApplied(DiskError::NoSpace)),
            Some(_) => return Err(FaultReason::NotApplied(DiskError::Io)),
            None => {}
        }
        if let Some(segments) = &mut self.segments {
            segments.advance(self.max_pages.unwrap_or(u64::MAX), must_empty, parts);
        }
        if let Some(legacy) = &mut self.legacy
            && legacy.advance(parts)
        {
            self.legacy = None;
        }
        // The conversion overwrites the old log, so it waits for that log's replay.
        if let Some(conversion) = &mut self.conversion
            && self.legacy.is_none()
        {
            conversion.begin(parts.now, parts.disk, parts.out);
        }
        Ok(())
    }

    /// Whether the records that existed at the first call are retired.
    pub(crate) fn has_retired_repairs(&mut self) -> bool {
        let current = self.segments().writer().segment();
        let segment = *self.repair_segment.get_or_insert(current);
        self.segments().has_retired(segment)
    }

    pub(crate) fn take_ready_flushes(&mut self) -> Vec<ReadyFlush> {
        self.segments
            .as_mut()
            .map_or_else(Vec::new, |segments| segments.take_ready_flushes())
    }

    /// The requests that need the log, while its replay finds no space.
    pub(crate) fn take_refused(&mut self) -> Vec<u64> {
        self.segments
            .as_mut()
            .map_or_else(Vec::new, |segments| segments.take_refused())
    }

    pub(crate) fn begin_pass(&mut self) {
        if let Some(segments) = &mut self.segments {
            segments.writer().begin_pass();
        }
    }

    pub(crate) fn end_pass(&mut self, now: u64) {
        if let Some(segments) = &mut self.segments {
            segments.writer().end_pass(now);
        }
    }

    /// Records of layout 7 have been written. Returns the writes to acknowledge.
    pub(crate) fn segment_written(&mut self, parts: &mut Parts) -> Vec<u64> {
        self.segments().written(parts)
    }

    /// Records of layout 7 have been synced. Returns the writes to acknowledge.
    pub(crate) fn segment_synced(&mut self, parts: &mut Parts) -> Vec<u64> {
        self.segments().synced(parts)
    }

    /// A checkpoint's page of the checksum journal, or its dirty bits, have become durable.
    pub(crate) fn checkpoint_part_stored(&mut self) {
        self.segments().part_stored();
    }

    /// A copy of the tail is durable.
    pub(crate) fn tail_stored(
        &mut self,
        requests: &mut dyn Requests,
        disk: &mut Disk,
        out: &mut Vec<Output>,
    ) {
        match &mut self.conversion {
            Some(conversion) => conversion.proceed(disk, out),
            None => self.segments().tail_stored(requests),
        }
    }

    /// Handles the end of the [`Job`] that became request `id`.
    pub(crate) fn job_done(
        &mut self,
        id: u64,
        answer: &Reply,
        flush: &Flusher,
        requests: &mut dyn Requests,
    ) {
        if let Reply::Failed { code, .. } = answer {
            self.failure = Some(*code);
        } else if let Some(segments) = &mut self.segments {
            segments.job_done(id, flush, requests);
        } else if let Some(legacy) = &mut self.legacy {
            legacy.job_done();
        }
    }
}

/// The conversion.
impl Log {
    pub(crate) fn want_conversion(&mut self) {
        if self.segments.is_none() {
            self.conversion
                .get_or_insert(Conversion::Waiting { until_ms: 0 });
        }
    }

    /// A fill or the sync of the conversion has ended.
    pub(crate) fn conversion_io_done(
        &mut self,
        now: u64,
        has_failed: bool,
        disk: &mut Disk,
        out: &mut Vec<Output>,
    ) {
        let conversion = self.conversion.as_mut().expect("a conversion is running");
        if has_failed {
            conversion.postpone(now);
        } else {
            conversion.proceed(disk, out);
        }
    }

    /// Returns true once, when the superblock is to get the new version.
    pub(crate) fn take_prepared(&mut self) -> bool {
        let is_prepared = self.conversion == Some(Conversion::Prepared);
        if is_prepared {
            self.conversion = Some(Conversion::StoringSuperblock);
        }
        is_prepared
    }

    /// Both superblocks have the new version.
    pub(crate) fn end_conversion(&mut self) {
        self.conversion = None;
        self.segments = Some(Segments::new(FIRST_SEGMENT).into());
    }
}
