//! The SCSI command set of a direct-access block device (SPC-5, SBC-4). There is no I/O and no iSCSI here.
//!
//! - [`cdb`] parses commands.
//! - [`unit`](mod@unit) turns commands into device requests, and their outcomes into status.
//! - [`inquiry`], `lba_status`, [`mode`] and [`sense`] encode the data that initiators read.
//! - `nexus` holds what is particular to one session: unit attentions, write protection and its probe.
//! - [`losses`] decides which flushes must fail after a cache loss.

pub mod cdb;
pub mod inquiry;
mod lba_status;
pub mod losses;
pub mod mode;
mod nexus;
pub mod sense;
pub mod unit;

/// Status codes (SAM-5 §5.3.1).
pub mod status {
    /// The command succeeded.
    pub const GOOD: u8 = 0x00;
    /// Sense data describes the error.
    pub const CHECK_CONDITION: u8 = 0x02;
    /// The logical unit cannot queue more commands from this initiator.
    pub const TASK_SET_FULL: u8 = 0x28;
    /// Another initiator has aborted the command.
    pub const TASK_ABORTED: u8 = 0x40;
}
