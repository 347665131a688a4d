//! Replication: a [`volume`] is a stripe of [`mirror`]s, which reach their replicas over [`link`]s.
//! The engine never sees an initiator. Programs use these modules through `client`.
//!
//! - [`volume`]: splits requests over the mirrors, and completes them only under a live lease (R3).
//! - [`mirror`]: keeps the replicas of one mirror equal. It is a state machine without I/O, and
//!   enforces most of the rules in `docs/design/replication.md`.
//! - [`link`]: the connection from a volume to one node, which tells a silent node from a slow
//!   network.
//! - [`crypt`]: encrypts a volume's data, and wraps its key.
//! - `origin`: reads a snapshot without a session, for clones and for other readers.
//! - `owner`: decides when a gateway opens, offers and closes a volume's sessions.
//!
//! To follow a write, read `volume::driver`, `volume::session`, `mirror::foreground::write` and
//! `mirror::replicas::writer`.

pub mod crypt;
pub mod link;
pub mod mirror;
pub mod origin;
pub mod owner;
pub mod volume;

use client_block::{allocation, block, clock};
