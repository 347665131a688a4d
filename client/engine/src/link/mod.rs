//! A link: the connection from an open volume to one node, shared by the volume's mirrors.
//!
//! `core` tells a silent node from a slow network, `task` owns the socket, and `process` holds what
//! the links of a process know together. A mirror's channel on a link is its index in the stripe,
//! which is unambiguous because a node holds at most one replica of a mirror. `lanes` spreads a
//! busy link over several connections, and `gauge` classifies its network. `trial` tests a path
//! that has gone silent before the link uses it again. `shared` carries the small requests of
//! several volumes on one connection, and `seat` decides which.

mod core;
mod gauge;
mod lanes;
mod process;
#[doc(hidden)]
pub mod seat;
mod shared;
mod task;
mod trial;

pub use core::{Due, Liveness, Network, SILENT_MS};
#[doc(hidden)]
pub use process::{congestion_delay, expect_pauses};
pub use task::{LinkConfig, LinkEvents, LinkQueue, run, run_as};
