//! One session's view of the state that all sessions share.

use std::cell::{Ref, RefCell};
use std::rc::Rc;

use proto_base::mutant::{self, Mutant};

use crate::state::{Access, ExportState, SessionState};
use crate::{Host, Notice, Refusal};

/// A host's session at a volume. Clones refer to the same session.
#[derive(Clone, Debug)]
pub struct HostSession {
    shared: Rc<RefCell<ExportState>>,
    own: Rc<SessionState>,
}

/// A session that belongs to no export, and has the default state to itself.
impl Default for HostSession {
    fn default() -> Self {
        Self::new(Rc::default(), Host::Unnamed)
    }
}

impl HostSession {
    pub(crate) fn new(shared: Rc<RefCell<ExportState>>, host: Host) -> Self {
        let own = shared.borrow_mut().add_session(host);
        Self { shared, own }
    }

    /// The session's number in the arbiter's inputs and outputs.
    pub fn number(&self) -> u64 {
        self.own.number
    }

    pub fn host(&self) -> &Host {
        &self.own.host
    }

    /// The shared state. Release it before submitting a request.
    #[inline]
    pub fn shared(&self) -> Ref<'_, ExportState> {
        self.shared.borrow()
    }

    /// Checks a command against the shared state when it arrives. The arbiter repeats the check for
    /// each request, because the command's data may arrive after a preemption.
    ///
    /// # Errors
    /// The refusal that ends the command.
    #[inline]
    pub fn admit(&self, access: Access) -> Result<(), Refusal> {
        self.shared().admit(&self.own, access)
    }

    /// Whether this session may only read, whatever the volume allows.
    #[inline]
    pub fn is_read_only(&self) -> bool {
        self.own.read_only.get()
    }

    /// Applies the session's [grant](crate::access::Grant). The arbiter refuses a read-only
    /// session's writes and changes.
    pub fn set_read_only(&self, read_only: bool) {
        self.own.read_only.set(read_only);
    }

    /// Gives the session's writes exclusive locks, so that each follows the earlier requests that it
    /// overlaps. A device with limits may otherwise reorder the requests of different sessions.
    pub fn write_alone(&self) {
        self.own.writes_alone.set(true);
    }

    /// Whether [`Self::take_notices`] would return any.
    #[inline]
    pub fn has_notices(&self) -> bool {
        !self.own.notices.borrow().is_empty()
    }

    /// Takes the notices that other sessions and administrators have caused, oldest first.
    #[inline]
    pub fn take_notices(&self) -> Vec<Notice> {
        self.own.notices.take()
    }

    /// The value to record when a command arrives, for [`Self::check_aborts`].
    #[inline]
    pub fn aborts(&self) -> u64 {
        self.own.aborts.get()
    }

    /// Call before each step of a command. The arbiter cannot abort a command that still waits for
    /// its data.
    ///
    /// # Errors
    /// A preemption has aborted the session's commands since [`Self::aborts`] returned
    /// `at_arrival`.
    #[inline]
    pub fn check_aborts(&self, at_arrival: u64) -> Result<(), Refusal> {
        if self.aborts() != at_arrival && !mutant::is(Mutant::PreemptSparesTasks) {
            return Err(Refusal::Preempted);
        }
        Ok(())
    }

    /// Call when the host resets the volume. That ends any session's
    /// [`Reserve`](crate::change::Change::Reserve), unless this session is read-only.
    pub fn reset(&self) {
        if !self.is_read_only() {
            self.shared.borrow_mut().reserved_by = None;
        }
    }
}
