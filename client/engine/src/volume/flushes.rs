//! Which flushes need no frame, and which writes are made durable for that reason (R9).

use proto_base::mutant::{self, Mutant};

/// The largest write that gets FUA because a flush is expected. A replica's write log takes writes
/// up to this size.
const MAX_PROMOTED_BYTES: usize = 32 << 10;
/// The score rises while more than three writes in four have a flush of their own.
const FLUSH_CREDIT: u32 = 4;
const WRITE_COST: u32 = 3;
/// The score from which small writes get FUA.
const PROMOTING_SCORE: u32 = 16;
/// The highest score. It limits the writes that still get FUA after the host has stopped flushing.
const MAX_SCORE: u32 = 128;
/// The most writes whose flush may still come, as when several threads of a host each write and
/// then flush.
const MAX_UNMATCHED: u32 = 32;

#[derive(Debug, Default)]
pub(super) struct FlushPolicy {
    may_skip: bool,
    /// When the previous owner's lease ends.
    old_lease_until: u64,
    /// Cached writes that have had no flush of their own.
    unmatched: u32,
    score: u32,
}

impl FlushPolicy {
    pub(super) fn after_lease(old_lease_until: u64) -> Self {
        Self {
            old_lease_until,
            ..Self::default()
        }
    }

    pub(super) fn allow_skipping(&mut self) {
        self.may_skip = true;
    }

    /// Whether a flush leaves out the mirrors that have nothing to flush.
    pub(super) fn may_skip(&self) -> bool {
        self.may_skip
    }

    /// Whether every change must be durable. The previous owner can complete a flush without a
    /// replica until its lease ends, and that flush must cover this session's writes too.
    pub(super) fn writes_through(&self, now: u64) -> bool {
        now < self.old_lease_until && !mutant::is(Mutant::CachesInOldLease)
    }

    /// Records a write without FUA, and returns whether a flush is expected to follow it.
    pub(super) fn on_cached_write(&mut self, bytes: usize) -> bool {
        let is_promoted =
            self.may_skip && bytes <= MAX_PROMOTED_BYTES && self.score >= PROMOTING_SCORE;
        self.score = self.score.saturating_sub(WRITE_COST);
        self.unmatched = (self.unmatched + 1).min(MAX_UNMATCHED);
        is_promoted
    }

    pub(super) fn on_flush(&mut self) {
        if self.unmatched > 0 {
            self.unmatched -= 1;
            self.score = (self.score + FLUSH_CREDIT).min(MAX_SCORE);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs 100 rounds of writes followed by flushes, and returns how many writes of the last round
    /// got FUA.
    fn promoted(policy: &mut FlushPolicy, writes: usize, bytes: usize, flushes: usize) -> usize {
        let mut last = 0;
        for _ in 0..100 {
            last = (0..writes)
                .filter(|_| policy.on_cached_write(bytes))
                .count();
            for _ in 0..flushes {
                policy.on_flush();
            }
        }
        last
    }

    #[test]
    fn small_writes_get_fua_only_while_nearly_each_has_a_flush() {
        let mut policy = FlushPolicy::default();
        assert_eq!(
            promoted(&mut policy, 1, 4096, 1),
            0,
            "the flush would be sent anyway"
        );
        policy.allow_skipping();
        assert_eq!(promoted(&mut policy, 1, 4096, 1), 1);
        assert_eq!(promoted(&mut policy, 32, 4096, 32), 32);
        assert_eq!(promoted(&mut policy, 1, 1 << 20, 1), 0);
        assert_eq!(promoted(&mut policy, 2, 4096, 1), 0);
        assert_eq!(promoted(&mut policy, 1, 4096, 0), 0);
    }
}
