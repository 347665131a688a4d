//! The generated gRPC messages, clients and servers. [`crate::convert`] turns them into the validated types of
//! [`proto_cluster::cluster`], which the rest of the code uses.

#![allow(clippy::all, missing_docs)]

tonic::include_proto!("md99.v1");

/// Asks a member to forward the request to the leader, for a sender that cannot reach the leader itself. A member that
/// is the leader, or knows of none, answers directly.
pub const RELAY_HEADER: &str = "md99-relay";

/// The UUID of the cluster that a request is for, once the sender knows it. If another cluster has taken over the
/// member's address, it refuses the request.
pub const CLUSTER_HEADER: &str = "md99-cluster";

/// Asks a watch to send only the id of each volume that is the same as in its previous view. Older members ignore it.
#[doc(hidden)]
pub const ABRIDGE_HEADER: &str = "md99-abridge";
