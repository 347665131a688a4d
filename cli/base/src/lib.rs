//! What the commands of `cluster` share: errors, output, the log, the cluster file, the daemons' plumbing and metrics,
//! and the interpretation of a status. The crate `cli` re-exports the released parts.

pub mod admin;
pub mod advice;
pub mod backup_list;
pub mod config;
pub mod daemon;
pub mod failure;
pub mod gateway;
pub mod keys;
pub mod log;
pub mod metrics;
pub mod output;
pub mod remote;
pub mod render;
pub mod setup;
pub mod size;
pub mod status;
pub mod support;
pub mod verify;
pub mod versions;
pub mod volume;
