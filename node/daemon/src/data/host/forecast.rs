//! Estimates when a pool will be full from the history of its free space, without I/O.

use std::collections::VecDeque;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The history has one point per minute, and covers six hours. Older points are dropped.
const MAX_POINTS: usize = 361;
/// A shorter history gives no estimate.
const MIN_POINTS: usize = 11;
/// The estimate is rounded up to one of these, because raft stores each change of its words.
const HORIZONS: [(u64, &str); 7] = [
    (HOUR_MS, "an hour"),
    (6 * HOUR_MS, "6 hours"),
    (DAY_MS, "a day"),
    (3 * DAY_MS, "3 days"),
    (7 * DAY_MS, "a week"),
    (14 * DAY_MS, "2 weeks"),
    (30 * DAY_MS, "30 days"),
];

/// The times on a monotonic clock, each with the pool's free bytes.
#[derive(Debug, Default)]
pub(super) struct Forecast(VecDeque<(u64, u64)>);

impl Forecast {
    pub(super) fn record(&mut self, now_ms: u64, free_bytes: u64) {
        if self
            .0
            .back()
            .is_none_or(|(last_ms, _)| now_ms >= last_ms + MINUTE_MS)
        {
            if self.0.len() == MAX_POINTS {
                self.0.pop_front();
            }
            self.0.push_back((now_ms, free_bytes));
        }
    }

    /// The time within which the pool will be full, in words. It is `None` unless the pool grew in
    /// both halves of the history. The slower half gives the rate, so that one large copy raises no
    /// alarm.
    pub(super) fn full_within(&self) -> Option<&'static str> {
        if self.0.len() < MIN_POINTS {
            return None;
        }
        let [first, middle, last] = [0, self.0.len() / 2, self.0.len() - 1].map(|at| self.0[at]);
        let left_ms = |from: (u64, u64), to: (u64, u64)| {
            (u128::from(last.1) * u128::from(to.0 - from.0))
                .checked_div(from.1.saturating_sub(to.1).into())
        };
        let left_ms = left_ms(first, middle)?.max(left_ms(middle, last)?);
        HORIZONS
            .into_iter()
            .find(|(horizon_ms, _)| left_ms <= u128::from(*horizon_ms))
            .map(|(_, words)| words)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(minutes: u64, free_at: fn(u64) -> u64) -> Option<&'static str> {
        let mut forecast = Forecast::default();
        for minute in 0..=minutes {
            forecast.record(minute * MINUTE_MS, free_at(minute));
        }
        forecast.full_within()
    }

    #[test]
    fn steady_growth_gives_an_estimate_after_ten_minutes() {
        assert_eq!(after(9, |minute| 1_000 - minute), None);
        assert_eq!(after(10, |minute| 1_000 - minute), Some("a day"));
        assert_eq!(after(950, |minute| 1_000 - minute), Some("an hour"));
    }

    #[test]
    fn one_burst_or_slow_growth_or_a_trim_gives_no_estimate() {
        assert_eq!(
            after(20, |minute| if minute < 15 { 1_000 } else { 100 }),
            None
        );
        assert_eq!(after(20, |minute| 1_000_000 - minute), None);
        assert_eq!(
            after(20, |minute| if minute < 15 {
                1_000 - minute
            } else {
                2_000
            }),
            None
        );
    }
}
