//! The gRPC services. Programs use these modules through `proto`.
//!
//! - [`pb`]: the code generated from `proto/proto`;
//! - [`convert`]: converts its messages to validated types;
//! - [`enrol`], [`support`]: the two services that members and gateways share.

pub mod convert;
pub mod enrol;
pub mod pb;
mod released;
pub mod support;
