//! `cluster status`.

use std::path::Path;
use std::time::Duration;

use clap::Args;

use crate::config::Cluster;
use crate::failure::Outcome;
use crate::status::{as_json, text};
use crate::{render, versions};

/// How long to wait for a quorum before showing one member's local state.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(4);
/// Refresh interval of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments of `status`.
#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Refresh every second until interrupted
    #[arg(long)]
    watch: bool,
    /// Print JSON (with --watch one document per line)
    #[arg(long)]
    json: bool,
}

/// `cluster status`.
///
/// # Errors
/// If no member answers.
pub async fn run(config: Option<&Path>, args: StatusArgs) -> Outcome {
    let cluster = Cluster::with_patience(config, QUORUM_TIMEOUT)?;
    loop {
        let mut status = cluster.status(true).await;
        if let Ok(status) = &mut status {
            versions::complete(status).await;
        }
        let shown = match (status, args.json, args.watch) {
            (Ok(status), true, true) => as_json(&status).to_string(),
            (Ok(status), true, false) => format!("{:#}", as_json(&status)),
            (Ok(status), false, _) => text(&status),
            // Keep watching until the members return.
            (Err(failure), false, true) => failure.to_string(),
            (Err(failure), _, _) => return Err(failure),
        };
        if args.watch && !args.json && std::io::IsTerminal::is_terminal(&std::io::stdout()) {
            // Move the cursor home and clear the screen.
            render::line("\x1b[H\x1b[2J\x1b[3J");
        }
        render::line(shown);
        if !args.watch {
            return Ok(());
        }
        if !args.json {
            render::line("");
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}
