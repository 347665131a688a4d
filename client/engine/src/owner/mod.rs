//! The decisions of a volume's owner, as two state machines without I/O. Times are milliseconds on
//! the lease's clock.
//!
//! - [`SessionSupervisor`] follows one session: when hosts may use it, when it closes, and how it
//!   has ended. A gateway and the client library both run it.
//! - [`SessionSequence`] follows the successive sessions of one volume on a gateway: when to open
//!   the next one, and when to stop trying.

mod sequence;
mod supervisor;

pub use self::sequence::{
    OwnerFault, SequenceInput, SequenceOutput, SessionSequence, is_forgotten,
};
pub use self::supervisor::{
    CLOSE_TIMEOUT_MS, Conditions, HostAction, SessionEnd, SessionSupervisor, SupervisorInput,
    SupervisorOutput,
};

/// The desired state of a volume on this gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Want {
    /// Open and offered to initiators.
    Export,
    /// Open, but not offered: for a verify, a scrub or a library client, or while the volume may
    /// not be served.
    Open,
    /// Open only for repairs, moves and scheduled scrubs, and only while no other session is
    /// wanted.
    Maintain,
    /// Closed.
    Nothing,
}
