//! The generated gRPC code, and its conversion to validated types. `proto` re-exports both.

pub mod convert;
pub mod pb;
pub mod support;
