//! The logical unit's state for one I_T nexus.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use proto::cluster::NexusId;

use super::cdb::Command;
use super::losses::{Known, Past, Verdict};
use super::sense::Sense;
use super::state::{Attached, UnitState};
use crate::block::{BlockOutcome, DeviceState};

/// Maximum pending unit attentions per nexus. Duplicates are merged.
const MAX_ATTENTIONS: usize = 12;

/// How far a session has come in probing the device, as a booting host or a new process does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Probe {
    /// Which of a standard INQUIRY and a READ CAPACITY have succeeded.
    Open { inquiry: bool, capacity: bool },
    /// The probe is complete, or the session has shown that it continues earlier work.
    Over,
}

/// One session's unit attentions (SAM-5 §5.14), write protection and loss history.
#[derive(Clone, Debug)]
pub struct Nexus {
    /// Each is reported once, with the next command.
    pub(super) attentions: VecDeque<Sense>,
    seen: DeviceState,
    /// The history of the initiator's name, and that of this session's port.
    name: Rc<Past>,
    past: Rc<Past>,
    probe: Probe,
    pub(super) write_protected: bool,
    /// See [`BlockDevice::stripe_bytes`](crate::block::BlockDevice::stripe_bytes); `None` means one chunk.
    pub(super) stripe_bytes: Option<u64>,
    /// The state that all nexuses share. It is private to this nexus until the nexus is attached to a logical unit.
    pub(super) unit: Rc<RefCell<UnitState>>,
    pub(super) attached: Rc<Attached>,
}

impl Nexus {
    /// A new nexus for an initiator with this loss history.
    pub fn new(state: DeviceState, past: Rc<Past>) -> Self {
        let probe = Probe::Open { inquiry: false, capacity: false };
        let (name, past, attentions) = (past.clone(), past.new_port(), VecDeque::new());
        let unit = Rc::<RefCell<UnitState>>::default();
        let attached = unit.borrow_mut().attach(NexusId { portal_group: 1, ..NexusId::default() });
        let (write_protected, stripe_bytes) = (false, None);
        Nexus { attentions, seen: state, name, past, probe, write_protected, stripe_bytes, unit, attached }.logged_in()
    }

    /// Continues a session that outlived the volume's previous owner, so that the initiator is not told of a new nexus.
    #[must_use]
    pub fn resumed(mut self) -> Self {
        self.attentions.retain(|sense| *sense != Sense::NEW_NEXUS);
        self
    }

    /// Call for a logical unit reset or target reset from this nexus. It ends a RESERVE, unless the nexus is read-only.
    pub fn reset_unit(&mut self) {
        self.attention(Sense::RESET);
        if !self.write_protected {
            self.unit.borrow_mut().reserved_by = None;
        }
    }

    /// The D_SENSE bit, for [`Sense::encode`].
    pub fn descriptor_sense(&self) -> bool {
        self.unit.borrow().record.descriptor_sense
    }

    /// Takes the oldest unit attention, including those that other nexuses have caused.
    pub(super) fn next_attention(&mut self) -> Option<Sense> {
        for sense in self.attached.attentions.take() {
            self.attention(sense);
        }
        self.attentions.pop_front()
    }

    /// Continues the history of earlier sessions with this ISID, so that a probe outlasts a reconnect.
    #[must_use]
    pub fn at_port(self, isid: [u8; 6]) -> Self {
        Nexus { past: self.name.port(isid), ..self }.logged_in()
    }

    /// Sets the stripe length from which the optimal transfer length derives.
    #[must_use]
    pub fn with_stripe(self, bytes: u64) -> Self {
        Nexus { stripe_bytes: Some(bytes), ..self }
    }

    fn logged_in(self) -> Self {
        let sense = if self.past.is_behind(self.seen) { Sense::POWER_ON } else { Sense::NEW_NEXUS };
        Nexus { attentions: VecDeque::from([sense]), ..self }
    }

    /// Refuses or allows commands that change the medium. A logged-in initiator gets a unit attention.
    pub fn set_write_protected(&mut self, protected: bool) {
        let is_new = self.attentions.iter().any(|sense| [Sense::POWER_ON, Sense::NEW_NEXUS].contains(sense));
        if std::mem::replace(&mut self.write_protected, protected) != protected && !is_new {
            self.attention(Sense::MODE_PARAMETERS_CHANGED);
        }
    }

    /// Notes a command that succeeded without the device.
    ///
    /// A standard INQUIRY alone is no probe, because libiscsi sends one on every reconnect. A session that begins with
    /// VPD pages is none either: a running host rereads them when an offline device returns.
    pub(super) fn answered(&mut self, command: Command) {
        let Probe::Open { inquiry, capacity } = &mut self.probe else { return };
        match command {
            Command::Inquiry { page: None, .. } => *inquiry = true,
            Command::Inquiry { .. } if !*inquiry => return self.probe = Probe::Over,
            Command::ReadCapacity10 | Command::ReadCapacity16 { .. } => *capacity = true,
            _ => {}
        }
        if *inquiry && *capacity {
            self.probe = Probe::Over;
            self.past.looks(true, self.seen);
        }
    }

    /// Notes a command that needs the device. `changes`: it is a write or a flush.
    pub(super) fn used(&mut self, changes: bool) {
        self.probe = Probe::Over;
        if changes {
            self.past.uses();
        }
    }

    /// The loss counters to record when a flush arrives.
    pub fn known(&self) -> Known {
        self.past.known(self.seen)
    }

    /// Decides the result of a flush that the device has completed.
    pub fn verdict(&self, known: Known, outcome: &BlockOutcome) -> Verdict {
        match self.past.verdict(known, self.seen, outcome) {
            // A loss is reported once for each name, and that report must reach a session that writes.
            Verdict::InVain if self.write_protected => Verdict::Stands,
            verdict => verdict,
        }
    }

    /// The number of cache losses that this nexus has seen.
    pub fn losses(&self) -> u64 {
        self.seen.power_on
    }

    /// Records that the initiator has acknowledged a failed flush that reported this many losses.
    pub fn hears(&self, losses: u64) {
        self.past.hears(losses);
    }

    /// Queues a unit attention.
    pub fn attention(&mut self, sense: Sense) {
        if !self.attentions.contains(&sense) && self.attentions.len() < MAX_ATTENTIONS {
            self.attentions.push_back(sense);
        }
    }

    /// Call when the device's state may have changed.
    pub fn update(&mut self, state: DeviceState) {
        if state.power_on != self.seen.power_on {
            // A power-on unit attention replaces all earlier ones (SAM-5 §5.14.1).
            self.attentions.clear();
            self.attention(Sense::POWER_ON);
        }
        if state.capacity != self.seen.capacity {
            self.attention(Sense::CAPACITY_CHANGED);
        }
        self.seen = state;
    }
}
