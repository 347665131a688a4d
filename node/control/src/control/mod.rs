//! The control plane of one member.
//!
//! - [`core`]: raft, the metadata and the [`lease`] table as one state machine;
//! - `contacts`: which members are up, lag or flap;
//! - `isolation`: whether another gateway is better connected than a volume's owner;
//! - [`voters`]: the pure function with which the leader chooses the voters;
//! - [`rendezvous`]: where the owners of a group of snapshots wait for each other;
//! - `upgrade`: the daemons' versions, and when the feature level may rise;
//! - [`resize`]: the leader's checks before a volume grows;
//! - [`visibility`]: what an API token may see.

mod contacts;
pub mod core;
mod isolation;
pub mod lease;
pub mod rendezvous;
pub mod resize;
mod trial;
mod upgrade;
pub mod visibility;
pub mod voters;
