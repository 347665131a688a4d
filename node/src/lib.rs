//! An md99 storage node: raft membership and metadata, the replica store and its server. A node does no striping.
//!
//! This crate is a facade over `node_store`, the data path, and `node_control`, the control plane.

pub use node_control::{control, daemon, healing, metadata, raft, recovery};
pub use node_store::{lvm, replica, store};

/// The data plane of a storage node: the replica protocol's server, and the replicas behind it.
pub mod data {
    pub use node_control::data::host;
    pub use node_store::data::{
        DataConfig, DataPlane, PoolPlace, PoolSpec, PoolStat, ReplicaProblem, ReplicaSpec, ReplicaState, ReplicaStatus,
        StartError, Trust, channel, copy_window, matcher, peer, plane, pool, server, shard,
    };
}
