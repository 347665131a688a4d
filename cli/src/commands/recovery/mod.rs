//! The verbs for a cluster that has lost its quorum or its metadata.

mod read_replicas;
mod recover_cluster;

pub use read_replicas::{ReadReplicasArgs, read_replicas};
pub use recover_cluster::{RecoverClusterArgs, recover_cluster};
