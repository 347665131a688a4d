//! Decides which flushes must fail after the caches of all replicas were lost with acknowledged
//! writes in them (R9).
//!
//! A notice alone does not stop a host, which just retries the command. Its next flush therefore
//! fails if the flush may cover lost writes. That is so in two cases:
//!
//! 1. The volume was opened after the loss, and the host continues work that it began earlier.
//! 2. The current volume session lost writes that it had acknowledged itself.
//!
//! A host that probes the device before using it, as after a boot, starts fresh: earlier losses do
//! not affect it. The front end recognises a probe. A probe counts only for the port that made it,
//! because unrelated processes share names.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use crate::Host;
use crate::block::{BlockOutcome, DeviceState};

/// Ports remembered for one name. Beyond this, the port that has been unused for longest is
/// forgotten, and has to probe again.
const MAX_PORTS: usize = 64;
/// Most names with a loss history. At the limit, the names without a session are forgotten.
const MAX_NAMES: usize = 4096;

/// How a host began to use the volume after the gateway opened it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Start {
    /// No command has shown it yet.
    #[default]
    Unknown,
    /// The host probed the device, so earlier losses do not affect it.
    Fresh,
    /// The host wrote or flushed without a probe, so it may rely on writes that were lost earlier.
    Continued,
}

/// The loss history of a host's name, or of one of its ports.
#[derive(Debug, Default)]
pub struct LossHistory {
    start: Cell<Start>,
    /// The number of losses that preceded the last probe.
    exempt: Cell<u64>,
    /// The number of losses already reported by a failed flush. A name shares it with its ports.
    acknowledged: Rc<Cell<u64>>,
    /// In the order of their last logins.
    ports: RefCell<VecDeque<(u64, Rc<LossHistory>)>>,
}

/// The loss counters at the arrival of a flush.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlushStamp {
    reported: u64,
    power_on: u64,
}

/// The result of a flush that the device has completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushVerdict {
    /// The device's outcome applies.
    Stands,
    /// The flush may cover lost writes, so it fails whatever the device's outcome.
    Fails,
    /// The device failed the flush for a loss that does not affect this host. Repeat the flush with
    /// a new stamp.
    Repeat,
}

impl FlushVerdict {
    /// The verdict for a read-only session. A loss is reported once for each name, and that report
    /// must reach a session that writes.
    #[must_use]
    pub fn for_reader(self) -> Self {
        if self == Self::Fails {
            Self::Stands
        } else {
            self
        }
    }
}

impl LossHistory {
    /// The history of a user that opened the volume itself, so that only this volume session's
    /// losses affect it.
    pub fn fresh() -> Self {
        Self {
            start: Cell::new(Start::Fresh),
            ..Self::default()
        }
    }

    /// The history of a port of this name that has not been seen before.
    pub fn new_port(&self) -> Rc<Self> {
        Rc::new(Self {
            acknowledged: self.acknowledged.clone(),
            ..Self::default()
        })
    }

    /// The history of this name's port `id`, which lasts across reconnects. For iSCSI, `id` is the
    /// ISID.
    pub fn port(&self, id: u64) -> Rc<Self> {
        let mut ports = self.ports.borrow_mut();
        let known = ports
            .iter()
            .position(|(known, _)| *known == id)
            .and_then(|at| ports.remove(at));
        let history = known.map_or_else(|| self.new_port(), |(_, history)| history);
        if ports.len() >= MAX_PORTS
            && let Some(unused) = ports
                .iter()
                .position(|(_, history)| Rc::strong_count(history) == 1)
        {
            ports.remove(unused);
        }
        ports.push_back((id, history.clone()));
        history
    }

    /// The number of losses that no flush has to report any more.
    fn reported(&self) -> u64 {
        self.exempt.get().max(self.acknowledged.get())
    }

    /// The number of the latest loss that may include this host's writes.
    fn latest_relevant(&self, state: DeviceState) -> u64 {
        if self.start.get() == Start::Fresh {
            state.own_lost
        } else {
            state.power_on
        }
    }

    /// Records a probe. A host that is already known starts fresh only if it has no other session
    /// (`alone`).
    pub fn record_probe(&self, alone: bool, state: DeviceState) {
        if self.start.get() == Start::Unknown || alone {
            self.start.set(Start::Fresh);
            self.exempt.set(state.power_on);
        }
    }

    /// Records a write or a flush.
    pub fn record_write(&self) {
        if self.start.get() == Start::Unknown {
            self.start.set(Start::Continued);
        }
    }

    /// Records that the host has received a failed flush that reported this many losses. Until
    /// then, every flush fails.
    pub fn acknowledge(&self, losses: u64) {
        self.acknowledged.set(self.acknowledged.get().max(losses));
    }

