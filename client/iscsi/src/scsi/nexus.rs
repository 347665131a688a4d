//! The logical unit's state for one I_T nexus.

use std::collections::VecDeque;
use std::rc::Rc;

use client_export::losses::{FlushVerdict, LossHistory};
use client_export::{HostSession, Notice};

use super::cdb::Command;
use super::copy::Copies;
use super::losses::{Known, Past, Verdict};
use super::sense::Sense;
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
    name: Rc<LossHistory>,
    history: Rc<LossHistory>,
    probe: Probe,
    /// See [`BlockDevice::stripe_bytes`](crate::block::BlockDevice::stripe_bytes); `None` means one
    /// chunk.
    pub(super) stripe_bytes: Option<u64>,
    /// It belongs to no export until the nexus is attached to a logical unit.
    pub(super) session: HostSession,
    pub(super) copies: Rc<Copies>,
}

impl Nexus {
    /// A new nexus for an initiator with this loss history.
    pub fn new(state: DeviceState, past: Rc<Past>) -> Self {
        Self::with_history(state, past.0.clone())
    }

    /// Like [`Self::new`], with the history that the export keeps for the initiator's name.
    pub(crate) fn with_history(state: DeviceState, name: Rc<LossHistory>) -> Self {
        let nexus = Nexus {
            attentions: VecDeque::new(),
            seen: state,
            history: name.new_port(),
            name,
            probe: Probe::Open {
                inquiry: false,
                capacity: false,
            },
            stripe_bytes: None,
            session: HostSession::default(),
            copies: Rc::default(),
        };
        nexus.logged_in()
    }

    /// Makes the nexus a session of an export.
    pub(super) fn connect(&mut self, session: HostSession) {
        session.set_read_only(self.session.is_read_only());
        self.session = session;
    }

    /// The tag of the portal group that the initiator logged in to.
    pub(super) fn portal_group(&self) -> u16 {
        self.session
            .host()
            .registrant()
            .map_or(1, |id| id.portal_group)
    }

    /// Continues a session that outlived the volume's previous owner, so that the initiator is not
    /// told of a new nexus.
    #[must_use]
    pub fn resumed(mut self) -> Self {
        self.attentions.retain(|sense| *sense != Sense::NEW_NEXUS);
        self
    }

    /// Call for a logical unit reset or target reset from this nexus. It ends a RESERVE, unless the
    /// nexus is read-only.
    pub fn reset_unit(&mut self) {
        self.attention(Sense::RESET);
        self.session.reset();
    }

    /// The D_SENSE bit, for [`Sense::encode`].
    pub fn descriptor_sense(&self) -> bool {
        self.session.shared().settings().descriptor_sense
    }

    /// Whether no nexus may write.
    pub(crate) fn is_unit_protected(&self) -> bool {
        self.session.shared().protection().is_some()
    }

    /// Whether [`Self::next_attention`] would return one.
    #[inline]
    pub(super) fn has_attention(&self) -> bool {
        !self.attentions.is_empty() || self.session.has_notices()
    }

    /// Takes the oldest unit attention, including those that other nexuses have caused.
    pub(super) fn next_attention(&mut self) -> Option<Sense> {
        for notice in self.session.take_notices() {
            self.attention(notice.into());
        }
        self.attentions.pop_front()
    }

    /// Continues the history of earlier sessions with this ISID, so that a probe outlasts a
    /// reconnect.
    #[must_use]
    pub fn at_port(self, isid: [u8; 6]) -> Self {
        Nexus {
            history: self.name.port(super::be(&isid, 0, isid.len())),
            ..self
        }
        .logged_in()
    }

    /// Sets the stripe length from which the optimal transfer length derives.
    #[must_use]
    pub fn with_stripe(self, bytes: u64) -> Self {
        Nexus {
            stripe_bytes: Some(bytes),
            ..self
        }
    }

    fn logged_in(self) -> Self {
        let sense = if self.history.is_behind(self.seen) {
            Sense::POWER_ON
        } else {
            Sense::NEW_NEXUS
        };
        Nexus {
            attentions: VecDeque::from([sense]),
            ..self
        }
    }

    /// Call once it is connected, if another gateway forwards its commands. The turns of its writes
    /// order them only against later writes.
    #[doc(hidden)]
    pub fn write_alone(&self) {
        self.session.write_alone();
    }

    /// Refuses or allows commands that change the medium. A logged-in initiator gets a unit
    /// attention.
    pub fn set_write_protected(&mut self, protected: bool) {
        let is_new = self
            .attentions
            .iter()
            .any(|sense| [Sense::POWER_ON, Sense::NEW_NEXUS].contains(sense));
        if self.session.is_read_only() != protected && !is_new {
            self.attention(Sense::MODE_PARAMETERS_CHANGED);
        }
        self.session.set_read_only(protected);
    }

    /// Notes a command that succeeded without the device.
    ///
    /// A standard INQUIRY alone is no probe, because libiscsi sends one on every reconnect. A
    /// session that begins with VPD pages is none either: a running host rereads them when an
    /// offline device returns.
    pub(super) fn record_probe_step(&mut self, command: Command) {
        let Probe::Open { inquiry, capacity } = &mut self.probe else {
            return;
        };
        match command {
            Command::Inquiry { page: None, .. } => *inquiry = true,
            Command::Inquiry { .. } if !*inquiry => {
                self.probe = Probe::Over;
                return;
            }
            Command::ReadCapacity10 | Command::ReadCapacity16 { .. } => *capacity = true,
            _ => {}
        }
        if *inquiry && *capacity {
            self.probe = Probe::Over;
            self.history.record_probe(true, self.seen);
        }
    }

    /// Notes a command that needs the device. `changes`: it is a write or a flush.
    pub(super) fn record_io(&mut self, changes: bool) {
        self.probe = Probe::Over;
        if changes {
            self.history.record_write();
        }
    }

    /// The loss counters to record when a flush arrives.
    pub fn known(&self) -> Known {
        self.history.stamp(self.seen)
    }

    /// Decides the result of a flush that the device has completed.
    pub fn verdict(&self, known: Known, outcome: &BlockOutcome) -> Verdict {
        self.flush_verdict(known, outcome).into()
    }

    /// Like [`Self::verdict`], in the export layer's type.
    pub(crate) fn flush_verdict(&self, stamp: Known, outcome: &BlockOutcome) -> FlushVerdict {
        let verdict = self.history.verdict(stamp, self.seen, outcome);
        if self.session.is_read_only() {
            verdict.for_reader()
        } else {
            verdict
        }
    }

    /// The number of cache losses that this nexus has seen.
    pub fn losses(&self) -> u64 {
        self.seen.power_on
    }

    /// Records that the initiator has acknowledged a failed flush that reported this many losses.
    pub fn hears(&self, losses: u64) {
        self.history.acknowledge(losses);
    }

    /// Queues a unit attention.
    pub fn attention(&mut self, sense: Sense) {
        if !self.attentions.contains(&sense) && self.attentions.len() < MAX_ATTENTIONS {
            self.attentions.push_back(sense);
        }
    }

    /// Call when the device's state may have changed.
    pub fn update(&mut self, state: DeviceState) {
        for notice in Notice::between(self.seen, state) {
            if notice == Notice::CacheLost {
                // A power-on unit attention replaces all earlier ones (SAM-5 §5.14.1).
                self.attentions.clear();
            }
            self.attention(notice.into());
        }
        self.seen = state;
    }
}
