//! The protobuf messages that TLS and the iSCSI front end need. They are apart from `proto_grpc`,
//! so that a change to a service does not rebuild the data path.
//!
//! - [`pb`]: the generated messages, which `proto_grpc::pb` re-exports;
//! - `convert`: validates a refusal and an in-sync set.

mod convert;
pub mod pb;
