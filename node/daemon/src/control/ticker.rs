//! Decides when a member's ticks are delivered, without I/O.
//!
//! A follower that has just heard its leader cannot time out in the next period. It lets that tick
//! wait for the next heartbeat, which saves a wake-up. The later ticks keep their times, so an
//! election starts no later.

use std::time::Duration;

use tokio::time::Instant;

/// A tick that is later than this delays the following ones.
const TOLERANCE: Duration = Duration::from_millis(5);

pub(super) struct Ticker {
    period: Duration,
    due: Instant,
}

impl Ticker {
    pub fn new(now: Instant, period: Duration) -> Self {
        Self { period, due: now }
    }

    /// When to wake if no event comes first.
    pub fn wake_at(&self, may_wait: bool) -> Instant {
        if may_wait {
            self.due + self.period
        } else {
            self.due
        }
    }

    /// Returns whether a tick is due, and counts it as delivered. A tick that has waited precedes
    /// the next event.
    pub fn take(&mut self, now: Instant, may_wait: bool) -> bool {
        if now < self.due {
            return false;
        }
        // A process that was frozen must not mistake the missed ticks for its peers' silence.
        let late = now.saturating_duration_since(self.wake_at(may_wait));
        self.due += self.period
            + if late > TOLERANCE {
                late
            } else {
                Duration::ZERO
            };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiting_tick_delays_no_other_and_a_pause_is_not_made_up() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut ticker = Ticker::new(start, Duration::from_millis(200));
        assert!(ticker.take(at(150), true) && !ticker.take(at(160), true));
        assert_eq!(ticker.wake_at(true), at(400));
        assert!(ticker.take(at(401), true) && ticker.take(at(402), false));
        assert_eq!(ticker.wake_at(false), at(600));
        assert!(ticker.take(at(9_000), false));
        assert_eq!(ticker.wake_at(false), at(9_200));
    }
}
