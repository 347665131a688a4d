//! How long a data thread may wait where waiting pays only as long as it is short.

use std::time::{Duration, Instant};

/// Short waits save up for a long one: so many times the mean at most.
const SAVED: u32 = 16;
/// After a wait that was too long none is tried for so many times as long as it took: where all are, the thread waits for a
/// twentieth of its time at most.
pub(super) const PAUSE: u32 = 20;

/// Allows waits while they are short on the whole. Quick disks have a long one now and then, too, and
/// it says nothing of the next.
#[derive(Debug)]
pub(super) struct Allowance {
    mean: Duration,
    saved: Duration,
    paused_until: Option<Instant>,
}

impl Allowance {
    /// For waits that take `mean` at most, one with another.
    pub(super) fn new(mean: Duration) -> Self {
        Self { mean, saved: Duration::ZERO, paused_until: None }
    }

    /// Whether a wait may begin.
    pub(super) fn allows(&self, now: Instant) -> bool {
        self.paused_until.is_none_or(|until| now >= until)
    }

    /// A wait has ended.
    pub(super) fn waited(&mut self, began: Instant, took: Duration) {
        let left = (self.saved + self.mean).checked_sub(took);
        self.saved = left.unwrap_or_default().min(self.mean * SAVED);
        self.paused_until = left.is_none().then(|| began + took + took * PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Waits for so many milliseconds each, as soon as that is allowed; for how many it was not allowed after each.
    fn pauses(waits: &[u32]) -> Vec<u32> {
        let (mut allowance, mut now) = (Allowance::new(2 * MS), Instant::now());
        let wait = |took: &u32| {
            allowance.waited(now, *took * MS);
            let pause = (0..10_000).find(|pause| allowance.allows(now + (took + pause) * MS)).expect("it ends");
            now += (took + pause) * MS;
            pause
        };
        waits.iter().map(wait).collect()
    }

    #[test]
    fn a_long_wait_among_short_ones_changes_nothing() {
        assert_eq!(pauses(&[1, 1, 1, 5, 1]), [0; 5]);
    }

    #[test]
    fn where_all_are_long_they_take_a_twentieth_of_the_time() {
        assert_eq!(pauses(&[3, 10, 3, 1]), [60, 200, 60, 0]);
    }

    #[test]
    fn what_has_become_slow_is_soon_found_out_however_long_it_was_quick() {
        let waits = [vec![0; 1_000], vec![20, 20, 3]].concat();
        assert_eq!(pauses(&waits)[1_000..], [0, 400, 60]);
    }
}
