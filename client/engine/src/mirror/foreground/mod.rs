//! The volume's requests: reads, writes, discards, flushes and comparisons.
//!
//! ```text
//! Queued ─┬─► Locking ─┬─► Reading ──(sub-block write)──► Writing
//!         │            ├─► Writing
//!         │            └─► Querying
//!         ├─► Flushing
//!         └─► Comparing
//! ```
//!
//! A request is queued until the mirror serves and its regions are reconciled. It then takes its
//! range lock (R4) and is sent.
//!
//! - `requests`: [`Foreground`], the table of open requests, which moves each through its stages;
//! - `command`: what a request asks for;
//! - `op`: a request's entry in the table;
//! - `admission`: the queue, and when a request may leave it;
//! - `read`: one read, with its retries on other members (R10);
//! - `holes`: a second member's confirmation of a read that returned zeroes (R10);
//! - `balance`: which member serves a read;
//! - `query`: one allocation query;
//! - `write`: one write, and when it may be acknowledged (R2, R9);
//! - `context`: the other parts that requests use.

mod admission;
mod balance;
mod command;
mod context;
mod holes;
mod op;
mod query;
mod read;
mod requests;
mod write;

pub use context::Context;
pub use requests::Foreground;
