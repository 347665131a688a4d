//! An md99 storage node: raft membership and metadata, the replica store and its server. A node
//! does no striping.
//!
//! This crate is a facade. It gives the released paths to the items of the crates `node_*`.

mod released;

pub use node_daemon::{daemon, recovery};
pub use node_store::{lvm, replica, store};

/// The control plane of one member. [`crate::daemon`] starts it.
pub mod control {
    pub use node_control::control::{core, lease, voters};
    pub use node_daemon::control::{driver, relay, service};
    pub use node_daemon::daemon::agent::{NodeAgent, ReplicaAssignment, ReplicaHost, ReplicaWish};
    pub use node_daemon::daemon::config::NodeConfig;
    pub use node_daemon::daemon::{self, DaemonError, agent, config, identity, run};

    /// Growing a volume: the leader's checks, and the sizes that a node's storage needs.
    pub mod resize {
        pub use node_daemon::control::resize::{as_stored, extensions};

        pub use crate::released::request;
    }
}

/// The data plane of a storage node: the replica protocol's server, and the replicas behind it.
pub mod data {
    pub use node_daemon::data::host;
    #[doc(hidden)]
    pub use node_store::data::budget;
    pub use node_store::data::{
        DataConfig, DataPlane, PoolPlace, PoolSpec, PoolStat, ReplicaProblem, ReplicaSpec,
        ReplicaState, ReplicaStatus, StartError, Trust, channel, copy_window, matcher, peer, plane,
        pool, server, shard,
    };
}

/// Decides which replicas to rebuild or move, and which volumes to scrub. See
/// `docs/design/healing.md`.
pub mod healing {
    pub use node_control::healing::Scheduler;
    pub use node_daemon::healing::run;
    pub use proto_placement::observed::{ObservedCluster, Presence};
    pub use proto_placement::rebalance;

    /// An earlier name of [`ObservedCluster`].
    #[doc(hidden)]
    pub type Facts<'a> = ObservedCluster<'a>;

    /// Whether an operator's request can be met.
    pub mod jobs {
        pub use proto_placement::jobs::{MAX_ESTIMATED_MOVES, subjects};

        pub use crate::released::{accept, check_redundancy};
    }

    /// How far a job has come, and what it waits for.
    pub mod progress {
        pub use proto_placement::progress::{Progress, of_change, of_job, rebuild_obstacle};
    }
}

/// The metadata state machine: the cluster's members, the owner of each volume, and the in-sync
/// sets.
pub mod metadata {
    pub use node_metadata::{Answer, Command, Metadata, Proposal, command, snapshot, state};

    /// Placement of a new volume's replicas.
    pub mod placement {
        pub use node_metadata::placement::{
            MAX_FILE_MIRROR_SIZE, MirrorPlan, Space, check_spec, mirror_size, place, place_in,
        };
        pub use proto_placement::rooms::{MAX_CHUNK, Room, Rooms, rooms};

        pub use crate::released::place_in_zones;
    }
}

/// Raft among the members.
pub mod raft {
    pub use node_daemon::control::driver;
    pub use node_daemon::raft::transport;
    pub use node_raft::{core, log_store, logger, memory_log, roster};
}
