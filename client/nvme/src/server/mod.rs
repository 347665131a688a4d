//! The target's drivers, which own the sockets and the clock.
//!
//! - `portal`: accepts connections on any thread, and runs their Connect and authentication.
//!   `discovery` serves the discovery controllers there, with addresses from `resolver`.
//! - `registry`: what the portals share with the volumes' threads.
//! - `subsystem`: one volume's controllers, on the volume's thread. Each `association` drives one
//!   of them, and `identifies` keeps it from reporting an old size.

mod association;
mod connection;
mod discovery;
mod identifies;
mod portal;
mod registry;
mod resolver;
mod signal;
mod subsystem;

pub use portal::Portal;
pub use registry::{Address, Description, Listing, Registry};
pub use subsystem::{Service, Subsystem};

#[cfg(test)]
mod tests;
