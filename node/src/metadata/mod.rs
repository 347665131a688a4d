//! The metadata machine: what the cluster consists of, who owns which volume, which replicas are in sync. It is
//! deterministic: ids and times arrive in commands, verdicts about leases too, and only ordered maps are walked,
//! so that every voter that has applied the same log holds the same state, byte for byte.

pub mod command;
mod level;
pub mod placement;
pub mod snapshot;
pub mod state;
mod strict;

pub use command::{Command, Proposal};
pub use state::{Answer, Metadata};

/// The advice in every error about an entry or snapshot that this build cannot read.
const INSTALL_NEWER: &str =
    "if the other members run a newer md99, install that version on this host and start it again";
