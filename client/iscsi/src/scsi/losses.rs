//! Decides which flushes must fail after the caches of all replicas were lost with acknowledged writes in them (R9).
//!
//! POWER ON OCCURRED alone does not stop an initiator, which just retries the command. Its next flush therefore fails
//! if the flush may cover lost writes. That is so in two cases:
//!
//! 1. The volume was opened after the loss, and the initiator continues work that it began earlier.
//! 2. The current volume session lost writes that it had acknowledged itself.
//!
//! An initiator that probes the device before using it, as after a boot, starts fresh: earlier losses do not affect it.
//! A probe counts only for the initiator port (name and ISID) that made it, because unrelated processes share names.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use crate::block::{BlockOutcome, DeviceState};

/// Ports remembered for one initiator name. Beyond this, the port that has been unused for longest is forgotten, and has
/// to probe again.
const MAX_PORTS: usize = 64;

/// The loss history of an initiator name, or of one of its ports.
#[derive(Debug, Default)]
pub struct Past {
    /// Whether the initiator started fresh after the volume was opened; `None` until one of its commands shows that.
    started_fresh: Cell<Option<bool>>,
    /// The number of losses that preceded the last probe.
    exempt: Cell<u64>,
    /// The number of losses already reported by a failed flush. A name shares it with its ports.
    heard: Rc<Cell<u64>>,
    /// By ISID, in the order of their last logins.
    ports: RefCell<VecDeque<([u8; 6], Rc<Past>)>>,
}

/// The loss counters at the arrival of a flush.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Known {
    reported: u64,
    power_on: u64,
}

/// The result of a flush that the device has completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The device's outcome applies.
    Stands,
    /// The flush may cover lost writes, so it fails whatever the device's outcome.
    InVain,
    /// The device failed the flush for a loss that does not affect this initiator. Repeat the flush.
    Again,
}

impl Past {
    /// The history of a port of this name that has not been seen before.
    pub(super) fn new_port(&self) -> Rc<Self> {
        Rc::new(Self { heard: self.heard.clone(), ..Self::default() })
    }

    /// The history of this name's port with this ISID.
    pub(super) fn port(&self, isid: [u8; 6]) -> Rc<Self> {
        let mut ports = self.ports.borrow_mut();
        let known = ports.iter().position(|(known, _)| *known == isid).and_then(|at| ports.remove(at));
        let past = known.map_or_else(|| self.new_port(), |(_, past)| past);
        if ports.len() >= MAX_PORTS
            && let Some(unused) = ports.iter().position(|(_, past)| Rc::strong_count(past) == 1)
        {
            ports.remove(unused);
        }
        ports.push_back((isid, past.clone()));
        past
    }

    /// The number of losses that no flush has to report any more.
    fn reported(&self) -> u64 {
        self.exempt.get().max(self.heard.get())
    }

    /// Records a probe. An initiator that is already known starts fresh only if it has no other session (`alone`).
    pub fn looks(&self, alone: bool, state: DeviceState) {
        if self.started_fresh.get().is_none() || alone {
            self.started_fresh.set(Some(true));
            self.exempt.set(state.power_on);
        }
    }

    /// Records a write or a flush.
    pub fn uses(&self) {
        if self.started_fresh.get().is_none() {
            self.started_fresh.set(Some(false));
        }
    }

    /// Whether a loss has not been reported to the initiator yet.
    pub fn is_behind(&self, state: DeviceState) -> bool {
        self.reported() < state.power_on
    }

    /// The counters to record when a flush arrives.
    pub fn known(&self, state: DeviceState) -> Known {
        Known { reported: self.reported(), power_on: state.power_on }
    }

    /// Decides the result of a completed flush.
    pub fn verdict(&self, known: Known, state: DeviceState, outcome: &BlockOutcome) -> Verdict {
        let concern = if self.started_fresh.get() == Some(true) { state.own_lost } else { state.power_on };
        if known.reported < concern {
            Verdict::InVain
        } else if *outcome == BlockOutcome::WriteFailed && known.power_on < state.power_on {
            Verdict::Again
        } else {
            Verdict::Stands
        }
    }

    /// Records that the initiator has acknowledged a failed flush that reported this many losses.
    pub fn hears(&self, losses: u64) {
        self.heard.set(self.heard.get().max(losses));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPENED: DeviceState = DeviceState { power_on: 1, own_lost: 0, capacity: 0, gone: false };
    const DONE: BlockOutcome = BlockOutcome::Done(vec![]);

    #[test]
    fn earlier_loss_is_reported_once_and_only_to_a_continuing_initiator() {
        let (old, new) = (Past::default(), Past::default());
        old.uses();
        new.looks(true, DeviceState { power_on: 0, ..OPENED });
        new.uses();
        // Concurrent flushes both fail, even if one is acknowledged before the other completes.
        let flushes = [old.known(OPENED), old.known(OPENED)];
        assert_eq!(old.verdict(flushes[0], OPENED, &DONE), Verdict::InVain);
        assert_eq!(
            old.verdict(old.known(OPENED), OPENED, &DONE),
            Verdict::InVain,
            "the failure is not acknowledged yet"
        );
        old.hears(1);
        assert_eq!(old.verdict(flushes[1], OPENED, &DONE), Verdict::InVain);
        assert_eq!(old.verdict(old.known(OPENED), OPENED, &DONE), Verdict::Stands);
        assert_eq!(new.verdict(new.known(OPENED), OPENED, &DONE), Verdict::Stands);
        // Another mirror opens after a loss, which fails the flushes that wait for it.
        let waits = new.known(OPENED);
        let later = DeviceState { power_on: 2, ..OPENED };
        assert_eq!(new.verdict(waits, later, &BlockOutcome::WriteFailed), Verdict::Again);
        assert_eq!(
            new.verdict(new.known(later), later, &BlockOutcome::WriteFailed),
            Verdict::Stands,
            "a disk has failed"
        );
    }

    #[test]
    fn loss_in_the_current_session_affects_every_initiator() {
        let new = Past::default();
        new.looks(true, OPENED);
        let lost = DeviceState { power_on: 2, own_lost: 2, ..OPENED };
        assert_eq!(new.verdict(new.known(lost), lost, &DONE), Verdict::InVain);
        // A second path probes the device while the first one continues.
        new.looks(false, lost);
        assert_eq!(new.verdict(new.known(lost), lost, &DONE), Verdict::InVain);
        // The host reboots.
        new.looks(true, lost);
        assert_eq!(new.verdict(new.known(lost), lost, &DONE), Verdict::Stands);
    }
}
