//! Raft among the members. [`core`] is the state machine, [`log_store`] keeps the log in redb, and [`transport`]
//! carries messages. [`roster`] lists the members and their votes.
//! [`crate::control::driver`] runs them.
//!
//! raft-rs panics on impossible input, so [`core::RaftCore`] validates every message first. raft-rs logs through slog,
//! which [`logger`] forwards to tracing.

pub mod core;
pub mod log_store;
pub mod logger;
pub mod memory_log;
pub mod roster;
pub mod transport;

// Its path in md99 0.1.0.
pub use crate::control::driver;
