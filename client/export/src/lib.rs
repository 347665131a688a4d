//! The rules about all hosts of a volume, whichever protocol they speak. `docs/design/export.md`
//! explains the design.
//!
//! A front end turns its protocol's commands into requests to an [`Export`], and turns each
//! [`Refusal`] and [`Notice`] into its protocol's status. It never submits to the device itself.
//!
//! For a whole gateway, on any thread:
//!
//! - [`access`] applies an access list, and [`table`] lists the sessions and ends those that a list
//!   no longer admits.
//! - [`freshness`] tells whether the gateway has the latest metadata.
//! - [`known_hosts`] keeps a host away from a new volume that has the name of its earlier one.
//! - [`transport`] accepts connections, limits those before authentication, and queues their
//!   output.
//!
//! For one volume, on its thread:
//!
//! - [`logins`] ends a host's stale session before its successor writes.
//! - [`arbiter`] orders the requests of all sessions, and `driver` connects it to the device and to
//!   raft.
//! - [`state`] is what all sessions share, and `session` is one session's view of it.
//! - [`change`] decides how commands change that state, with [`reservation`] and [`sanitize`].
//! - [`losses`] decides which flushes must fail after a cache loss.
//! - [`IdMap`] holds requests in flight, for the arbiter and the front ends.
//!
//! This crate is internal. Programs use the items that `client` re-exports.

pub mod access;
pub mod arbiter;
pub mod change;
mod driver;
pub mod freshness;
mod host;
mod id_map;
pub mod known_hosts;
pub mod logins;
pub mod losses;
pub mod reservation;
pub mod sanitize;
mod session;
pub mod state;
mod status;
pub mod table;
pub mod transport;

use client_block::block;
pub use driver::{Export, Path, Requester};
pub use host::Host;
pub use id_map::IdMap;
pub use session::HostSession;
pub use status::{Notice, Refusal, Termination};
