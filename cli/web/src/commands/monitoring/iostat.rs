//! `cluster iostat`.

use std::path::Path;
use std::time::Duration;

use clap::{Args, value_parser};
use serde_json::{Value, json};
use tokio::time::MissedTickBehavior;

use crate::failure::{Failure, Outcome};
use crate::live::snapshot::{Io, Member, VolumeState};
use crate::live::tables::{Kind, printable};
use crate::live::{Snapshot, Watch};
use crate::{output, render, volume};

/// The lines of one volume get a header this often.
const HEADER_EVERY: u64 = 20;

/// `cluster iostat`.
#[derive(Debug, Args)]
pub struct IostatArgs {
    /// Only this volume, as one line per report
    volume: Option<String>,
    /// Only this table
    #[arg(long, value_enum, value_name = "TABLE", conflicts_with = "volume")]
    only: Option<Kind>,
    /// Report at this interval, from 1s to 3600s, until interrupted [default: one report over 1s]
    #[arg(long, value_name = "SECONDS", value_parser = parse_interval)]
    interval: Option<Duration>,
    /// Stop after this many reports
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Print JSON, one document per line
    #[arg(long)]
    json: bool,
}

fn parse_interval(text: &str) -> Result<Duration, &'static str> {
    match text.trim_suffix('s').parse() {
        Ok(seconds @ 1..=3600) => Ok(Duration::from_secs(seconds)),
        _ => Err("give whole seconds from 1 to 3600, such as 5 or 5s"),
    }
}

pub(super) async fn run(config: Option<&Path>, args: IostatArgs) -> Outcome {
    let watch = Watch::new(config, Duration::ZERO)?;
    let status = watch.connect().await?;
    args.volume
        .as_ref()
        .map(|name| volume::find(&status, name))
        .transpose()?;
    watch.follow_status();
    let only = args.only.or(args.volume.as_ref().map(|_| Kind::Volumes));
    let kinds: Vec<Kind> = Kind::ALL
        .into_iter()
        .filter(|kind| only.is_none_or(|only| only == *kind))
        .collect();
    watch.check_access().await?;
    let mut ticks = tokio::time::interval(args.interval.unwrap_or(Duration::from_secs(1)));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.tick().await;
    let mut warned = Vec::new();
    for report in 0..args
        .count
        .unwrap_or(if args.interval.is_some() { u64::MAX } else { 1 })
    {
        ticks.tick().await;
        watch.sample().await;
        let mut snapshot = watch.snapshot();
        if let Some(name) = &args.volume {
            snapshot
                .volumes
                .retain(|volume| volume.name == *name && volume.state != VolumeState::Deleting);
            if snapshot.volumes.is_empty() {
                return Err(Failure::new(format!("volume {name} has been deleted")));
            }
        }
        let warnings: Vec<String> = snapshot
            .stale
            .iter()
            .chain(&snapshot.unanswered)
            .cloned()
            .collect();
        for warning in warnings.iter().filter(|warning| !warned.contains(*warning)) {
            render::aside(format!("warning: {}", printable(warning)));
        }
        warned = warnings;
        if args.json {
            render::line(as_json(&snapshot, &kinds));
        } else if args.volume.is_some() {
            render::line(
                Kind::Volumes.table(&snapshot).lines()
                    [usize::from(!report.is_multiple_of(HEADER_EVERY))..]
                    .join("\n"),
            );
        } else {
            let tables: Vec<String> = kinds
                .iter()
                .map(|kind| kind.table(&snapshot).lines().join("\n"))
                .collect();
            render::line(format!(
                "{}{}",
                if report == 0 { "" } else { "\n" },
                tables.join("\n\n")
            ));
        }
        if output::has_failed() {
            break;
        }
    }
    Ok(())
}

fn as_json(snapshot: &Snapshot, kinds: &[Kind]) -> Value {
    let mut document = json!({ "unix_ms": snapshot.unix_ms, "health": snapshot.health_name(), "stale": snapshot.stale.is_some() });
    let volumes = snapshot.volumes.iter().map(|volume| {
        let rebuilds: Vec<_> = snapshot.rebuilds.iter().filter(|rebuild| rebuild.volume == volume.name).collect();
        let own = json!({
            "name": volume.name, "state": volume.state, "gateway": volume.gateway, "queue_depth": volume.queue_depth,
            "p99_latency_us": volume.p99_latency_us, "limits": volume.limits, "rebuilds": rebuilds,
        });
        with_rates(own, volume.io)
    });
    let node = |it: &Member| {
        with_rates(
            json!({ "name": it.name, "role": it.role, "state": it.state }),
            it.io,
        )
    };
    let pools = snapshot
        .members
        .iter()
        .flat_map(|node| node.pools.iter().map(move |pool| (node, pool)));
    let pools = pools.map(|(node, pool)| {
        let own = json!({ "node": node.name, "name": pool.name, "replicas": pool.replicas, "space": pool.space });
        with_rates(own, pool.io)
    });
    for kind in kinds {
        match kind {
            Kind::Volumes => document["volumes"] = volumes.clone().collect(),
            Kind::Nodes => document["nodes"] = snapshot.members.iter().map(node).collect(),
            Kind::Pools => document["pools"] = pools.clone().collect(),
        }
    }
    document
}

/// Adds every rate's key to `object`, with null for an unknown rate.
fn with_rates(mut object: Value, io: Option<Io>) -> Value {
    for (key, value) in json!(io.unwrap_or_default())
        .as_object()
        .into_iter()
        .flatten()
    {
        object[key] = if io.is_some() {
            value.clone()
        } else {
            Value::Null
        };
    }
    object
}
