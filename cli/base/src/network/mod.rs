//! The network between the cluster's hosts, for `status`, `check-network`, `join` and the dashboard.
//!
//! - `diagnosis`: words the causes of faulty links;
//! - `check`: asks the daemons to probe each other; `result` assembles their answers, and `text`
//!   prints them;
//! - `bandwidth`: which measured links are far slower than the others;
//! - `matrix`: the state of each pair of hosts, from the continuous probes.

mod bandwidth;
mod check;
mod diagnosis;
mod matrix;
mod result;
#[cfg(test)]
mod tests;
mod text;

pub(crate) use proto_placement::hosts::Hosts;

pub use self::check::{Depth, check, check_new_host};
pub(crate) use self::diagnosis::{Cause, diagnose};
pub use self::matrix::Matrix;
pub use self::result::NetworkCheck;
