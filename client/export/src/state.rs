//! The state that all sessions of a volume share, and the rule that admits a request.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use proto_cluster::cluster::{ScsiOptions, UnitRecord};

use crate::block::BlockOutcome;
use crate::change::Settings;
use crate::{Host, Notice, Refusal};

/// What a command needs of the volume. Each kind is refused in more cases than the one before,
/// except that `Manage` and `Sanitize` are allowed after a failed sanitize operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    Always,
    /// Refused while a sanitize operation runs.
    Identify,
    /// Refused while another session has [reserved](crate::change::Change::Reserve) the volume.
    Status,
    /// Refused while any session has reserved it (SPC-2 §5.5.1). No later kind is.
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

/// The requests in one direction since the gateway opened the volume.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counter {
    pub bytes: u64,
    pub errors: u64,
}

/// The requests of all sessions.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counters {
    pub read: Counter,
    pub written: Counter,
}

impl Counters {
    /// Counts a request that transfers `bytes`.
    #[inline]
    pub(crate) fn count(&mut self, is_read: bool, bytes: u64, outcome: &BlockOutcome) {
        let counter = if is_read {
            &mut self.read
        } else {
            &mut self.written
        };
        match outcome {
            BlockOutcome::Done(_) => counter.bytes += bytes,
            BlockOutcome::Aborted => {}
            _ => counter.errors += 1,
        }
    }
}

/// A session, as the other sessions see it.
#[derive(Debug)]
pub(crate) struct SessionState {
    /// Unique in the export, and never 0.
    pub number: u64,
    pub host: Host,
    pub read_only: Cell<bool>,
    pub writes_alone: Cell<bool>,
    /// The notices that the session has yet to collect, each at most once.
    pub notices: RefCell<Vec<Notice>>,
    /// How often a preemption has aborted the session's commands.
    pub aborts: Cell<u64>,
}

/// The shared state. Front ends can only read it.
#[derive(Debug)]
pub struct ExportState {
    block_bytes: u32,
    pub(crate) read_only: bool,
    pub(crate) record: UnitRecord,
    /// The number of the session that has [reserved](crate::change::Change::Reserve) the volume.
    pub(crate) reserved_by: Option<u64>,
    /// The progress of the sanitize operation that is running here.
    pub(crate) sanitize_progress: Option<u16>,
    pub(crate) ports: Vec<(u16, bool)>,
    pub(crate) counters: Counters,
    pub(crate) sessions: BTreeMap<u64, Rc<SessionState>>,
    last_number: u64,
}

impl Default for ExportState {
    fn default() -> Self {
        Self::new(ScsiOptions::default())
    }
}

impl ExportState {
    pub(crate) fn new(options: ScsiOptions) -> Self {
        Self {
            block_bytes: options.block_bytes(),
            read_only: options.read_only,
            record: options.record,
            reserved_by: None,
            sanitize_progress: None,
            ports: vec![(1, true)],
            counters: Counters::default(),
            sessions: BTreeMap::new(),
            last_number: 0,
        }
    }

    /// Bytes in a logical block.
    pub fn block_bytes(&self) -> u32 {
        self.block_bytes
    }

    /// The reservations and settings, as committed in raft.
    pub fn record(&self) -> &UnitRecord {
        &self.record
    }

    /// Each port's tag, and whether it is optimised.
    pub fn ports(&self) -> &[(u16, bool)] {
        &self.ports
    }

    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    pub fn settings(&self) -> Settings {
        Settings {
            descriptor_sense: self.record.descriptor_sense,
            write_protect: self.record.write_protect,
        }
    }

    /// Why no session may write.
    pub fn protection(&self) -> Option<Refusal> {
        let by_host = self.record.write_protect.then_some(Refusal::WriteProtected);
        self.read_only.then_some(Refusal::ReadOnly).or(by_host)
    }

    /// The state of an unfinished sanitize operation. An operation that an earlier owner began has
    /// failed.
    pub fn unfinished_sanitize(&self) -> Option<Refusal> {
        let running = self
            .sanitize_progress
            .map(|progress| Refusal::Sanitizing { progress });
        self.record
            .sanitizing
            .then(|| running.unwrap_or(Refusal::SanitizeFailed))
    }

    pub(crate) fn add_session(&mut self, host: Host) -> Rc<SessionState> {
        self.last_number += 1;
        let session = Rc::new(SessionState {
            number: self.last_number,
            host,
            read_only: Cell::new(false),
            writes_alone: Cell::new(false),
            notices: RefCell::default(),
            aborts: Cell::new(0),
        });
        self.sessions.insert(self.last_number, session.clone());
        session
    }

    pub(crate) fn remove_session(&mut self, number: u64) {
        self.sessions.remove(&number);
        self.reserved_by.take_if(|holder| *holder == number);
    }

    /// Queues a notice for the hosts that `concerns` selects, and returns the numbers of their
    /// sessions.
    pub(crate) fn announce(&self, notice: Notice, concerns: impl Fn(&Host) -> bool) -> Vec<u64> {
        let mut numbers = Vec::new();
        for session in self
            .sessions
            .values()
            .filter(|session| concerns(&session.host))
        {
            let mut notices = session.notices.borrow_mut();
            if !notices.contains(&notice) {
                notices.push(notice);
            }
            numbers.push(session.number);
        }
        numbers
    }

    /// Decides whether the shared state allows a session this access now.
    #[inline]
    pub(crate) fn admit(&self, session: &SessionState, access: Access) -> Result<(), Refusal> {
        let is_restricted = self.record.reservations.reservation.is_some()
            || self.reserved_by.is_some()
            || self.record.sanitizing
            || self.record.write_protect
            || self.read_only;
        if is_restricted {
            self.admit_restricted(session, access)
        } else {
            Ok(())
        }
    }

    fn admit_restricted(&self, session: &SessionState, access: Access) -> Result<(), Refusal> {
        let table = &self.record.reservations;
        let is_reserved = self
            .reserved_by
            .is_some_and(|holder| holder != session.number || access == Access::Persistent);
        let is_excluded = table.reservation.as_ref().is_some_and(|reservation| {
            let refused_from = if reservation.kind.allows_reads() {
                Access::Manage
            } else {
                Access::Inspect
            };
            let is_inside = |id| {
                if reservation.kind.admits_registrants() {
                    table.key_of(id).is_some()
                } else {
                    table.is_holder(id)
                }
            };
            access >= refused_from && !session.host.registrant().is_some_and(is_inside)
        });
        if is_excluded || is_reserved && access >= Access::Status {
            return Err(Refusal::Conflict);
        }
        let is_affected = match self.sanitize_progress {
            Some(_) => access != Access::Always,
            None => matches!(access, Access::Read | Access::Write),
        };
        if is_affected && let Some(refusal) = self.unfinished_sanitize() {
            return Err(refusal);
        }
        if access >= Access::Sanitize
            && let Some(refusal) = self.protection()
        {
            return Err(refusal);
        }
        Ok(())
    }
}
