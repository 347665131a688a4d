//! The verbs that copy a volume from or to an image file.

use std::path::Path;

use clap::Subcommand;

use crate::failure::Outcome;

#[derive(Debug, Subcommand)]
pub enum Verb {}

/// Runs one of these verbs.
pub async fn run(_config: Option<&Path>, verb: Verb) -> Outcome {
    match verb {}
}
