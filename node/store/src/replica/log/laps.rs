//! The write log of layout 7: two laps, of which one takes records while the other is retired.
//!
//! A *checkpoint* retires the older lap in these steps. A crash before the last one leaves the lap,
//! and the next process replays it. That is harmless, because no change of a logged block bypasses
//! the log (W4).
//!
//! 1. `Applying`: its blocks are written in place, and the overwrites that it names end.
//! 2. `Flushing`: a flush pass makes the data and the map pages durable.
//! 3. `StoringVersions`: the versions of those pages become durable (W7). Until then, a replay
//!    repairs a page whose write the disk has lost.
//! 4. `RaisingFloor`: both copies of the floor move past the lap.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use proto_base::id::FlushNo;
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::{Code, Reply};

use super::unapplied::{Held, Unapplied, Waiter};
use super::writer::Writer;
use super::{Parts, ReadyFlush};
use crate::replica::changes::Changes;
use crate::replica::dirty_log::DirtyLog;
use crate::replica::disk::{Disk, Io};
use crate::replica::lap_record::{self, FLOOR_PAGES, LapContents};
use crate::replica::layout::PAGE;
use crate::replica::ops::Body;
use crate::replica::requests::{Op, OpState, Owner, Requests};
use crate::replica::write_log::MAX_LAP_MS;
use crate::replica::{DiskError, DiskIo, FaultReason, Output};

const ALL_BLOCKS: Range<u64> = 0..u64::MAX;

#[derive(Debug)]
struct Checkpoint {
    /// The blocks whose data the lap has.
    named: BTreeSet<u64>,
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
    /// With the store of the table that must end.
    StoringVersions {
        store: u64,
    },
    RaisingFloor {
        writes: usize,
    },
}

#[derive(Debug)]
pub(super) struct Laps {
    writer: Writer,
    unapplied: Unapplied,
    checkpoint: Option<Checkpoint>,
    /// Requests that wait until a lap is retired.
    checkpoint_waiters: Vec<u64>,
    checkpoint_wanted: bool,
    /// The checkpoint retires the two laps of an earlier process, so neither half is free.
    is_replaying: bool,
    ready_flushes: Vec<ReadyFlush>,
    /// Why an internal write failed.
    failure: Option<Code>,
}

impl Laps {
    /// An empty log whose floor is `lap`.
    pub(super) fn new(lap: u64) -> Self {
        Self {
            writer: Writer::new(lap),
            unapplied: Unapplied::default(),
            checkpoint: None,
            checkpoint_waiters: Vec::new(),
            checkpoint_wanted: false,
            is_replaying: false,
            ready_flushes: Vec::new(),
            failure: None,
        }
    }

    /// Takes what opening has found. Even an empty log gets a checkpoint, because a record that was
    /// never durable may lie anywhere in its two laps, and must not count later.
    pub(super) fn replay(
        contents: LapContents,
        changes: &mut Changes,
        dirty: &mut DirtyLog,
    ) -> Self {
        let mut laps = Self::new(contents.next_lap);
        let named = contents.blocks.keys().copied().collect();
        for (number, block) in contents.blocks {
            let held = Held {
                block,
                is_placed: false,
            };
            laps.unapplied.add(number, held, changes, dirty);
        }
        // Opening has synced the log.
        laps.unapplied.begin_sync();
        laps.unapplied.end_sync();
        laps.is_replaying = true;
        laps.begin_checkpoint(named);
        laps
    }

    pub(super) fn writer(&mut self) -> &mut Writer {
        &mut self.writer
    }

    /// Whether a replay would find nothing.
    pub(super) fn is_empty(&self) -> bool {
        self.writer.is_lap_empty() && self.checkpoint.is_none()
    }

    /// Whether this lap is retired, or no record is left.
    pub(super) fn has_retired(&self, lap: u64) -> bool {
        self.is_empty() || lap + u64::from(self.checkpoint.is_some()) < self.writer.lap()
    }

    pub(super) fn names(&self, blocks: Range<u64>) -> bool {
        let is_retiring = |it: &Checkpoint| it.named.range(blocks.clone()).next().is_some();
        self.checkpoint.as_ref().is_some_and(is_retiring) || self.writer.names(blocks)
    }

    pub(super) fn want_checkpoint(&mut self) {
        self.checkpoint_wanted = true;
    }

    pub(super) fn read(&self, blocks: Range<u64>) -> Option<(Vec<u32>, Bytes)> {
        self.unapplied.read(blocks)
    }

    pub(super) fn applied_or_wait(&mut self, blocks: Range<u64>, id: u64) -> bool {
        self.unapplied
            .applied_or_wait(blocks, Waiter::Reader { id })
    }

    pub(super) fn may_flush_or_wait(&mut self, id: u64, flush: FlushNo) -> bool {
        self.unapplied
            .applied_or_wait(ALL_BLOCKS, Waiter::Flush { id, flush })
    }

    pub(super) fn take_ready_flushes(&mut self) -> Vec<ReadyFlush> {
        std::mem::take(&mut self.ready_flushes)
    }

