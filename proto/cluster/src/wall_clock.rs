//! The rule for stored wall-clock times. Timeouts and leases use monotonic clocks, and need no
//! rule.
//!
//! A clock that was ahead leaves times in the future, and they stay there after the clock is
//! corrected. **A time that is over [`MAX_CLOCK_SKEW_MS`] in the future has an unknown age, and its
//! user takes the safe side:**
//!
//! | Use | With an unknown age |
//! |---|---|
//! | Periodic work | Is due. It then stores a correct time |
//! | A right that expires, such as a token | Is not granted |
//! | A protection that expires | Holds |
//! | A display | Says that the time is in the future |
//!
//! A clock that was behind only makes things look older: work is done early, and rights end early.

/// Certificates are issued only between hosts whose clocks differ by at most this much.
pub const MAX_CLOCK_SKEW_MS: u64 = 5 * 60 * 1000;

/// The time since `then_unix_ms`, or `None` if that is further in the future than two correct
/// clocks can differ.
pub fn age_ms(now_unix_ms: u64, then_unix_ms: u64) -> Option<u64> {
    let ahead_ms = then_unix_ms.saturating_sub(now_unix_ms);
    (ahead_ms <= MAX_CLOCK_SKEW_MS).then(|| now_unix_ms.saturating_sub(then_unix_ms))
}

/// How long periodic work that last ran at `last_unix_ms` has been due, or `None` if it is not due.
/// Work with an unknown age is the most overdue.
pub fn overdue_ms(now_unix_ms: u64, last_unix_ms: u64, interval_ms: u64) -> Option<u64> {
    age_ms(now_unix_ms, last_unix_ms)
        .map_or(Some(u64::MAX), |age_ms| age_ms.checked_sub(interval_ms))
}

/// Times beyond the year 9999 become its last second.
pub fn date_time(unix_ms: u64) -> time::OffsetDateTime {
    const LAST_SECOND: u64 = 253_402_300_799;
    time::OffsetDateTime::from_unix_timestamp((unix_ms / 1000).min(LAST_SECOND) as i64)
        .expect("within range")
}

/// A time for messages, such as `2031-01-31 12:00:00 UTC`.
pub fn utc(unix_ms: u64) -> String {
    let time = date_time(unix_ms);
    let (hour, minute, second) = time.to_hms();
    format!("{} {hour:02}:{minute:02}:{second:02} UTC", time.date())
}

/// A time in UTC for names, such as `20310131-120000`.
pub fn compact_utc(unix_ms: u64) -> String {
    utc(unix_ms)
        .trim_end_matches(" UTC")
        .replace(['-', ':'], "")
        .replace(' ', "-")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW: u64 = 1_800_000_000_000;

    #[test]
    fn a_time_is_trusted_up_to_the_skew_of_two_correct_clocks() {
        let ages = [
            NOW - 7,
            NOW,
            NOW + MAX_CLOCK_SKEW_MS,
            NOW + MAX_CLOCK_SKEW_MS + 1,
        ]
        .map(|then| age_ms(NOW, then));
        assert_eq!(ages, [Some(7), Some(0), Some(0), None]);
    }

    #[test]
    fn work_is_due_after_its_interval_or_if_it_last_ran_in_the_future() {
        let overdue =
            [NOW - 12, NOW - 10, NOW - 9, NOW + 9, u64::MAX].map(|last| overdue_ms(NOW, last, 10));
        assert_eq!(overdue, [Some(2), Some(0), None, None, Some(u64::MAX)]);
    }

    #[test]
    fn times_are_written_in_utc() {
        assert_eq!(
            [utc(NOW), compact_utc(NOW)],
            ["2027-01-15 08:00:00 UTC", "20270115-080000"]
        );
    }

    proptest! {
        #[test]
        fn no_stored_time_delays_work_by_more_than_the_skew(
            last in prop_oneof![any::<u64>(), NOW..NOW + 3 * MAX_CLOCK_SKEW_MS],
            interval_ms in 1..1_u64 << 40,
        ) {
            let latest = NOW + interval_ms + MAX_CLOCK_SKEW_MS;
            prop_assert!(overdue_ms(NOW, last, interval_ms).or(overdue_ms(latest, last, interval_ms)).is_some());
        }
    }
}
