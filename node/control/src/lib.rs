//! The control plane of an md99 member: raft, the metadata, healing, events, recovery and the daemon.
//!
//! No read or write passes through this crate, so it is built with little optimisation. Programs use it through `node`.

pub mod control;
pub mod daemon;
pub mod data;
mod events;
pub mod healing;
pub mod metadata;
pub mod raft;
pub mod recovery;