    pub(super) fn may_bypass_or_wait(&mut self, blocks: Range<u64>, id: u64) -> bool {
        if !self.names(blocks.clone()) || mutant::is(Mutant::LogBypassed) {
            return true;
        }
        // The checkpoint would otherwise wait for this request.
        self.writer.end_intent(id);
        self.checkpoint_waiters.push(id);
        self.checkpoint_wanted |= self.writer.names(blocks);
        false
    }

    /// Starts the record, the sync, the batch and the step of a checkpoint that are due. A lap has
    /// at most `max_pages`.
    pub(super) fn advance(
        &mut self,
        max_pages: u64,
        must_empty: bool,
        parts: &mut Parts,
    ) -> Result<(), FaultReason> {
        match self.failure.take() {
            Some(Code::NoSpace) => return Err(FaultReason::NotApplied(DiskError::NoSpace)),
            Some(_) => return Err(FaultReason::NotApplied(DiskError::Io)),
            None => {}
        }
        self.checkpoint_wanted &= !self.writer.is_lap_empty();
        let is_old = parts.now >= self.writer.lap_began_ms() + MAX_LAP_MS;
        if self.checkpoint_wanted || must_empty || is_old {
            self.end_lap();
        }
        if !self.is_replaying {
            let pages = lap_record::half_pages(parts.disk.layout()).min(max_pages);
            if !self.writer.write(pages, &self.unapplied, parts) && self.end_lap() {
                self.writer.write(pages, &self.unapplied, parts);
            }
        }
        self.writer.sync(&mut self.unapplied, parts);
        self.unapplied
            .apply(parts.changes, parts.requests, parts.disk);
        self.advance_checkpoint(parts);
        let versions = parts.map.versions().expect("layout 7 has page versions");
        versions.advance(parts.now, parts.disk, parts.out);
        Ok(())
    }

    /// Begins to retire the current lap, if the other half is free. Returns whether it has.
    fn end_lap(&mut self) -> bool {
        if self.checkpoint.is_some() || self.writer.is_lap_empty() {
            return false;
        }
        let Some(named) = self.writer.begin_next_lap() else {
            return false;
        };
        self.checkpoint_wanted = false;
        self.begin_checkpoint(named);
        true
    }

    fn begin_checkpoint(&mut self, named: BTreeSet<u64>) {
        let is_applied = self
            .unapplied
            .applied_or_wait(ALL_BLOCKS, Waiter::Checkpoint);
        let stage = if is_applied {
            Stage::Applied
        } else {
            Stage::Applying
        };
        self.checkpoint = Some(Checkpoint { named, stage });
    }

    fn advance_checkpoint(&mut self, parts: &mut Parts) {
        let Some(Checkpoint { stage, .. }) = &mut self.checkpoint else {
            return;
        };
        if *stage == Stage::Applied && !self.writer.has_older_intent() && !parts.needs_intents {
            let state = OpState::internal(parts.disk.number(), Owner::Log);
            *stage = Stage::Flushing { id: state.id };
            parts.flush.make_durable(state.id);
            parts.requests.put(Op {
                state,
                body: Body::Flush,
            });
        }
        let versions = parts.map.versions().expect("layout 7 has page versions");
        if *stage == Stage::Flushed {
            let store = versions.want_stored();
            *stage = Stage::StoringVersions { store };
        }
        if matches!(*stage, Stage::StoringVersions { store } if versions.has_stored(store)) {
            *stage = Stage::RaisingFloor {
                writes: FLOOR_PAGES.len(),
            };
            store_floor(self.writer.lap(), parts.disk, parts.out);
        }
    }

    /// One copy of the floor is durable. With both, the lap is retired.
    pub(super) fn floor_stored(&mut self, requests: &mut Requests) {
        let Some(Checkpoint {
            stage: Stage::RaisingFloor { writes },
            ..
        }) = &mut self.checkpoint
        else {
            unreachable!("only a checkpoint raises the floor")
        };
        *writes -= 1;
        if *writes == 0 {
            self.checkpoint = None;
            self.is_replaying = false;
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
    pub(super) fn internal_op_done(&mut self, id: u64, answer: &Reply, requests: &mut Requests) {
        if let Reply::Failed { code, .. } = answer {
            self.failure = Some(*code);
            return;
        }
        if let Some(checkpoint) = &mut self.checkpoint
            && checkpoint.stage == (Stage::Flushing { id })
        {
            checkpoint.stage = Stage::Flushed;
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

/// Writes both copies of the floor durably. They are separate operations, so that a disk does not
/// lose them together.
pub(super) fn store_floor(floor: u64, disk: &mut Disk, out: &mut Vec<Output>) {
    let bytes = lap_record::encode_floor(disk.format().id(), floor);
    for page in FLOOR_PAGES {
        let commit = DiskIo::Commit {
            offset: page * PAGE,
            bytes: bytes.clone(),
        };
        disk.submit(Io::LapFloor, commit, out);
    }
}
