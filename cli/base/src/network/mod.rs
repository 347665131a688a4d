//! The network between the cluster's hosts, for `status`, `check-network`, `join` and the dashboard.
//!
//! - `hosts`: which daemons share a host;
//! - `diagnosis`: names the link, host or MTU behind a list of broken links;
//! - `check`: asks the daemons to probe each other; `result` assembles their answers, and `text`
//!   prints them;
//! - `matrix`: the state of each pair of hosts, from the continuous probes.

mod check;
mod diagnosis;
mod hosts;
mod matrix;
mod result;
#[cfg(test)]
mod tests;
mod text;

pub use self::check::{Depth, check, check_new_host};
pub(crate) use self::diagnosis::diagnose;
pub(crate) use self::hosts::Hosts;
pub use self::matrix::Matrix;
pub use self::result::NetworkCheck;
