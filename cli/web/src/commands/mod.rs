//! The verbs of this crate: arguments, output and exit status.

pub mod monitoring;
