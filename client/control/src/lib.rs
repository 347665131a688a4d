//! The connection to md99's control plane, and the daemons' statistics. Programs use it through the
//! `client` crate.

pub mod control;
mod released;
pub mod stats;
