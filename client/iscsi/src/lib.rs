//! The iSCSI front end, which never talks to a replica. Programs use these modules through
//! `client`.
//!
//! - [`iscsi`]: the target. It handles logins, PDUs and task management, and passes whole commands
//!   on.
//! - [`scsi`]: the command set. It turns a command into block requests, and their outcomes into a
//!   status.
//! - [`forward`]: sends commands from a volume's second gateway to its owner, and decides when that
//!   gateway takes over.
//! - [`initiator`]: the host's side, for `demo`, `bench` and tests.

pub mod forward;
pub mod initiator;
pub mod iscsi;
pub mod scsi;

use client_block::{allocation, block, clock};
