//! The verbs that show the cluster live.

use std::path::Path;

use clap::Subcommand;

use crate::failure::Outcome;

#[derive(Debug, Subcommand)]
pub enum Verb {}

/// Runs one of these verbs.
pub async fn run(_config: Option<&Path>, verb: Verb) -> Outcome {
    match verb {}
}
