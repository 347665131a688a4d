//! Counts a replica's disk operations.
//!
//! The functions on a request's path are never inlined, so that `tests/bench/counters` can measure
//! them.

use std::time::Instant;

use proto_cluster::stats::{Buckets, DiskStats, OpStats};

use crate::replica::DiskIo;

/// One read or write in so many is timed, because two readings of the clock are a notable share of
/// a cached I/O. The number is a prime, so that it does not keep step with a pattern of operations.
/// Every sync is timed.
const TIMED_EVERY: u8 = 13;

#[derive(Clone, Copy)]
enum Op {
    Read,
    Write,
    Sync,
    /// A durable write, which counts as a write and as a sync.
    Commit,
    /// A change of the snapshot area's size. It is not reported, because a full pool is no disk
    /// error.
    AreaChange,
}

/// What the counters need to know of an operation when it ends.
#[derive(Clone, Copy)]
pub(super) struct Counted {
    op: Op,
    bytes: u64,
    began: Option<Instant>,
}

impl Counted {
    pub(super) fn is_area_change(&self) -> bool {
        matches!(self.op, Op::AreaChange)
    }
}

#[derive(Default)]
struct OpCounters {
    ops: u64,
    bytes: u64,
    errors: u64,
    /// Operations to begin before the next timed one.
    untimed: u8,
    latency_us: Buckets,
}

#[derive(Default)]
pub(super) struct DiskCounters {
    ops: [OpCounters; 5],
    pub(super) checksum_errors: u64,
}

impl DiskCounters {
    /// A punch counts as a write of no bytes.
    #[inline(never)]
    pub(super) fn begin(&mut self, io: &DiskIo) -> Counted {
        let (op, bytes, every) = match io {
            DiskIo::Read { len, .. } => (Op::Read, u64::from(*len), TIMED_EVERY),
            DiskIo::Write { bytes, .. } => (Op::Write, bytes.len() as u64, TIMED_EVERY),
            DiskIo::Punch { .. } => (Op::Write, 0, TIMED_EVERY),
            DiskIo::Sync { .. } => (Op::Sync, 0, 1),
            DiskIo::Commit { bytes, .. } => (Op::Commit, bytes.len() as u64, TIMED_EVERY),
            DiskIo::Provide { .. } | DiskIo::Release { .. } | DiskIo::RemoveArea => {
                (Op::AreaChange, 0, 1)
            }
        };
        let untimed = &mut self.ops[op as usize].untimed;
        let began = (*untimed == 0).then(Instant::now);
        *untimed = untimed.checked_sub(1).unwrap_or(every - 1);
        Counted { op, bytes, began }
    }

    #[inline(never)]
    pub(super) fn end(&mut self, counted: &Counted, has_succeeded: bool) {
        let op = &mut self.ops[counted.op as usize];
        if !has_succeeded {
            op.errors += 1;
            return;
        }
        op.ops += 1;
        op.bytes += counted.bytes;
        if let Some(began) = counted.began {
            op.latency_us.record(began.elapsed().as_micros() as u64);
        }
    }

    pub(super) fn sample(&self) -> DiskStats {
        let [read, mut write, mut sync, commit, _] = self.ops.each_ref().map(|op| OpStats {
            ops: op.ops,
            bytes: op.bytes,
            errors: op.errors,
            latency_us: op.latency_us.sample(),
            ..OpStats::default()
        });
        write.merge(&commit);
        sync.merge(&OpStats {
            bytes: 0,
            errors: 0,
            ..commit
        });
        DiskStats {
            read,
            write,
            sync,
            checksum_errors: self.checksum_errors,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::FileKind;

    #[test]
    fn every_read_is_counted_and_one_in_thirteen_is_timed() {
        let mut counters = DiskCounters::default();
        for number in 0..27 {
            let counted = counters.begin(&DiskIo::Read {
                file: FileKind::Data,
                offset: 0,
                len: 4096,
            });
            counters.end(&counted, number != 1);
        }
        let read = counters.sample().read;
        assert_eq!(
            (read.ops, read.bytes, read.errors, read.latency_us.count()),
            (26, 26 * 4096, 1, 3)
        );
    }
}
