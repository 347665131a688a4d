//! The control plane of one member.
//!
//! - [`core`]: raft, the metadata and the [`lease`] table as one state machine without I/O;
//! - [`voters`]: the pure function with which the leader chooses the voters;
//! - `rendezvous`: where the owners of a group of snapshots wait for each other;
//! - [`driver`]: the task that runs it, with `ticker` and `publication` to time its ticks and views;
//! - [`service`]: the gRPC services, which use [`relay`] to forward requests to the leader.
//!
//! [`crate::daemon`] starts all of these.

pub mod core;
pub mod driver;
pub mod lease;
mod publication;
pub mod relay;
#[doc(hidden)]
pub mod rendezvous;
pub mod resize;
pub mod service;
mod ticker;
mod upgrade;
mod visibility;
pub mod voters;

// The paths that earlier releases gave the daemon's items.
pub use crate::daemon::agent::{NodeAgent, ReplicaAssignment, ReplicaHost, ReplicaWish};
pub use crate::daemon::config::NodeConfig;
pub use crate::daemon::{self, DaemonError, agent, config, identity, run};
