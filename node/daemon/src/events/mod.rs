//! Runs [`node_control::events`].
//!
//! - `driver`: runs the chronicle in every member, and records the damaged blocks that a node
//!   finds;
//! - `areas`: runs beside it, and reports the snapshot areas that count against pool quotas;
//! - `audit`: the caller of an administrative command.

mod areas;
pub(crate) mod audit;
mod driver;

pub(crate) use driver::run;
