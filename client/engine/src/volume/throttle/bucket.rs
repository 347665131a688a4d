//! The token bucket of one limit.
//!
//! Tokens are kept as time: a request costs the time that the limit needs to earn it, and the
//! bucket records up to when its earnings are spent. A request passes unless that moment is in the
//! future. It may therefore overdraw the bucket, so no request is too large for a limit.

use proto_base::limits::BLOCK_SIZE;
use proto_cluster::cluster::{BURST_FACTOR, LimitKind, MAX_BURST_MS};
use proto_cluster::stats::{LimitSample, LimitScope, LimitUnit};

/// Nanoseconds on the session's clock, or a length of time.
pub(super) type Nanos = i64;

pub(super) const MS: Nanos = 1_000_000;
const SECOND: Nanos = 1_000 * MS;
/// Unused tokens last this long even without burst credit, so that a late timer costs no
/// throughput.
const SLACK: Nanos = 50 * MS;

#[derive(Debug)]
pub(super) struct Bucket {
    pub(super) kind: LimitKind,
    rate: u64,
    burst: Nanos,
    spent_until: Nanos,
    /// The same for a second bucket, which holds a burst to [`BURST_FACTOR`] times the rate.
    peak_spent_until: Nanos,
    used: u64,
}

impl Bucket {
    /// A bucket with full burst credit.
    pub(super) fn new(now: Nanos, kind: LimitKind, rate: u64, burst_ms: u64) -> Self {
        let burst = burst_ms.min(MAX_BURST_MS) as Nanos * MS;
        let rate = rate.max(1);
        let spent_until = now - burst;
        Self {
            kind,
            rate,
            burst,
            spent_until,
            peak_spent_until: now,
            used: 0,
        }
    }

    /// Continues the bucket that this one replaces. An unchanged limit keeps its balance.
    pub(super) fn after(self, old: Self) -> Self {
        if (old.rate, old.burst) == (self.rate, self.burst) {
            return old;
        }
        Self {
            used: old.used,
            ..self
        }
    }

    /// When the next request may pass.
    pub(super) fn ready_at(&self) -> Nanos {
        self.spent_until.max(self.peak_spent_until)
    }

    /// Charges a request that transfers `bytes`, and returns its cost.
    pub(super) fn charge(&mut self, now: Nanos, bytes: u64) -> Nanos {
        let amount = if self.kind.is_bandwidth() {
            bytes.max(BLOCK_SIZE)
        } else {
            1
        };
        let cost = (u128::from(amount) * SECOND as u128 / u128::from(self.rate)) as Nanos;
        self.spent_until = self.spent_until.max(now - SLACK - self.burst) + cost;
        self.peak_spent_until =
            self.peak_spent_until.max(now - SLACK) + cost / BURST_FACTOR as Nanos;
        self.used += amount;
        cost
    }

    pub(super) fn sample(&self, now: Nanos) -> LimitSample {
        let earned_in =
            |time: Nanos| u64::try_from(time as u128 * u128::from(self.rate) / SECOND as u128);
        // The slack is no credit: a volume at its limit always has a little of it.
        let unspent = now - self.spent_until;
        let credit = if unspent > SLACK {
            unspent.min(self.burst)
        } else {
            0
        };
        LimitSample {
            unit: if self.kind.is_bandwidth() {
                LimitUnit::Bytes
            } else {
                LimitUnit::Operations
            },
            scope: match (self.kind.counts_reads(), self.kind.counts_writes()) {
                (true, true) => LimitScope::All,
                (true, false) => LimitScope::Read,
                (false, _) => LimitScope::Write,
            },
            limit: self.rate,
            permitted: if credit > 0 {
                self.rate.saturating_mul(BURST_FACTOR)
            } else {
                self.rate
            },
            charged: self.used,
            burst_balance: earned_in(credit).unwrap_or(u64::MAX),
            burst_capacity: earned_in(self.burst).unwrap_or(u64::MAX),
        }
    }
}
