//! A link: one connection from an open volume to one node, shared by the volume's mirrors.
//!
//! `core` tells a silent node from a slow network, `task` owns the socket, and `shared` holds what the links of a process
//! know together. A mirror's channel on a link is its index in the stripe, which is unambiguous because a node holds at
//! most one replica of a mirror.

mod core;
mod shared;
mod task;

pub use core::{Due, Liveness, Network, SILENT_MS};
pub(crate) use shared::congestion_delay;
pub use task::{LinkConfig, LinkEvents, LinkQueue, run, run_as};
