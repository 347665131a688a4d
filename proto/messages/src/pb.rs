//! The messages of `peers.proto` and `refusal.proto`.

#![allow(clippy::all, missing_docs)]

include!(concat!(env!("OUT_DIR"), "/md99.v1.rs"));

/// Asks a member to forward the request to the leader, for a sender that cannot reach the leader
/// itself. A member that is the leader, or knows of none, answers directly.
pub const RELAY_HEADER: &str = "md99-relay";
