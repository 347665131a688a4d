//! A verifying load. It writes, reads, flushes and discards over iSCSI or NVMe/TCP, and checks
//! every byte it reads against the history of that sector.
//!
//! [`history`] decides what a read may return, and [`pattern`] generates sector contents. [`meter`]
//! records throughput and latency. [`line`](mod@line) is an iSCSI session that reconnects, and
//! `initiator` hides the protocol. [`run`] drives the workers and retries interrupted commands.

pub mod history;
mod initiator;
pub mod line;
pub mod meter;
pub mod pattern;
mod rng;
pub mod run;

pub use history::UnderWay;
#[doc(hidden)]
pub use initiator::{Initiator, Request, RequestError};
pub use meter::Measured;
pub use rng::Rng;
pub use run::{INITIATOR, Load, LoadSpec, Mix};
