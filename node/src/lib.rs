//! An md99 storage node: raft membership and metadata, the replica store and its server. A node does no striping.

pub mod control;
pub mod daemon;
pub mod data;
mod events;
pub mod healing;
pub mod lvm;
pub mod metadata;
mod pool;
pub mod raft;
pub mod recovery;
pub mod replica;
pub mod store;
