//! The data path of an md99 storage node: replicas, their storage and their server. It knows nothing of raft or gRPC.
//!
//! Programs use this crate through `node`. Hidden items, and modules that `node` leaves out, are for `node_control`.

pub mod data;
pub mod lvm;
pub mod pool;
pub mod replica;
pub mod sandbox;
pub mod store;
