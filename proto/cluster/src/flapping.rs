//! Counts the outages of a node that keeps going silent, for the leader and the mirrors alike.

/// A node flaps from this many outages on.
const FLAPPING_FROM: u32 = 3;
/// How long a node must then run without an outage before it is trusted again, in milliseconds.
pub const FIRST_HOLD_MS: u64 = 30_000;
/// Each further outage doubles that time, at most this often. A hold costs redundancy, so a node
/// that has recovered must not stay out for long.
const MAX_DOUBLINGS: u32 = 2;
/// The outages are forgotten once the node has been trusted for this long.
const FORGOTTEN_AFTER_MS: u64 = 300_000;

/// One node's recent outages. Times are in milliseconds on a monotonic clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct Flaps {
    outages: u32,
    last_at: u64,
}

impl Flaps {
    pub fn record(&mut self, now: u64) {
        if now >= self.last_at + self.hold_ms() + FORGOTTEN_AFTER_MS {
            self.outages = 0;
        }
        self.outages = self.outages.saturating_add(1);
        self.last_at = now;
    }

    pub fn outages(&self) -> u32 {
        self.outages
    }

    /// How long the node must run without an outage before it is trusted. 0 unless it flaps.
    pub fn hold_ms(&self) -> u64 {
        self.outages
            .checked_sub(FLAPPING_FROM)
            .map_or(0, |further| FIRST_HOLD_MS << further.min(MAX_DOUBLINGS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holds_in_seconds(interval_ms: u64) -> [u64; 8] {
        let mut flaps = Flaps::default();
        std::array::from_fn(|outage| {
            flaps.record(outage as u64 * interval_ms);
            flaps.hold_ms() / 1_000
        })
    }

    #[test]
    fn the_hold_starts_with_the_third_outage_and_doubles_up_to_a_limit() {
        assert_eq!(holds_in_seconds(60_000), [0, 0, 30, 60, 120, 120, 120, 120]);
    }

    #[test]
    fn rare_outages_do_not_add_up() {
        assert_eq!(holds_in_seconds(FORGOTTEN_AFTER_MS), [0; 8]);
    }
}
