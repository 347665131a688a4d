//! The verbs that lock and unlock volumes, and manage their keys.

use std::path::Path;

use clap::Subcommand;

use crate::failure::Outcome;

#[derive(Debug, Subcommand)]
pub enum Verb {}

/// Runs one of these verbs.
pub async fn run(_config: Option<&Path>, verb: Verb) -> Outcome {
    match verb {}
}
