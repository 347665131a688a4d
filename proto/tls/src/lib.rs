//! Secure connections between md99's processes. Programs use these modules through `proto`.
//!
//! - [`tls`]: identities, the CA, admission, the policies of gRPC methods, and gRPC channels;
//! - [`handshake`]: opens a data connection to a node;
//! - [`status`]: a refusal as a gRPC status;
//! - [`sink`]: discards the bytes of network probes;
//! - [`host_check`]: a host's faults that will stop its daemon later.
//!
//! Everything that names tonic needs the feature `grpc`. The crates of the data path do not enable
//! it.

// Only the gRPC modules renew certificates and follow a rotation.
#![cfg_attr(not(feature = "grpc"), allow(dead_code))]

pub mod handshake;
pub mod host_check;
mod released;
pub mod sink;
#[cfg(feature = "grpc")]
pub mod status;
pub mod tls;
#[cfg(test)]
mod wire_tests;
