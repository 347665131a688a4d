//! Identities, the CA, policies, and the handshakes of gRPC and data connections. `proto` re-exports them.

pub mod handshake;
pub mod host_check;
pub mod tls;
#[cfg(test)]
mod wire_tests;
