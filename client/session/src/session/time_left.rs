//! Estimates when a join will end, from its recent rate. That rate changes with the load, with the
//! background share, and when more urgent work ends.

/// The rate is measured over one to two such periods.
const PERIOD_MS: u64 = 15_000;

#[derive(Clone, Copy)]
struct Mark {
    at: u64,
    done: u64,
    bytes: u64,
}

pub(super) struct TimeLeft {
    older: Mark,
    newer: Mark,
}

impl TimeLeft {
    pub(super) fn new(started: u64) -> Self {
        let start = Mark {
            at: started,
            done: 0,
            bytes: 0,
        };
        Self {
            older: start,
            newer: start,
        }
    }

    /// Notes the regions done and the bytes copied so far.
    pub(super) fn record(&mut self, now: u64, done: u64, bytes: u64) {
        if now >= self.newer.at + PERIOD_MS {
            self.older = std::mem::replace(
                &mut self.newer,
                Mark {
                    at: now,
                    done,
                    bytes,
                },
            );
        }
    }

    /// The recent rate, given the bytes copied so far.
    pub(super) fn bytes_per_second(&self, now: u64, bytes: u64) -> u64 {
        bytes.saturating_sub(self.older.bytes) * 1_000 / now.saturating_sub(self.older.at).max(1)
    }

    /// In milliseconds, given the regions done and left. `None` without recent progress.
    pub(super) fn estimate(&self, now: u64, done: u64, left: u64) -> Option<u64> {
        (now.saturating_sub(self.older.at) * left).checked_div(done.saturating_sub(self.older.done))
    }

    pub(super) fn is_abandoned(&self, now: u64) -> bool {
        now >= self.newer.at + 4 * PERIOD_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_wait_does_not_count_once_the_join_advances() {
        let mut time_left = TimeLeft::new(0);
        time_left.record(600_000, 0, 0);
        assert_eq!(time_left.bytes_per_second(600_000, 0), 0);
        assert_eq!(time_left.estimate(600_000, 0, 300), None);
        time_left.record(615_000, 100, 30_000);
        assert_eq!(time_left.bytes_per_second(615_000, 30_000), 2_000);
        assert_eq!(time_left.estimate(615_000, 100, 200), Some(30_000));
        time_left.record(630_000, 100, 30_000);
        assert_eq!(time_left.bytes_per_second(630_000, 30_000), 0);
        assert_eq!(time_left.estimate(630_000, 100, 200), None);
    }
}
