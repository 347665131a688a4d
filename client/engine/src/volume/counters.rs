//! Counts an open volume's requests. The volume's thread owns the counters, so they need no atomics
//! and no lock.
//!
//! The functions on a request's path are never inlined, so that `tests/bench/counters` can measure
//! them.

use std::collections::BTreeMap;

use proto_base::id::ReplicaId;
use proto_cluster::stats::{OpCounters, ReplicaDamage, STALL_US, VolumeSample};

use super::session::Ended;
use crate::block::{BlockOutcome, BlockRequest};
use crate::mirror::MirrorStatus;

#[derive(Clone, Copy)]
enum Op {
    Read,
    Write,
    Flush,
    Discard,
}

/// What the counters need to know of an open request when it ends.
#[derive(Clone, Copy)]
pub(super) struct Counted {
    op: Op,
    bytes: u64,
    began_us: u64,
}

#[derive(Default)]
pub(super) struct Counters {
    ops: [OpCounters; 4],
    open: u64,
    /// When a request last completed, or began on an idle volume.
    progress_us: u64,
    stalls: Stalls,
    damage: BTreeMap<ReplicaId, u64>,
}

#[derive(Clone, Copy, Default)]
struct Stalls {
    count: u64,
    total_us: u64,
    longest_us: u64,
}

impl Stalls {
    /// Notes a period in which requests were open and none completed.
    fn note(&mut self, gap_us: u64) {
        self.longest_us = self.longest_us.max(gap_us);
        if gap_us >= STALL_US {
            self.count += 1;
            self.total_us += gap_us;
        }
    }
}

impl Counters {
    #[inline(never)]
    pub(super) fn begin(
        &mut self,
        clock_us: impl FnOnce() -> u64,
        request: &BlockRequest,
    ) -> Counted {
        let (op, bytes) = match request {
            BlockRequest::Read { len, .. } => (Op::Read, u64::from(*len)),
            BlockRequest::Write { data, .. } => (Op::Write, data.len() as u64),
            BlockRequest::Flush => (Op::Flush, 0),
            BlockRequest::Discard { len, .. } | BlockRequest::WriteZeroes { len, .. } => {
                (Op::Discard, *len)
            }
        };
        let began_us = clock_us();
        if self.open == 0 {
            self.progress_us = began_us;
        }
        self.open += 1;
        Counted {
            op,
            bytes,
            began_us,
        }
    }

    /// Counts the end of a request. Only those from [`Self::begin`] have a `counted`.
    #[inline(never)]
    pub(super) fn end(&mut self, now_us: u64, counted: Option<Counted>, ended: &Ended) {
        let (request, outcome) = match (counted, ended) {
            (Some(request), Ended::Block(outcome)) => (request, outcome),
            (_, Ended::Compared(found)) => {
                for (replica, _) in &found.bad {
                    self.damaged(*replica);
                }
                return;
            }
            (None, _) => return,
        };
        self.open -= 1;
        let op = &mut self.ops[request.op as usize];
        match outcome {
            BlockOutcome::Done(_) => {
                op.count(request.bytes, now_us.saturating_sub(request.began_us))
            }
            // An abort is no progress, so the stall goes on while other requests are open.
            BlockOutcome::Aborted if self.open > 0 => return,
            BlockOutcome::Aborted => {}
            _ => op.errors += 1,
        }
        self.stalls.note(now_us.saturating_sub(self.progress_us));
        self.progress_us = now_us;
    }

    /// Counts a block that fails its checksum on `replica`.
    pub(super) fn damaged(&mut self, replica: ReplicaId) {
        *self.damage.entry(replica).or_default() += 1;
    }

    /// The counters' part of a sample. `throttled` requests are waiting for a limit, which alone is
    /// no stall.
    pub(super) fn sample(
        &self,
        now_us: u64,
        throttled: u64,
        mirrors: &[MirrorStatus],
    ) -> VolumeSample {
        let gap_us = if self.open > 0 {
            now_us.saturating_sub(self.progress_us)
        } else {
            0
        };
        let mut stalls = self.stalls;
        stalls.note(gap_us);
        let [read, write, flush, discard] = self.ops.each_ref().map(OpCounters::sample);
        VolumeSample {
            read,
            write,
            flush,
            discard,
            queue_depth: self.open,
            stalls: stalls.count,
            stalled_us: stalls.total_us,
            longest_stall_us: stalls.longest_us,
            current_stall_us: if gap_us >= STALL_US && self.open > throttled {
                gap_us
            } else {
                0
            },
            resync_bytes: mirrors
                .iter()
                .map(|mirror| mirror.copied_bytes - mirror.reconciled_bytes)
                .sum(),
            reconcile_bytes: mirrors.iter().map(|mirror| mirror.reconciled_bytes).sum(),
            checksum_errors: self.damage.values().sum(),
            damage: self
                .damage
                .iter()
                .map(|(&replica, &blocks)| ReplicaDamage { replica, blocks })
                .collect(),
            ..VolumeSample::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const READ: BlockRequest = BlockRequest::Read {
        offset: 0,
        len: 4096,
    };
    const DONE: Ended = Ended::Block(BlockOutcome::Done(Vec::new()));

    #[test]
    fn a_failed_request_counts_only_as_an_error_and_an_aborted_one_nowhere() {
        let mut counters = Counters::default();
        let [a, b, c, _] = [10, 20, 30, 40].map(|at| Some(counters.begin(|| at, &READ)));
        counters.end(110, a, &DONE);
        counters.end(120, b, &Ended::Block(BlockOutcome::Medium { offset: 0 }));
        counters.end(130, c, &Ended::Block(BlockOutcome::Aborted));
        let VolumeSample {
            read, queue_depth, ..
        } = counters.sample(140, 0, &[]);
        assert_eq!(
            (
                read.ops,
                read.bytes,
                read.errors,
                read.latency_us.sum,
                queue_depth
            ),
            (1, 4096, 1, 100, 1)
        );
    }

    #[test]
    fn a_stall_counts_once_from_the_last_completion_and_idle_time_is_none() {
        let mut counters = Counters::default();
        let stalls = |counters: &Counters, now_us| {
            let sample = counters.sample(now_us, 0, &[]);
            [
                sample.stalls,
                sample.stalled_us / STALL_US,
                sample.current_stall_us / STALL_US,
            ]
        };
        let [a, b] = [9, 9].map(|at| Some(counters.begin(|| at * STALL_US, &READ)));
        assert_eq!(stalls(&counters, 9 * STALL_US + 5), [0, 0, 0]);
        counters.end(10 * STALL_US, a, &Ended::Block(BlockOutcome::Aborted));
        assert_eq!(stalls(&counters, 11 * STALL_US), [1, 2, 2]);
        assert_eq!(
            counters.sample(11 * STALL_US, 1, &[]).current_stall_us,
            0,
            "the request is only throttled"
        );
        counters.end(12 * STALL_US, b, &DONE);
        assert_eq!(stalls(&counters, 99 * STALL_US), [1, 3, 0]);
    }
}
