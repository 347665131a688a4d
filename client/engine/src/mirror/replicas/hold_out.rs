//! Keeps the replica of a flapping node out of the mirror, because each of its returns would end in
//! another stall.

use proto_cluster::flapping::Flaps;

/// One replica's stalls, and its hold. Times are in milliseconds.
#[derive(Debug, Default)]
pub(super) struct HoldOut {
    flaps: Flaps,
    is_held: bool,
    /// The last stall, or the last return of the link if that is later.
    steady_since: u64,
    /// What further outages have added to the holds. No stall is forgotten in that time.
    extended_ms: u64,
}

impl HoldOut {
    /// Requests have waited for the replica until it was evicted.
    pub fn on_stall(&mut self, now: u64) {
        self.flaps.record(now - self.extended_ms);
        self.is_held = self.flaps.hold_ms() > 0;
        self.steady_since = now;
    }

    /// The hold starts again, so a node that goes on flapping stays out.
    pub fn on_link_up(&mut self, now: u64) {
        if self.is_held {
            self.extended_ms += now - self.steady_since;
        }
        self.steady_since = now;
    }

    /// Ends the hold if its time is over. Call it only while the link is up.
    pub fn expire(&mut self, now: u64, longest_ms: u64) {
        self.is_held &= now < self.steady_since + self.flaps.hold_ms().min(longest_ms);
    }

    /// How long the link must stay up in all, while the replica is held out.
    pub fn hold_ms(&self) -> Option<u64> {
        self.is_held.then(|| self.flaps.hold_ms())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalls_are_not_forgotten_while_the_node_goes_on_flapping() {
        const HOUR_MS: u64 = 3_600_000;
        let mut hold = HoldOut::default();
        for now in 0..3 {
            hold.on_stall(now);
        }
        hold.on_link_up(HOUR_MS);
        hold.expire(HOUR_MS + 30_000, u64::MAX);
        assert_eq!(hold.hold_ms(), None);
        hold.on_stall(HOUR_MS + 40_000);
        assert_eq!(hold.hold_ms(), Some(60_000));
    }
}
