//! NVMe hosts, and the gateways' controllers for them.
//!
//! The production `Controller`, `Logins` and `Arbiter` run here. All queues of a controller share
//! one connection, which carries whole commands. Connect, authentication and PDUs are not
//! simulated.
//!
//! - `host`: a path that behaves like Linux's; `commands`: the commands that it sends;
//! - `target`: a gateway's controllers; `scenarios`: scripted late writes.

mod commands;
mod host;
mod scenarios;
mod target;

use client_nvme::command::Submission;

pub(super) use self::host::Path;
pub(super) use self::target::Target;
use crate::setup::Setup;

/// A command with the number of its queue.
type Capsule = (u16, Submission);

/// Host 0 has a long keep-alive timeout, so that the timer does not hide its late writes. The
/// others have Linux's default.
fn keep_alive_ms(host: usize) -> u32 {
    if host == 0 { 30_000 } else { 5_000 }
}

impl Setup {
    /// Exports the volumes through NVMe/TCP, which a remote gateway does not offer. The hosts'
    /// faults overlap the others, so the deadlines of `liveness` do not hold.
    #[must_use]
    pub fn with_nvme(self) -> Self {
        Self {
            nvme: true,
            remote: false,
            single_faults: false,
            ..self
        }
    }
}
