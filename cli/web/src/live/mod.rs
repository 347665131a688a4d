//! The live state of a cluster, for `top`, `iostat` and the dashboard.
//!
//! [`Watch`] polls the members and gateways, and records their answers in `observed`. Without I/O,
//! `rates` turns counters into rates, `assemble` and `volumes` turn the observations into a
//! [`Snapshot`], and `tables` lays it out as text.

mod assemble;
#[cfg(test)]
#[path = "../../../base/src/status/example.rs"]
mod example;
mod observed;
mod rates;
pub(crate) mod snapshot;
pub(crate) mod tables;
#[cfg(test)]
pub(crate) mod tests;
mod volumes;
mod watch;

pub(crate) use snapshot::Snapshot;
pub(crate) use watch::Watch;

/// The next step after a daemon has refused to give its figures.
const IF_DENIED: &str =
    "run this on a host with an admin identity, which daemons before 0.4.0 require";
