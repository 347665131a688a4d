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
}

impl HoldOut {
    /// Requests have waited for the replica until it was evicted.
    pub fn on_stall(&mut self, now: u64) {
        self.flaps.record(now);
        self.is_held = self.flaps.hold_ms() > 0;
        self.steady_since = now;
    }

    /// The hold starts again, so a node that goes on flapping stays out.
    pub fn on_link_up(&mut self, now: u64) {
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
