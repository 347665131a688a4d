//! `cluster events`.

use std::path::Path;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use client_control::control::ControlError;
use jiff::{Span, SpanRelativeTo, Timestamp};
use proto_cluster::cluster::{ClusterEvent, EventKind, EventPage, EventQuery, Severity};
use serde_json::json;

use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::{output, render};

/// The time between two requests of `--follow`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// List what happened in the cluster: failures with their causes, elections, take-overs,
    /// repairs and commands
    Events(EventsArgs),
}

/// `cluster events`.
#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Only events of this volume, which may have been deleted
    #[arg(long, value_name = "NAME")]
    volume: Option<String>,
    /// Only events of this node, witness or gateway
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Only events of these kinds
    #[arg(long, value_name = "KIND,...", value_delimiter = ',', value_parser = one_of::<EventKind>(EventKind::WORDS))]
    kind: Vec<EventKind>,
    /// Only events of at least this severity
    #[arg(long, default_value = "info", value_parser = one_of::<Severity>(Severity::WORDS))]
    severity: Severity,
    /// Only events since this time: an age such as 2h, or a time such as 2026-11-03T08:00:00Z
    #[arg(long, value_name = "TIME", value_parser = unix_ms)]
    since: Option<u64>,
    /// Only the newest N events [default: all that the cluster has kept]
    #[arg(long, short = 'n', value_name = "N")]
    limit: Option<usize>,
    /// Keep running, and print new events as they happen
    #[arg(long, short)]
    follow: bool,
    /// Print JSON; with --follow, one event per line
    #[arg(long)]
    json: bool,
}

fn one_of<T>(words: &'static [&'static str]) -> impl TypedValueParser<Value = T>
where
    T: std::str::FromStr<Err = String> + Clone + Send + Sync + 'static,
{
    PossibleValuesParser::new(words.iter().copied()).try_map(|word| word.parse::<T>())
}

fn unix_ms(text: &str) -> Result<u64, String> {
    let age = text
        .parse::<Span>()
        .and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()));
    let time = age
        .and_then(|age| Timestamp::now().checked_sub(age.abs()))
        .or_else(|_| text.parse::<Timestamp>());
    let advice =
        "expected an age in s, m, h, d or w, such as 90m, or a time such as 2026-11-03T08:00:00Z";
    time.map(|time| time.as_millisecond().try_into().unwrap_or(0))
        .map_err(|_| advice.to_owned())
}

impl EventsArgs {
    /// The wanted events, in the order in which they happened.
    fn select(&self, mut events: Vec<ClusterEvent>) -> Vec<ClusterEvent> {
        let now = u64::try_from(Timestamp::now().as_millisecond()).unwrap_or(0);
        ClusterEvent::sort(&mut events);
        events.retain(|event| {
            (self.volume.is_none() || self.volume == event.volume)
                && (self.node.is_none() || self.node == event.node)
                && (self.kind.is_empty() || self.kind.contains(&event.kind))
                && event.severity >= self.severity
                && self.since.is_none_or(|since| {
                    event.is_between(since, if since > now { u64::MAX } else { now })
                })
        });
        events
    }

    fn print(&self, events: &[ClusterEvent]) {
        for event in events {
            render::line(if self.json {
                json!(event).to_string()
            } else {
                line(event)
            });
        }
    }
}

fn line(event: &ClusterEvent) -> String {
    let time = i64::try_from(event.unix_ms / 1_000)
        .ok()
        .and_then(|seconds| Timestamp::from_second(seconds).ok());
    let caller = event
        .caller
        .as_ref()
        .map_or_else(String::new, |caller| format!("{caller} "));
    format!(
        "{}  {:8}  {:8}  {caller}{}",
        time.unwrap_or_default(),
        event.severity,
        event.kind,
        event.message
    )
}

async fn fetch(cluster: &Cluster, after: u64) -> Result<EventPage, ControlError> {
    cluster
        .control
        .events(EventQuery {
            after,
            limit: u64::MAX,
        })
        .await
}

/// Runs one of these verbs.
pub async fn run(config: Option<&Path>, Verb::Events(args): Verb) -> Outcome {
    let cluster = Cluster::with_patience(config, Duration::from_secs(4))?;
    // This checks that the members belong to the file's cluster.
    cluster.status(true).await?;
    let failed = |error| Failure::control(&format!("cluster {}", cluster.config.name), &error);
    let EventPage { events, stale } = fetch(&cluster, 0).await.map_err(failed)?;
    let mut last = events.last().map_or(0, |event| event.seq);
    let events = args.select(events);
    let events = &events[events
        .len()
        .saturating_sub(args.limit.unwrap_or(usize::MAX))..];
    if args.json && !args.follow {
        render::json(&json!({"stale": stale, "events": events}));
        return Ok(());
    }
    render::warn_stale(stale);
    if !args.json {
        render::line(format!("{:20}  SEVERITY  KIND      EVENT", "TIME"));
    }
    args.print(events);
    let mut was_stale = stale;
    while args.follow && !output::has_failed() {
        tokio::time::sleep(POLL_INTERVAL).await;
        let page = match fetch(&cluster, last).await {
            Ok(page) => page,
            Err(denied @ ControlError::Denied { .. }) => return Err(failed(denied)),
            Err(_) => EventPage {
                events: Vec::new(),
                stale: true,
            },
        };
        if !std::mem::replace(&mut was_stale, page.stale) && page.stale {
            render::aside("warning: no quorum answers; waiting for one");
        }
        last = page.events.last().map_or(last, |event| event.seq);
        args.print(&args.select(page.events));
    }
    Ok(())
}
