//! The replicas that may still verify a block which no member can verify after a total cache loss
//! (R10).
//!
//! ```text
//! pending ──a block matches no checksum──► waiting ──a witness returns, or recovery is forced──► pending, with the witnesses
//! ```
//!
//! Such a block may be torn or damaged. Its checksum is recomputed only once every replica of the
//! mirror has been asked. Until then its region waits, and every other region is served. The region
//! stays suspect on the members, so a later session asks too. Raft lists the absent witnesses that
//! were in sync at the loss as awaited.

use proto_base::id::RegionIndex;
use proto_base::mutant::{self, Mutant};

use super::mask::Mask;
use super::region_set::RegionSet;
use super::take_over::ForcedRecovery;

#[derive(Debug, Default)]
pub struct Witnesses {
    /// The witnesses that have not been written off.
    all: Mask,
    /// Those that may have missed writes: they had left the set before the take-over, or are rolled
    /// back or recreated.
    stale: Mask,
    /// Those that have returned as joining replicas.
    returned: Mask,
    waiting: RegionSet,
    /// The regions with a block that no member can verify. Only their runs include the returned
    /// replicas.
    asked: RegionSet,
    /// A forced recovery lasts until reconciliation ends, because further regions may need the same
    /// witnesses.
    recovery: ForcedRecovery,
}

impl Witnesses {
    pub fn new(in_sync: Mask, stale: Mask) -> Self {
        if mutant::is(Mutant::WitnessNotAwaited) {
            return Self::default();
        }
        Self {
            all: in_sync | stale,
            stale,
            ..Self::default()
        }
    }

    pub fn stale(&self) -> Mask {
        self.stale
    }

    pub fn all(&self) -> Mask {
        self.all
    }

    /// The witnesses that are neither `members` nor back.
    pub fn absent(&self, members: Mask) -> Mask {
        self.all - self.returned - members
    }

    pub fn returned(&self) -> Mask {
        self.returned
    }

    /// The non-members that take part in equalising `region`.
    pub fn asked_in(&self, region: RegionIndex) -> Mask {
        if self.asked.contains(region) {
            self.returned
        } else {
            Mask::EMPTY
        }
    }

    pub fn waiting(&self) -> &RegionSet {
        &self.waiting
    }

    pub fn wait(&mut self, region: RegionIndex) {
        self.waiting.insert(region);
    }

    /// `region` must first wait for an awaited replica again.
    pub fn stop_waiting(&mut self, region: RegionIndex) {
        self.waiting.remove(region);
    }

    /// Whether some region waits for a witness or is being compared with one.
    pub fn are_needed(&self) -> bool {
        !(self.waiting.is_empty() && self.asked.is_empty())
    }

    /// An operator abandons the witnesses that do not answer.
    pub fn force(&mut self) {
        if !self.recovery.is_requested() {
            self.recovery.request(true);
        }
    }

    /// Whether the absent witnesses may be written off. `is_linked`: one of them is connected, and
    /// gets a grace period.
    pub fn are_abandoned(&mut self, now: u64, is_linked: bool) -> bool {
        self.recovery.is_requested() && (!is_linked || self.recovery.grace_expired(now))
    }

    pub fn ask_about(&mut self, region: RegionIndex) {
        self.asked.insert(region);
    }

    /// Later writes to `region` may not reach the witnesses, so they are not asked about it again.
    pub fn on_reconciled(&mut self, region: RegionIndex) {
        self.asked.remove(region);
    }

    /// `slots` have returned. Those in `outdated` are rolled back or recreated.
    pub fn on_returned(&mut self, slots: Mask, outdated: Mask) {
        self.returned = self.returned | slots;
        self.stale = self.stale | outdated;
    }

    pub fn on_evicted(&mut self, slot: usize) {
        self.returned.remove(slot);
        // A witness that attaches and then fails every time would otherwise outlast the forced
        // recovery.
        if self.recovery.is_requested() {
            self.all.remove(slot);
        }
    }

    pub fn write_off(&mut self, slots: Mask) {
        self.all = self.all - slots;
    }

    /// Ends the wait of all regions, and returns them.
    pub fn release(&mut self) -> RegionSet {
        self.asked.union_with(&self.waiting);
        std::mem::take(&mut self.waiting)
    }
}
