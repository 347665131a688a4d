//! The NVMe/TCP front end.

pub mod command;
pub mod controller;
pub mod initiator;
pub mod limits;
mod pdu;
pub mod queue;
