//! The export layer's loss history under its released names. `client_export::losses` explains which
//! flushes fail (R9).

use std::rc::Rc;

pub use client_export::losses::FlushStamp as Known;
use client_export::losses::{FlushVerdict, LossHistory};

use crate::block::{BlockOutcome, DeviceState};

/// The loss history of an initiator name.
#[derive(Debug, Default)]
pub struct Past(pub(super) Rc<LossHistory>);

/// The result of a flush that the device has completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The device's outcome applies.
    Stands,
    /// The flush may cover lost writes, so it fails whatever the device's outcome.
    InVain,
    /// The device failed the flush for a loss that does not affect this initiator. Repeat the
    /// flush.
    Again,
}

impl From<FlushVerdict> for Verdict {
    fn from(verdict: FlushVerdict) -> Self {
        match verdict {
            FlushVerdict::Stands => Self::Stands,
            FlushVerdict::Fails => Self::InVain,
            FlushVerdict::Repeat => Self::Again,
        }
    }
}

impl Past {
    /// Records a probe. An initiator that is already known starts fresh only if it has no other
    /// session (`alone`).
    pub fn looks(&self, alone: bool, state: DeviceState) {
        self.0.record_probe(alone, state);
    }

    /// Records a write or a flush.
    pub fn uses(&self) {
        self.0.record_write();
    }

    /// Whether a loss has not been reported to the initiator yet.
    pub fn is_behind(&self, state: DeviceState) -> bool {
        self.0.is_behind(state)
    }

    /// The counters to record when a flush arrives.
    pub fn known(&self, state: DeviceState) -> Known {
        self.0.stamp(state)
    }

    /// Decides the result of a completed flush.
    pub fn verdict(&self, known: Known, state: DeviceState, outcome: &BlockOutcome) -> Verdict {
        self.0.verdict(known, state, outcome).into()
    }

    /// Records that the initiator has acknowledged a failed flush that reported this many losses.
    pub fn hears(&self, losses: u64) {
        self.0.acknowledge(losses);
    }
}
