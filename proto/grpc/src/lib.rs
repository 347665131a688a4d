//! The gRPC services. Programs use these modules through `proto`.
//!
//! - [`pb`]: the code generated from `proto/proto`;
//! - [`convert`]: converts its messages to validated types;
//! - [`abridged`]: the views of a watch, which omit unchanged volumes;
//! - [`enrol`], [`support`]: the two services that members and gateways share.

pub mod abridged;
pub mod convert;
pub mod enrol;
pub mod pb;
mod released;
pub mod support;
