//! The iSCSI target (RFC 7143): turns TCP connections into requests to a
//! [`BlockDevice`](crate::block::BlockDevice). It never talks to a replica.
//!
//! - [`pdu`]: PDUs and their encoding.
//! - [`text`], [`login`]: negotiation, as a state machine without I/O.
//! - [`access`], [`chap`]: which initiators may log in, and how they prove it.
//! - [`session`]: the full-feature phase, also without I/O. [`task`] is the state of one command.
//! - [`server`]: accepts connections on a portal, runs logins and discovery on any thread, and
//!   hands each logged-in connection to its target's thread.
//! - `registry`: the targets of all portals. `conflicts` detects hosts that share an initiator
//!   name.
//! - [`target`]: the sessions of one volume, on the volume's thread.
//! - [`connection`]: drives a session between its socket and the device. `gate` holds the requests
//!   of a session that its initiator may have replaced.
//! - [`front`], `back`: the two ends of a link that carries [forwarded](crate::forward) commands.
//!   `turns` holds the writes that overlap one which a front may repeat.
//! - [`route`]: portal groups and redirects.
//!
//! A session has one connection (MaxConnections=1) and ErrorRecoveryLevel 0. Any connection error
//! ends the session, and the initiator logs in again.

pub mod access;
mod back;
pub mod chap;
mod conflicts;
pub mod connection;
pub mod front;
mod gate;
pub mod login;
pub mod pdu;
mod registry;
pub mod route;
pub mod server;
pub mod session;
pub mod target;
pub mod task;
pub mod text;
mod turns;

pub use back::Link;

/// The prefix of all target names.
pub const IQN_PREFIX: &str = "iqn.2026-11.io.md99:";

/// A volume's target name. iSCSI names are lower case (RFC 3722).
pub fn iqn(volume: &str) -> String {
    format!("{IQN_PREFIX}{}", volume.to_ascii_lowercase())
}

/// The portal group tag of a target that has only ever had one gateway (RFC 7143 §4.2.7.1).
pub const PORTAL_GROUP_TAG: u16 = 1;
