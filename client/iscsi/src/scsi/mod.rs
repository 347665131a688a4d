//! The SCSI command set of a direct-access block device (SPC-5, SBC-4). There is no iSCSI and no
//! I/O here. The rules about all nexuses of a logical unit are in the export layer,
//! `client_export`.
//!
//! - [`cdb`] parses commands.
//! - [`unit`](mod@unit) validates a command, and `operation` turns it into requests and their
//!   outcomes into status.
//! - [`reservation`], `copy` and [`sanitize`] handle the commands with parameter lists of their
//!   own.
//! - [`inquiry`], `lba_status`, `log`, [`mode`] and [`sense`] encode the data that initiators read.
//! - `nexus` holds what is particular to one session: unit attentions and its probe.
//! - `translation` maps the export layer's refusals and notices to status and sense.
//! - [`arbiter`], [`change`], `driver` and [`losses`] present that layer in SCSI's types.

pub mod arbiter;
pub mod cdb;
pub mod change;
mod copy;
mod driver;
pub mod inquiry;
mod lba_status;
mod log;
pub mod losses;
pub mod mode;
mod nexus;
mod operation;
pub mod reservation;
pub mod sanitize;
pub mod sense;
mod translation;
pub mod unit;

pub use driver::{LogicalUnit, Path, Requester};
pub(crate) use operation::blocks_to_repeat;

/// Status codes (SAM-5 §5.3.1).
pub mod status {
    /// The command succeeded.
    pub const GOOD: u8 = 0x00;
    /// Sense data describes the error.
    pub const CHECK_CONDITION: u8 = 0x02;
    /// The initiator should send the command again.
    pub const BUSY: u8 = 0x08;
    /// A reservation excludes the initiator.
    pub const RESERVATION_CONFLICT: u8 = 0x18;
    /// The logical unit cannot queue more commands from this initiator.
    pub const TASK_SET_FULL: u8 = 0x28;
    /// Another initiator has aborted the command.
    pub const TASK_ABORTED: u8 = 0x40;
}

/// The big-endian number in `len` bytes from `at`.
#[inline]
fn be(bytes: &[u8], at: usize, len: usize) -> u64 {
    bytes[at..at + len]
        .iter()
        .fold(0, |n, &b| n << 8 | u64::from(b))
}
