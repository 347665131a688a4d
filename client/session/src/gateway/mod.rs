//! The parts of the gateway that run for every request. They are here because `client` is compiled
//! with little optimisation.
//!
//! - [`threads`]: the threads that run volumes, their links and their hosts' connections;
//! - [`tasks`]: starts the loops of the data path;
//! - [`link_listener`], [`forwarding`]: the links between a volume's two gateways.

pub mod forwarding;
pub mod link_listener;
pub mod tasks;
pub mod threads;
