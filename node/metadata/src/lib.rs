//! The metadata state machine: the cluster's members, the owner of each volume, and the in-sync
//! sets.
//!
//! It is deterministic. Ids, times and lease verdicts arrive in commands, and only ordered maps are
//! iterated. Voters that have applied the same log therefore hold identical state, byte for byte.
//!
//! - [`command`]: the commands, and their encoding in the log;
//! - `parts`: the state, in parts with private fields;
//! - [`state`]: applies commands to the parts;
//! - `level`: the feature level that each command needs;
//! - [`snapshot`]: the format of a raft snapshot;
//! - [`placement`]: chooses the pools of a new volume.

pub mod command;
mod level;
mod parts;
pub mod placement;
mod released;
pub mod snapshot;
pub mod state;

pub use command::{Command, Proposal};
pub use parts::notifiers::NotifierCommand;

pub use state::healing::creation::has_enough_replicas;
pub use state::{Answer, Metadata};

/// The advice in every error about an entry or snapshot that this build cannot read.
const INSTALL_NEWER: &str =
    "if the other members run a newer md99, install that version on this host and start it again";
