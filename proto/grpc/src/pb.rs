//! The generated gRPC messages, clients and servers. [`crate::convert`] turns them into the
//! validated types of [`proto_cluster::cluster`], which the rest of the code uses.

#![allow(clippy::all, missing_docs)]

pub use proto_messages::pb::*;

tonic::include_proto!("md99.v1");

/// The UUID of the cluster that a request is for, once the sender knows it. If another cluster has
/// taken over the member's address, it refuses the request.
pub const CLUSTER_HEADER: &str = "md99-cluster";
