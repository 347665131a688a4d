//! The iSCSI front end, which never talks to a replica. Programs use these modules through `client`.

pub mod forward;
pub mod initiator;
pub mod iscsi;
pub mod scsi;

use client_block::{allocation, block, clock};
