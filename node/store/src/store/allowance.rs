//! A latency budget for operations that are worth running inline only while they are fast.

use std::time::{Duration, Instant};

/// Short waits earn credit for a long one, up to this multiple of the allowed mean.
const MAX_CREDIT: u32 = 16;
/// After a wait that exceeds the budget, waits are suspended for this multiple of its duration. If
/// all waits are slow, the thread thus blocks for at most a twentieth of its time.
pub(super) const PAUSE: u32 = 20;

/// Allows blocking waits while their average is short. Even a fast disk is slow occasionally, and
/// one slow operation does not predict the next.
#[derive(Debug)]
pub(super) struct Allowance {
    mean: Duration,
    saved: Duration,
    paused_until: Option<Instant>,
}

impl Allowance {
    /// Allows waits whose average is at most `mean`.
    pub(super) fn new(mean: Duration) -> Self {
        Self {
            mean,
            saved: Duration::ZERO,
            paused_until: None,
        }
    }

    /// Whether a wait may begin.
    pub(super) fn allows(&self, now: Instant) -> bool {
        self.paused_until.is_none_or(|until| now >= until)
    }

    /// Records a completed wait.
    pub(super) fn waited(&mut self, began: Instant, took: Duration) {
        let left = (self.saved + self.mean).checked_sub(took);
        self.saved = left.unwrap_or_default().min(self.mean * MAX_CREDIT);
        self.paused_until = left.is_none().then(|| began + took + took * PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Runs waits of the given milliseconds as early as allowed, and returns the pause after each.
    fn pauses(waits: &[u32]) -> Vec<u32> {
        let mut allowance = Allowance::new(2 * MS);
        let mut now = Instant::now();
        let wait = |took: &u32| {
            allowance.waited(now, *took * MS);
            let pause = (0..10_000)
                .find(|pause| allowance.allows(now + (took + pause) * MS))
                .expect("it ends");
            now += (took + pause) * MS;
            pause
        };
        waits.iter().map(wait).collect()
    }

    #[test]
    fn one_long_wait_among_short_ones_causes_no_pause() {
        assert_eq!(pauses(&[1, 1, 1, 5, 1]), [0; 5]);
    }

    #[test]
    fn slow_waits_take_at_most_a_twentieth_of_the_time() {
        assert_eq!(pauses(&[3, 10, 3, 1]), [60, 200, 60, 0]);
    }

    #[test]
    fn a_slowdown_is_detected_soon_after_any_fast_period() {
        let waits = [vec![0; 1_000], vec![20, 20, 3]].concat();
        assert_eq!(pauses(&waits)[1_000..], [0, 400, 60]);
    }
}
