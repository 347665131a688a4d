//! The gateway daemon. Programs use it through the `client` crate.
//!
//! - [`gateway`]: the front ends, a task for each volume that the gateway owns, keys and floating
//!   addresses;
//! - `backups`: keeps the keys of repositories, chooses and runs their jobs, and feeds live
//!   restores.

mod backups;
pub mod gateway;
