//! A volume with two gateways, as state machines without I/O. `docs/design/high-availability.md`
//! explains the design.
//!
//! The gateway that an initiator logs in to (the *front*) runs only the iSCSI transport. It sends
//! whole commands over one link to the owner, where each I_T nexus has its state. The owner's own
//! sessions use a link inside the process, so that they outlast a change of roles.
//!
//! - `message`: what a link carries; `convert`: its gRPC form;
//! - [`Forwarder`]: the front's end of successive links. It holds commands, and repeats them at a
//!   new owner;
//! - [`LinkLease`]: the owner's end. It ends a link whose messages may be old;
//! - `write_order`: keeps other writes from coming between a write and its repetition;
//! - [`Standby`]: decides when the partner takes over, and whether a front is a usable path.

mod convert;
mod forwarder;
mod link_lease;
mod message;
mod standby;
mod write_order;

use std::time::Duration;

pub use forwarder::{Forwarder, Input, LinkState, Output};
pub use link_lease::LinkLease;
pub(crate) use message::ROLL_CALL;
pub use message::{Answer, Call, Initiator, MAX_DATA, Reply, Request, Return, WholeCommand};
pub use standby::{Observation, Sighting, Standby, TakeOver, is_unheard};
#[doc(hidden)]
pub use write_order::{HeldWrites, WriteOrder, Writer};

/// Interval between the owner's beats.
pub const BEAT_MS: u64 = 250;
/// The most that a link may delay a command.
const MAX_LINK_MS: u64 = 3_000;

/// The two parts of a volume's initiator timeout. A forwarded command can stall on its way to the
/// front, and again on the link, so their sum bounds its age when it starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// The front drops an initiator that has been silent for this long.
    pub session: Duration,
    /// The owner ends a link that has not echoed a beat of this age.
    pub link_ms: u64,
}

impl Timeouts {
    /// Splits a volume's initiator timeout.
    pub fn of(initiator_timeout: Duration) -> Self {
        let link_ms = (initiator_timeout.as_millis() as u64 / 3).min(MAX_LINK_MS);
        Self {
            session: initiator_timeout - Duration::from_millis(link_ms),
            link_ms,
        }
    }
}
