//! `cluster set-volume`.

use std::path::Path;

use clap::{ArgGroup, Args, value_parser};
use client_admin::admin::Change;
use proto_base::limits::MAX_REPLICAS;
use proto_cluster::cluster::{OptionsChange, PoolClass, is_default};

use super::options;
use crate::admin::SchedulerEstimator;
use crate::commands::labels;
use crate::config::Cluster;
use crate::failure::Outcome;
use crate::volume::find;
use crate::{output, render, size, status};

/// `cluster set-volume`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("setting").required(true).multiple(true))]
#[command(group = ArgGroup::new("moving").args(["replicas", "class"]).multiple(true))]
pub struct SetArgs {
    /// The volume
    name: String,
    /// Most bytes per second that a resync compares, such as 100MiB, or `none`; resync always
    /// yields to other I/O
    #[arg(long, value_parser = limit, group = "setting")]
    resync_limit: Option<Limit>,
    /// Copies of the data, each on its own node; replicas are added or removed while the volume
    /// serves
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=MAX_REPLICAS as i64), group = "setting")]
    replicas: Option<u32>,
    /// Writes wait while a mirror has fewer in-sync replicas than this
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=MAX_REPLICAS as i64), group = "setting")]
    min_in_sync: Option<u32>,
    /// Refuse to delete, roll back or overwrite the volume
    #[arg(
        long,
        value_name = "on|off",
        group = "setting",
        hide_possible_values = true
    )]
    #[arg(value_parser = clap::builder::BoolishValueParser::new())]
    protect: Option<bool>,
    /// Do not wait until replicas have been added, removed or moved
    #[arg(long, requires = "moving")]
    no_wait: bool,
    #[command(flatten)]
    options: options::Set,
    #[command(flatten)]
    labels: labels::Set,
}

/// Bytes per second; `None` is unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Limit(Option<u64>);

fn limit(text: &str) -> Result<Limit, size::BadSize> {
    if text == "none" {
        Ok(Limit(None))
    } else {
        size::parse_rate(text).map(|bytes| Limit(Some(bytes)))
    }
}

/// `cluster set-volume`.
///
/// # Errors
/// If the volume does not exist, a setting is refused, or no member answers.
pub async fn set(config: Option<&Path>, args: SetArgs) -> Outcome {
    let labels = args.labels.change()?;
    let admin = Cluster::find(config)?.admin();
    let name = &args.name;
    let volume = admin.volume(name).await?;
    let change = OptionsChange {
        labels,
        ..args.options.change(&volume)?
    };
    if !is_default(&change) {
        let changed = admin.change_options(name, change.clone()).await?;
        for line in options::describe_changed(&changed, &change) {
            render::line(format!("volume {name}: {line}"));
        }
        for key in &change.labels.remove {
            render::line(format!("volume {name}: has no label {key}"));
        }
    }
    if let Some(on) = args.protect {
        admin.protect_volume(name, on).await?;
        render::line(format!(
            "volume {name}: protection is {}",
            if on { "on" } else { "off" }
        ));
    }
    if let Some(Limit(limit)) = args.resync_limit {
        admin.set_resync_limit(name, limit).await?;
        let limit = limit.map_or("without a limit".into(), |limit| {
            format!("at most {} a second", size::show(limit))
        });
        render::line(format!("volume {name}: a resync compares {limit}"));
    }
    if args.replicas.is_some() || args.min_in_sync.is_some() {
        admin
            .set_redundancy(name, args.replicas, args.min_in_sync)
            .await?;
    }
    if let Some(minimum) = args.min_in_sync {
        render::line(format!("volume {name}: min-in-sync is {minimum}"));
    }
    match args.replicas {
        Some(count) if args.no_wait => {
            render::line(format!(
                "volume {name}: replicas is {count}; `cluster status` shows the progress"
            ));
        }
        Some(count) => {
            admin
                .wait_applied(Change::ReplicaCount(&volume, &SchedulerEstimator))
                .await?;
            render::line(format!("volume {name}: replicas is {count}"));
        }
        None => {}
    }
    if change.class.is_some_and(|class| class != PoolClass::Auto) && !args.no_wait {
        let left = admin
            .wait_class(&volume, SchedulerEstimator::of_class)
            .await?;
        if left.replicas > 0 {
            render::aside(format!(
                "volume {name} has not moved completely: {}; it continues by itself",
                left.summary
            ));
        }
    }
    if output::is_json() {
        let status = admin.status().await?;
        render::json(&status::volume_json(&status, find(&status, name)?));
    }
    Ok(())
}
