//! Pacing of background equalising, so that it leaves room for the volume's requests and obeys the
//! operator's limit.

/// Under load, the mirrors of a volume together start one region per interval. These bounds give
/// 100 MiB/s and 25 MiB/s.
const MIN_INTERVAL_MS: u64 = 10;
const MAX_INTERVAL_MS: u64 = 40;
/// A region that takes longer than this is competing for a disk or a link.
const UNCONTENDED_MS: u64 = 15;
/// Each further millisecond lengthens the interval by this many milliseconds.
const BACK_OFF_FACTOR: u64 = 5;
/// The most that one region can move the duration estimate. A single sample says little: the region
/// may have been cached, or have let requests go first.
const MAX_ESTIMATE_STEP_MS: u64 = 2;
/// The shortest pause between two regions under load.
const MIN_PAUSE_MS: u64 = 4;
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
    /// The volume's mirrors that have background work. They share the interval.
    busy_mirrors: u64,
    /// How long a region has recently taken.
    estimate_ms: u64,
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

    pub fn set_busy_mirrors(&mut self, count: u64) {
        self.busy_mirrors = count;
    }

    /// Whether a background region may start now.
    pub fn allows(&self, now: u64, under_load: bool) -> bool {
        (!under_load || now >= self.load_allows_at)
            && (self.limit().is_none() || now >= self.rate_allows_at)
    }

    pub fn on_start(&mut self, now: u64, bytes: u64) {
        if let Some(limit) = self.limit() {
            self.rate_allows_at =
                self.rate_allows_at.max(now.saturating_sub(CATCH_UP_MS)) + bytes * 1_000 / limit;
        }
    }

    /// A background region that got its lock at `locked_at` has ended.
    pub fn on_end(&mut self, locked_at: u64, now: u64) {
        let took = now.saturating_sub(locked_at).min(MAX_INTERVAL_MS);
        let lowest = self.estimate_ms.saturating_sub(MAX_ESTIMATE_STEP_MS);
        self.estimate_ms = took.clamp(lowest, self.estimate_ms + MAX_ESTIMATE_STEP_MS);
        let back_off = self.estimate_ms.saturating_sub(UNCONTENDED_MS) * BACK_OFF_FACTOR;
        let interval = MAX_INTERVAL_MS.min(MIN_INTERVAL_MS + back_off);
        let mirrors = self.busy_mirrors.max(1);
        self.load_allows_at = (locked_at + interval * mirrors).max(now + MIN_PAUSE_MS * mirrors);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resync_under_load_slows_down_while_regions_stay_slow() {
        let mut throttle = Throttle {
            busy_mirrors: 5,
            ..Throttle::default()
        };
        // The interval between two region starts, after `regions` regions that each took `took_ms`.
        let mut interval = |regions: usize, took_ms: u64| {
            for _ in 0..regions {
                throttle.on_end(0, took_ms);
            }
            throttle.load_allows_at
        };
        assert_eq!(interval(10, 6), 50);
        assert_eq!(interval(1, 22), 50, "one slow region changes nothing");
        assert_eq!(interval(10, 18), 125);
        assert_eq!(interval(10, 100), 200, "the interval is bounded");
        assert_eq!(interval(1, 300), 320, "there is always a pause");
        assert_eq!(interval(1, 1), 200, "one fast region changes nothing");
        assert_eq!(interval(20, 6), 50);
    }
}
