//! The control plane of one member.
//!
//! - [`core`]: raft, the metadata and the [`lease`] table as one state machine without I/O;
//! - [`voters`]: the pure function with which the leader chooses the voters;
//! - [`driver`]: the task that runs it;
//! - [`service`]: the gRPC services, which use [`relay`] to forward requests to the leader;
//! - `server`: serves them behind TLS and authorisation;
//! - `credentials`: keeps the member's certificate and keys current;
//! - [`agent`]: a storage node's own requests, such as reporting pools and creating replicas;
//! - [`daemon`]: starts all of these from a [`config`] and the directory's [`identity`].

pub mod agent;
pub mod config;
pub mod core;
mod credentials;
pub mod daemon;
pub mod driver;
pub mod identity;
pub mod lease;
pub mod relay;
pub mod resize;
mod server;
pub mod service;
mod upgrade;
pub mod voters;

pub use agent::{NodeAgent, ReplicaAssignment, ReplicaHost, ReplicaWish};
pub use config::NodeConfig;
pub use daemon::{DaemonError, run};
