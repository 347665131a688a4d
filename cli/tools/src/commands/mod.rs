//! The verbs that need nothing from the crate `cli`: arguments, output and exit status.

pub mod bench;
pub mod demo;
pub mod dev;
