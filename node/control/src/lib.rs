//! The decisions of a member, as state machines and pure functions. `node_daemon` runs them, and so
//! does the simulator.
//!
//! - [`control`]: joins raft, the metadata and the leases;
//! - [`healing`]: the leader's scheduler;
//! - [`events`]: derives the cluster's events from commands and from changes of the metadata.

pub mod control;
pub mod events;
pub mod healing;
