//! Decides when a session's requests may go to the device, given the other sessions of its
//! initiator (R4). It does no I/O.
//!
//! qemu logs in with a new ISID after a reset, and repeats its writes. The login looks like that of
//! a second session, and the first session may still deliver a delayed write. Each login therefore
//! puts the initiator's older sessions in doubt:
//!
//! 1. A session in doubt submits nothing until its initiator has answered a *roll call*, a ping
//!    that was sent after the login. An initiator gives a session up before it replaces it, so a
//!    replaced session never answers.
//! 2. The new session submits nothing until each older one has answered, or has no request left at
//!    the device.

use std::cell::Cell;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Presence {
    #[default]
    Proven,
    Doubted,
    /// A roll call is in flight.
    Called,
    /// The roll call in flight is older than the latest login, so its answer proves nothing.
    CalledTooEarly,
    /// The session's front is too old to relay a roll call.
    Unverifiable,
}

/// One session's state.
#[derive(Default)]
pub(super) struct Gate {
    presence: Cell<Presence>,
    /// Requests at the device.
    in_flight: Cell<usize>,
    /// Older sessions that [block](Self::blocks_successors) this one.
    predecessors: Cell<usize>,
}

impl Gate {
    /// Call for a new session that cannot get a roll call. It is never in doubt.
    pub(super) fn exempt(&self) {
        self.presence.set(Presence::Unverifiable);
    }

    /// Call when the initiator may have replaced the session.
    pub(super) fn doubt(&self) {
        self.presence.update(|presence| match presence {
            Presence::Proven => Presence::Doubted,
            Presence::Called => Presence::CalledTooEarly,
            unchanged => unchanged,
        });
    }

    #[inline]
    pub(super) fn is_in_doubt(&self) -> bool {
        !matches!(
            self.presence.get(),
            Presence::Proven | Presence::Unverifiable
        )
    }

    /// Returns true if the caller must send a roll call now. An idle session gets none, because
    /// nothing waits for it.
    pub(super) fn start_roll_call(&self, holds_requests: bool) -> bool {
        let is_due = self.presence.get() == Presence::Doubted
            && (holds_requests || self.in_flight.get() > 0);
        if is_due {
            self.presence.set(Presence::Called);
        }
        is_due
    }

    /// Call when the initiator has answered the roll call.
    pub(super) fn answered(&self) {
        self.presence.update(|presence| match presence {
            Presence::Called => Presence::Proven,
            Presence::CalledTooEarly => Presence::Doubted,
            unchanged => unchanged,
        });
    }

    /// Whether the session may submit requests.
    #[inline]
    pub(super) fn is_open(&self) -> bool {
        !self.is_in_doubt() && self.predecessors.get() == 0
    }

    /// Whether the device has a request that a newer session may repeat.
    #[inline]
    pub(super) fn blocks_successors(&self) -> bool {
        self.is_in_doubt() && self.in_flight.get() > 0
    }

    #[inline]
    pub(super) fn requests_submitted(&self, count: usize) {
        self.in_flight.update(|in_flight| in_flight + count);
    }

    #[inline]
    pub(super) fn request_ended(&self) {
        self.in_flight.update(|in_flight| in_flight - 1);
    }

    pub(super) fn add_predecessor(&self) {
        self.predecessors.update(|count| count + 1);
    }

    pub(super) fn remove_predecessor(&self) {
        self.predecessors.update(|count| count - 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_roll_call_after_the_latest_login_opens_the_gate() {
        let gate = Gate::default();
        gate.doubt();
        assert!(
            !gate.start_roll_call(false),
            "an idle session gets no roll call"
        );
        assert!(gate.start_roll_call(true));
        gate.doubt();
        assert!(
            !gate.start_roll_call(true),
            "one roll call is in flight at a time"
        );
        gate.answered();
        assert!(!gate.is_open());
        assert!(gate.start_roll_call(true));
        gate.answered();
        assert!(gate.is_open());
    }

    #[test]
    fn session_behind_an_older_front_neither_waits_nor_blocks() {
        let gate = Gate::default();
        gate.exempt();
        gate.requests_submitted(1);
        gate.doubt();
        assert!(gate.is_open() && !gate.blocks_successors() && !gate.start_roll_call(true));
    }
}
