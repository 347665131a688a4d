//! `cluster status`.

pub(crate) mod check;

use std::path::Path;
use std::time::{Duration, Instant};

use clap::Args;
use client_control::stats::Sampler;
use proto_cluster::cluster::{Alert, ClusterStatus};

use crate::config::Cluster;
use crate::failure::Outcome;
use crate::status::{Areas, is_provisional, json_with, summary_with, text_with};
use crate::volume::POLL_INTERVAL;
use crate::{areas, gateway, output, render, versions};

/// How long to wait for a quorum before showing one member's local state.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(4);
/// How long to wait for reports that are on their way, and how long while the leader is new.
const REPORT_TIMEOUT: Duration = Duration::from_millis(1_500);
const ELECTION_REPORT_TIMEOUT: Duration = Duration::from_secs(4);
/// Refresh interval of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments of `status`.
#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Show every finding, member, volume and replica; the default view fits a screen
    #[arg(long)]
    all: bool,
    /// Refresh every second until interrupted
    #[arg(long)]
    watch: bool,
    /// Print JSON (with --watch one document per line)
    #[arg(long)]
    json: bool,
    /// Print one line and exit like a monitoring plugin: 0 OK, 1 warning, 2 critical, 3 unknown
    #[arg(long, conflicts_with_all = ["all", "watch", "json"])]
    check: bool,
}

/// `cluster status`.
///
/// # Errors
/// If no member answers.
pub async fn run(config: Option<&Path>, args: StatusArgs) -> Outcome {
    if args.check {
        let read = read_alerts(config).await;
        check::exit(read.map(|(status, alerts)| check::Facts::of(&status, alerts)));
    }
    let cluster = Cluster::with_patience(config, QUORUM_TIMEOUT)?;
    let sampler = Sampler::new(cluster.control.tls().clone());
    loop {
        let answer = fetch(&cluster).await;
        let areas = match &answer {
            Ok(status) => areas::sample(&sampler, status).await,
            Err(_) => Areas::default(),
        };
        let shown = match (answer, args.json, args.watch) {
            (Ok(status), true, true) => json_with(&status, &areas).to_string(),
            (Ok(status), true, false) => format!("{:#}", json_with(&status, &areas)),
            (Ok(status), false, _) if args.all => text_with(&status, &areas),
            (Ok(status), false, _) => summary_with(&status, &areas),
            // Keep watching until the members return.
            (Err(failure), false, true) => failure.to_string(),
            (Err(failure), _, _) => return Err(failure),
        };
        if args.watch && !args.json && std::io::IsTerminal::is_terminal(&std::io::stdout()) {
            // Move the cursor home and clear the screen.
            render::line("\x1b[H\x1b[2J\x1b[3J");
        }
        render::line(shown);
        if !args.watch || output::has_failed() {
            return Ok(());
        }
        if !args.json {
            render::line("");
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

pub(super) async fn read_alerts(config: Option<&Path>) -> Outcome<(ClusterStatus, Vec<Alert>)> {
    let cluster = Cluster::with_patience(config, QUORUM_TIMEOUT)?;
    let status = fetch(&cluster).await?;
    let areas = areas::sample(&Sampler::new(cluster.control.tls().clone()), &status).await;
    let alerts = cli_base::status::alerts(&status, &areas);
    Ok((status, alerts))
}

/// Asks again while a finding is provisional, so that an election or an export raises no false
/// alarm.
async fn fetch(cluster: &Cluster) -> Outcome<ClusterStatus> {
    let mut first_answer = None;
    loop {
        let mut status = cluster.status(true).await?;
        let timeout = if gateway::is_new(&status) {
            ELECTION_REPORT_TIMEOUT
        } else {
            REPORT_TIMEOUT
        };
        if !is_provisional(&status)
            || first_answer.get_or_insert_with(Instant::now).elapsed() >= timeout
        {
            versions::complete(&mut status).await;
            return Ok(status);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
