//! The operator's limits on background equalising, and its pace on nodes without a budget.

use proto_base::limits::REGION_SIZE;

/// With such a node, a mirror under load starts one region per interval, and pauses between two.
const INTERVAL_MS: u64 = 10;
const PAUSE_MS: u64 = 4;
/// The clock ticks coarsely, so up to this much unused allowance under the rate limit is carried
/// over.
const CATCH_UP_MS: u64 = 100;

#[derive(Debug, Default)]
pub struct Throttle {
    /// The operator's limit, in bytes compared per second.
    rate_limit: Option<u64>,
    /// The mirror's share of the cluster's rebuild limit. The lower of the two applies.
    rebuild_limit: Option<u64>,
    /// When the rate limit allows the next region.
    rate_allows_at: u64,
    /// When the next region may start under load.
    load_allows_at: u64,
}

impl Throttle {
    pub fn set_rate_limit(&mut self, now: u64, bytes_per_second: Option<u64>) {
        self.rate_limit = bytes_per_second;
        self.rate_allows_at = self.rate_allows_at.min(now);
    }

    pub fn set_rebuild_limit(&mut self, now: u64, bytes_per_second: Option<u64>) {
        if std::mem::replace(&mut self.rebuild_limit, bytes_per_second) != bytes_per_second {
            self.rate_allows_at = self.rate_allows_at.min(now);
        }
    }

    fn limit(&self) -> Option<u64> {
        self.rate_limit.into_iter().chain(self.rebuild_limit).min()
    }

    /// How many background regions may start now.
    pub fn allowance(&self, now: u64, under_load: bool) -> usize {
        if under_load && now < self.load_allows_at {
            return 0;
        }
        let Some(limit) = self.limit() else {
            return usize::MAX;
        };
        now.checked_sub(self.rate_allows_at).map_or(0, |unused_ms| {
            1 + (limit / 1_000 * unused_ms.min(CATCH_UP_MS) / REGION_SIZE) as usize
        })
    }

    pub fn on_start(&mut self, now: u64, bytes: u64) {
        if let Some(limit) = self.limit() {
            self.rate_allows_at =
                self.rate_allows_at.max(now.saturating_sub(CATCH_UP_MS)) + bytes * 1_000 / limit;
        }
    }

    /// A background region that got its lock at `locked_at` has ended.
    pub fn on_end(&mut self, locked_at: u64, now: u64) {
        self.load_allows_at = (locked_at + INTERVAL_MS).max(now + PAUSE_MS);
    }
}
