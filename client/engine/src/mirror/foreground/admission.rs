//! The queue of requests that wait for room, or for the mirror's state, before they take their
//! locks.
//!
//! Requests are admitted in arrival order. A request that cannot start takes no room, so reads and
//! flushes pass writes that are waiting for members.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use proto_base::mutant::{self, Mutant};

use super::command::{Command, Kind};
use super::context::Context;
use super::op::{Op, Ops};
use crate::mirror::limits;

/// Request ids, which increase in arrival order.
#[derive(Debug, Default)]
pub struct Admission {
    /// In ascending order.
    queued: VecDeque<u64>,
    /// Writes that are not examined again until writes may start.
    parked: BTreeSet<u64>,
}

/// The state of one pass over the queue.
pub struct Pass {
    next: Option<u64>,
    writes_wait: bool,
    /// The blocks of writes that restarted after every member was lost, and are still waiting.
    /// Parts of them are on disk and may have been read. A newer write must not go first, or the
    /// restarted write would undo it.
    restarted_writes: Vec<Range<u64>>,
    /// A discard found no room. Smaller discards do not pass it.
    zeroing_full: bool,
}

impl Admission {
    pub fn is_empty(&self) -> bool {
        self.queued.is_empty() && self.parked.is_empty()
    }

    pub fn push(&mut self, id: u64) {
        if self.queued.back().is_none_or(|last| *last < id) {
            self.queued.push_back(id);
        } else if let Err(at) = self.queued.binary_search(&id) {
            self.queued.insert(at, id);
        }
    }

    fn dequeue(&mut self, id: u64) {
        if self.queued.front() == Some(&id) {
            self.queued.pop_front();
        } else if let Ok(at) = self.queued.binary_search(&id) {
            self.queued.remove(at);
        }
    }

    pub fn remove(&mut self, id: u64) {
        self.dequeue(id);
        self.parked.remove(&id);
    }

    pub fn begin_pass(&mut self, cx: &Context) -> Pass {
        let writes_wait = writes_wait(cx);
        if !writes_wait && !self.parked.is_empty() {
            self.queued.extend(std::mem::take(&mut self.parked));
            self.queued.make_contiguous().sort_unstable();
        }
        Pass {
            next: self.queued.front().copied(),
            writes_wait,
            restarted_writes: Vec::new(),
            zeroing_full: false,
        }
    }

    /// Takes the next request that may start from the queue.
    pub fn admit_next(&mut self, pass: &mut Pass, ops: &Ops, cx: &mut Context) -> Option<u64> {
        while let Some(id) = pass.next
            && ops.len() - self.queued.len() - self.parked.len() < limits::MAX_OPEN_OPS
        {
            let is_first = self.queued.front() == Some(&id);
            let after = if is_first {
                1
            } else {
                self.queued.partition_point(|queued| *queued <= id)
            };
            pass.next = self.queued.get(after).copied();
            let Op {
                command,
                had_effect,
                ..
            } = &ops[&id];
            let blocks = command.block.0..command.end();
            pass.zeroing_full =
                pass.zeroing_full || command.zeroes() && !has_room_to_zero(ops, command.count);
            let overlaps =
                |earlier: &Range<u64>| earlier.start < blocks.end && blocks.start < earlier.end;
            let held_back = command.writes() && pass.restarted_writes.iter().any(overlaps)
                || command.zeroes() && pass.zeroing_full;
            if command.waits_with_writes() && pass.writes_wait {
                self.dequeue(id);
                self.parked.insert(id);
            } else if may_start(command, cx) && !held_back {
                self.dequeue(id);
                return Some(id);
            } else if *had_effect {
                pass.restarted_writes.push(blocks);
            }
        }
        None
    }
}

/// Whether the mirror's state lets `command` start. Moves the regions that it waits for to the
/// front of reconciliation.
pub fn may_start(command: &Command, cx: &mut Context) -> bool {
    if !cx.phase.runs_requests() || command.waits_with_writes() && writes_wait(cx) {
        return false;
    }
    let is_read = matches!(command.kind, Kind::Read | Kind::Allocation | Kind::Written);
    let mut ready = !(is_read && cx.reconciler.holds_reads());
    // A query reports regions that are not reconciled as mapped.
    let is_query = matches!(command.kind, Kind::Allocation);
    if !(cx.reconciler.is_done() || is_query || mutant::is(Mutant::ServeUnsettled)) {
        for region in command.regions() {
            ready &= cx.reconciler.demand(region);
        }
    }
    ready
}

/// Whether all writes must wait, whatever their blocks.
fn writes_wait(cx: &Context) -> bool {
    !cx.set.meets_minimum() || cx.replay.is_full()
}

/// Discards are limited because a disk frees fragmented space piece by piece, and all other I/O
/// waits meanwhile.
fn has_room_to_zero(ops: &Ops, blocks: u32) -> bool {
    let zeroing = ops
        .values()
        .filter(|op| !op.is_queued() && op.command.zeroes());
    let zeroing: u64 = zeroing.map(|op| u64::from(op.command.count)).sum();
    zeroing == 0 || zeroing + u64::from(blocks) <= limits::MAX_ZEROED_BLOCKS
}
