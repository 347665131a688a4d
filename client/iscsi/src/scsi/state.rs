//! The state that all nexuses of a logical unit share, and the rule that admits a command.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use proto::cluster::{NexusId, ScsiOptions, UnitRecord};

use super::copy::Progress;
use super::log::Counters;
use super::mode::Modes;
use super::sense::Sense;
use super::unit::Reply;

/// What a command needs of the logical unit. Each kind is refused in more cases than the one before, except that
/// `Manage` and `Sanitize` are allowed after a failed sanitize operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Access {
    Always,
    /// Refused while a sanitize operation runs.
    Identify,
    /// Refused under the RESERVE of another nexus.
    Status,
    /// Refused under any RESERVE (SPC-2 §5.5.1). No later kind is.
    Persistent,
    /// Refused under an exclusive access reservation.
    Inspect,
    /// Refused after a failed sanitize operation.
    Read,
    /// Refused under any persistent reservation.
    Manage,
    /// Refused by write protection.
    Sanitize,
    Write,
}

/// A logged-in nexus, as other nexuses see it.
#[derive(Debug)]
pub(super) struct Attached {
    /// Unique in the logical unit, and never 0.
    pub number: u64,
    pub id: NexusId,
    /// Unit attentions that the nexus has yet to collect.
    pub attentions: RefCell<Vec<Sense>>,
    /// How often a PREEMPT AND ABORT has named the nexus.
    pub aborts: Cell<u64>,
    /// The nexus's latest copy for each list identifier.
    pub copies: RefCell<BTreeMap<u8, Rc<Cell<Progress>>>>,
}

#[derive(Debug)]
pub(super) struct UnitState {
    pub block_bytes: u32,
    pub read_only: bool,
    /// As committed in raft.
    pub record: UnitRecord,
    /// The number of the nexus that holds a RESERVE.
    pub reserved_by: Option<u64>,
    /// The progress of the sanitize operation that is running here.
    pub sanitized: Option<u16>,
    /// Each target port's portal group tag, and whether it is optimised.
    pub ports: Vec<(u16, bool)>,
    pub counters: Counters,
    pub nexuses: BTreeMap<u64, Rc<Attached>>,
    last_number: u64,
}

impl Default for UnitState {
    fn default() -> Self {
        Self::new(ScsiOptions::default())
    }
}

impl UnitState {
    pub(super) fn new(options: ScsiOptions) -> Self {
        Self {
            block_bytes: options.block_bytes(),
            read_only: options.read_only,
            record: options.record,
            reserved_by: None,
            sanitized: None,
            ports: vec![(1, true)],
            counters: Counters::default(),
            nexuses: BTreeMap::new(),
            last_number: 0,
        }
    }

    pub(super) fn attach(&mut self, id: NexusId) -> Rc<Attached> {
        self.last_number += 1;
        let (attentions, aborts, copies) = Default::default();
        let attached = Rc::new(Attached { number: self.last_number, id, attentions, aborts, copies });
        self.nexuses.insert(self.last_number, attached.clone());
        attached
    }

    /// Handles the loss of a nexus.
    pub(super) fn detach(&mut self, number: u64) {
        self.nexuses.remove(&number);
        self.reserved_by.take_if(|holder| *holder == number);
    }

    /// Raises a unit attention for the nexuses that `concerns` selects.
    pub(super) fn announce(&self, sense: Sense, concerns: impl Fn(&NexusId) -> bool) {
        for nexus in self.nexuses.values().filter(|nexus| concerns(&nexus.id)) {
            let mut attentions = nexus.attentions.borrow_mut();
            if !attentions.contains(&sense) {
                attentions.push(sense);
            }
        }
    }

    pub(super) fn modes(&self) -> Modes {
        Modes { descriptor_sense: self.record.descriptor_sense, write_protect: self.record.write_protect }
    }

    /// Why no nexus may write.
    pub(super) fn protection(&self) -> Option<Sense> {
        let by_initiator = self.record.write_protect.then_some(Sense::SOFTWARE_PROTECTED);
        self.read_only.then_some(Sense::WRITE_PROTECTED).or(by_initiator)
    }

    /// The state of an unfinished sanitize operation. One that an earlier owner began has failed.
    pub(super) fn sanitize_sense(&self) -> Option<Sense> {
        self.record.sanitizing.then(|| self.sanitized.map_or(Sense::SANITIZE_FAILED, Sense::sanitizing))
    }

    /// Decides whether a nexus may have this access now.
    pub(super) fn admit(&self, nexus: &Attached, access: Access) -> Result<(), Reply> {
        let table = &self.record.reservations;
        let is_reserved = self.reserved_by.is_some_and(|holder| holder != nexus.number || access == Access::Persistent);
        let is_excluded = table.reservation.as_ref().is_some_and(|reservation| {
            let refused_from = if reservation.kind.allows_reads() { Access::Manage } else { Access::Inspect };
            let is_inside = || match reservation.kind.admits_registrants() {
                true => table.key_of(&nexus.id).is_some(),
                false => table.is_holder(&nexus.id),
            };
            access >= refused_from && !is_inside()
        });
        if is_excluded || is_reserved && access >= Access::Status {
            return Err(Reply::conflict());
        }
        let is_affected = match self.sanitized {
            Some(_) => access != Access::Always,
            None => matches!(access, Access::Read | Access::Write),
        };
        let sense = self.sanitize_sense().filter(|_| is_affected);
        sense.or(self.protection().filter(|_| access >= Access::Sanitize)).map(Reply::check).map_or(Ok(()), Err)
    }
}
