//! Which of a schedule's snapshots or backups its rules no longer keep.

mod backups;

pub use self::backups::{BackupRules, expired_backups, expired_backups_of};
use super::Schedule;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
const WEEK_MS: u64 = 7 * DAY_MS;
/// 1 January 1970 was a Thursday, so this shifts the weeks to begin on Monday. It leaves hours and
/// days as they are.
const TO_MONDAY_MS: u64 = 3 * DAY_MS;

/// A scheduled snapshot.
#[derive(Clone, Copy, Debug)]
pub struct Dated {
    pub unix_ms: u64,
    /// For a snapshot, on the cluster clock.
    pub age_ms: u64,
}

/// Whether each snapshot is kept. `snapshots` is ordered newest first, and the newest is always
/// kept.
///
/// A rule with count N keeps the newest snapshot of each of the last N periods that have one. A
/// wall clock that jumps ahead begins a new period early, so the rule also keeps a period's
/// snapshot that is too young to be the oldest of N + 1.
pub fn kept(plan: &Schedule, snapshots: &[Dated]) -> Vec<bool> {
    let mut kept: Vec<bool> = (0..snapshots.len()).map(|at| at == 0).collect();
    for (count, period_ms) in rules(plan) {
        let length_ms = period_ms.unwrap_or(plan.every_ms);
        let least_age_ms = u64::from(count - 1) * length_ms + plan.every_ms.min(length_ms) / 2;
        let period = |at: usize| {
            period_ms.map_or(at as u64, |ms| {
                snapshots[at].unix_ms.saturating_add(TO_MONDAY_MS) / ms
            })
        };
        let newest_of_periods =
            (0..snapshots.len()).filter(|at| *at == 0 || period(*at) != period(at - 1));
        for (rank, at) in newest_of_periods.enumerate() {
            kept[at] |= rank < count as usize || snapshots[at].age_ms < least_age_ms;
        }
    }
    kept
}

/// The count and the period of each rule that keeps anything.
fn rules(plan: &Schedule) -> impl Iterator<Item = (u32, Option<u64>)> {
    let rules = [
        (plan.keep_last, None),
        (plan.keep_hourly, Some(HOUR_MS)),
        (plan.keep_daily, Some(DAY_MS)),
        (plan.keep_weekly, Some(WEEK_MS)),
    ];
    rules.into_iter().filter(|(count, _)| *count > 0)
}

/// The time after which a schedule that misses no snapshot keeps none of its present ones.
pub fn span_ms(plan: &Schedule) -> u64 {
    let span = |(count, period_ms): (u32, Option<u64>)| {
        (u64::from(count) + 1).saturating_mul(period_ms.unwrap_or(0).max(plan.every_ms))
    };
    rules(plan).map(span).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A Monday, at midnight.
    const START: u64 = 2_900 * WEEK_MS - TO_MONDAY_MS;

    /// Takes a snapshot every hour, deleting after each. Returns the hours of those that are left,
    /// newest first.
    fn left_after(hours: u64, plan: Schedule, wall: impl Fn(u64) -> u64) -> Vec<u64> {
        let plan = Schedule {
            every_ms: HOUR_MS,
            ..plan
        };
        let mut left = Vec::new();
        for now in 0..hours {
            left.insert(0, now);
            let dated = |hour: &u64| Dated {
                unix_ms: wall(*hour),
                age_ms: (now - hour) * HOUR_MS,
            };
            let mut kept = kept(&plan, &left.iter().map(dated).collect::<Vec<_>>()).into_iter();
            left.retain(|_| kept.next().unwrap());
        }
        left
    }

    fn steady(hour: u64) -> u64 {
        START + hour * HOUR_MS
    }

    #[test]
    fn each_rule_keeps_the_newest_snapshot_of_its_last_periods() {
        let none = Schedule::default();
        assert_eq!(
            left_after(
                400,
                Schedule {
                    keep_last: 2,
                    ..none
                },
                steady
            ),
            [399, 398]
        );
        assert_eq!(
            left_after(
                400,
                Schedule {
                    keep_hourly: 3,
                    ..none
                },
                steady
            ),
            [399, 398, 397]
        );
        assert_eq!(
            left_after(
                400,
                Schedule {
                    keep_daily: 3,
                    ..none
                },
                steady
            ),
            [399, 383, 359]
        );
        let mixed = Schedule {
            keep_last: 2,
            keep_daily: 2,
            keep_weekly: 3,
            ..none
        };
        assert_eq!(left_after(400, mixed, steady), [399, 398, 383, 335, 167]);
    }

    #[test]
    fn clock_that_jumps_a_day_every_hour_expires_nothing_early() {
        let racing = |hour| START + hour * DAY_MS;
        assert_eq!(
            left_after(
                40,
                Schedule {
                    keep_daily: 3,
                    ..Schedule::default()
                },
                racing
            )
            .len(),
            40
        );
    }

    #[test]
    fn snapshot_that_a_jump_brought_forward_displaces_no_young_one() {
        let plan = Schedule {
            every_ms: HOUR_MS,
            keep_last: 1,
            ..Schedule::default()
        };
        let pair = |age_ms| {
            [
                Dated {
                    unix_ms: START + DAY_MS,
                    age_ms: 0,
                },
                Dated {
                    unix_ms: START,
                    age_ms,
                },
            ]
        };
        assert_eq!(
            [5_000, HOUR_MS].map(|age_ms| kept(&plan, &pair(age_ms))[1]),
            [true, false]
        );
    }
}
