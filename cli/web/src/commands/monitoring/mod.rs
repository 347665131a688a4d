//! The verbs that show the cluster live.

mod dashboard;
mod iostat;
mod top;

use std::path::Path;

use clap::Subcommand;

use crate::failure::Outcome;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Show the load on volumes, nodes and pools live in the terminal
    Top,
    /// Print the load on volumes, nodes and pools as lines
    Iostat(iostat::IostatArgs),
    /// Serve the web dashboard and the REST API
    Dashboard(dashboard::DashboardArgs),
}

/// Runs one of these verbs.
pub async fn run(config: Option<&Path>, verb: Verb) -> Outcome {
    match verb {
        Verb::Top => top::run(config).await,
        Verb::Iostat(args) => iostat::run(config, args).await,
        Verb::Dashboard(args) => dashboard::run(config, args).await,
    }
}