    /// Whether a loss has not been reported to the host yet.
    pub fn is_behind(&self, state: DeviceState) -> bool {
        self.reported() < state.power_on
    }

    /// Whether an unreported loss may include this host's writes.
    pub fn has_lost_writes(&self, state: DeviceState) -> bool {
        self.reported() < self.latest_relevant(state)
    }

    /// The counters to record when a flush arrives.
    pub fn stamp(&self, state: DeviceState) -> FlushStamp {
        FlushStamp {
            reported: self.reported(),
            power_on: state.power_on,
        }
    }

    /// Decides the result of a completed flush.
    ///
    /// The stamp is from the flush's arrival. A flush that was in flight while another one reported
    /// the loss therefore fails too, because it may cover the same lost writes (R9).
    pub fn verdict(
        &self,
        stamp: FlushStamp,
        state: DeviceState,
        outcome: &BlockOutcome,
    ) -> FlushVerdict {
        if stamp.reported < self.latest_relevant(state) {
            FlushVerdict::Fails
        } else if *outcome == BlockOutcome::WriteFailed && stamp.power_on < state.power_on {
            FlushVerdict::Repeat
        } else {
            FlushVerdict::Stands
        }
    }
}

/// A volume's loss histories. They are kept by name, because some hosts use a new port for every
/// login.
#[derive(Default)]
pub(crate) struct Histories(RefCell<BTreeMap<String, Rc<LossHistory>>>);

impl Histories {
    pub(crate) fn of(&self, host: &Host) -> Rc<LossHistory> {
        let Some(name) = host.name() else {
            return Rc::default();
        };
        let mut histories = self.0.borrow_mut();
        if histories.len() >= MAX_NAMES && !histories.contains_key(name) {
            histories.retain(|_, history| Rc::strong_count(history) > 1);
        }
        histories.entry(name.to_owned()).or_default().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPENED: DeviceState = DeviceState {
        power_on: 1,
        own_lost: 0,
        capacity: 0,
        gone: false,
    };
    const DONE: BlockOutcome = BlockOutcome::Done(vec![]);

    #[test]
    fn earlier_loss_is_reported_once_and_only_to_a_continuing_host() {
        let old = LossHistory::default();
        let new = LossHistory::default();
        old.record_write();
        new.record_probe(
            true,
            DeviceState {
                power_on: 0,
                ..OPENED
            },
        );
        new.record_write();
        // Concurrent flushes both fail, even if one is acknowledged before the other completes.
        let flushes = [old.stamp(OPENED), old.stamp(OPENED)];
        assert_eq!(old.verdict(flushes[0], OPENED, &DONE), FlushVerdict::Fails);
        assert_eq!(
            old.verdict(old.stamp(OPENED), OPENED, &DONE),
            FlushVerdict::Fails,
            "the failure is not acknowledged yet"
        );
        old.acknowledge(1);
        assert_eq!(old.verdict(flushes[1], OPENED, &DONE), FlushVerdict::Fails);
        assert_eq!(
            old.verdict(old.stamp(OPENED), OPENED, &DONE),
            FlushVerdict::Stands
        );
        assert_eq!(
            new.verdict(new.stamp(OPENED), OPENED, &DONE),
            FlushVerdict::Stands
        );
        // Another mirror opens after a loss, which fails the flushes that wait for it.
        let waits = new.stamp(OPENED);
        let later = DeviceState {
            power_on: 2,
            ..OPENED
        };
        assert_eq!(
            new.verdict(waits, later, &BlockOutcome::WriteFailed),
            FlushVerdict::Repeat
        );
        assert_eq!(
            new.verdict(new.stamp(later), later, &BlockOutcome::WriteFailed),
            FlushVerdict::Stands,
            "a disk has failed"
        );
    }

    #[test]
    fn loss_in_the_current_session_affects_every_host() {
        let new = LossHistory::default();
        new.record_probe(true, OPENED);
        let lost = DeviceState {
            power_on: 2,
            own_lost: 2,
            ..OPENED
        };
        assert_eq!(
            new.verdict(new.stamp(lost), lost, &DONE),
            FlushVerdict::Fails
        );
        // A second path probes the device while the first one continues.
        new.record_probe(false, lost);
        assert_eq!(
            new.verdict(new.stamp(lost), lost, &DONE),
            FlushVerdict::Fails
        );
        // The host reboots.
        new.record_probe(true, lost);
        assert_eq!(
            new.verdict(new.stamp(lost), lost, &DONE),
            FlushVerdict::Stands
        );
    }

    #[test]
    fn fresh_history_has_lost_writes_only_after_a_loss_in_its_own_session() {
        let history = LossHistory::fresh();
        assert!(!history.has_lost_writes(OPENED));
        assert!(history.has_lost_writes(DeviceState {
            power_on: 2,
            own_lost: 2,
            ..OPENED
        }));
    }
}
