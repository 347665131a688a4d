//! A running member: the sockets, disks and clocks around the state machines of `node_control`.
//!
//! - [`daemon`]: starts a member, with its configuration, identity, certificate and agent;
//! - [`control`]: the driver of the control core, and the gRPC services;
//! - [`raft`]: the transport of raft's messages;
//! - [`healing`], `events`: the drivers of the scheduler and of the event list;
//! - [`data`]: applies the metadata to the replica server, and watches the disks;
//! - [`recovery`]: reads replicas without the cluster, and plans a new quorum.
//!
//! No read or write passes through this crate. Programs use it through `node`.

pub mod control;
pub mod daemon;
pub mod data;
mod events;
pub mod healing;
pub mod raft;
pub mod recovery;
mod released;
