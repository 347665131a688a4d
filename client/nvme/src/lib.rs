//! The NVMe/TCP front end. `docs/design/nvme.md` explains the design.
//!
//! These modules are state machines or pure functions without I/O:
//!
//! - [`queue`] turns a connection's bytes into whole [commands](command), with `pdu` for the
//!   framing.
//! - `connect` and [`auth`] decide whether a connection becomes a queue.
//! - [`controller`] runs the commands of all of a host's queues through the export layer.
//!
//! `server` drives them with sockets, within the [`limits`]. [`initiator`] is the host's side. It
//! shares only the Diffie-Hellman arithmetic with the target.
//!
//! This crate is internal.

pub mod auth;
pub mod command;
mod connect;
pub mod controller;
pub mod initiator;
pub mod limits;
mod pdu;
pub mod queue;
mod server;

pub use server::{Address, Description, Listing, Portal, Registry, Service, Subsystem};
