//! The replica protocol's frames, and the runtime that moves them. `proto` re-exports them.
//!
//! - [`frame`]: the requests and replies, their encoding, and the checksums of blocks (R10).
//! - [`flow`]: pacing and heartbeats, which keep a connection alive on a slow network.
//! - [`runtime`]: sockets, buffers and worker threads, and the sender and receiver of a data
//!   connection.
//! - [`tls`]: the part of TLS that handles every byte of a data connection.

pub mod flow;
pub mod frame;
pub mod runtime;
pub mod tls;
