//! `cluster set-volume`.

use std::path::Path;

use clap::{ArgGroup, Args, value_parser};
use proto::cluster::is_default;
use proto::limits::MAX_REPLICAS;

use super::options;
use crate::commands::healing::wait;
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::volume::find;
use crate::{render, size};

/// `cluster set-volume`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("setting").required(true).multiple(true))]
pub struct SetArgs {
    /// The volume
    name: String,
    /// Most bytes per second that a resync compares, such as 100MiB, or `none`; resync always yields to other I/O
    #[arg(long, value_parser = limit, group = "setting")]
    resync_limit: Option<Limit>,
    /// Copies of the data, each on its own node; replicas are added or removed while the volume serves
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=MAX_REPLICAS as i64), group = "setting")]
    replicas: Option<u32>,
    /// Writes wait while a mirror has fewer in-sync replicas than this
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=MAX_REPLICAS as i64), group = "setting")]
    min_in_sync: Option<u32>,
    /// Do not wait until replicas have been added or removed
    #[arg(long, requires = "replicas")]
    no_wait: bool,
    #[command(flatten)]
    options: options::Set,
}

/// Bytes per second; `None` is unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Limit(Option<u64>);

fn limit(text: &str) -> Result<Limit, size::BadSize> {
    if text == "none" { Ok(Limit(None)) } else { size::parse_rate(text).map(|bytes| Limit(Some(bytes))) }
}

/// `cluster set-volume`.
///
/// # Errors
/// If the volume does not exist, a setting is refused, or no member answers.
pub async fn set(config: Option<&Path>, args: SetArgs) -> Outcome {
    let cluster = Cluster::find(config)?;
    let status = cluster.status(false).await?;
    let volume = find(&status, &args.name)?;
    let change = args.options.change(&status, volume)?;
    if !is_default(&change) {
        let changed = cluster.control.change_options(volume.id, change.clone()).await;
        let changed = changed.map_err(|error| Failure::control(&format!("changing volume {}", args.name), &error))?;
        for line in options::describe_changed(&changed, &change) {
            render::line(format!("volume {}: {line}", args.name));
        }
    }
    if let Some(Limit(limit)) = args.resync_limit {
        let attempt = format!("setting the resync limit of volume {}", args.name);
        cluster.control.set_volume(volume.id, limit).await.map_err(|error| Failure::control(&attempt, &error))?;
        let limit = limit.map_or("without a limit".into(), |limit| format!("at most {} a second", size::show(limit)));
        render::line(format!("volume {}: a resync compares {limit}", args.name));
    }
    if args.replicas.is_none() && args.min_in_sync.is_none() {
        return Ok(());
    }
    let what = format!("volume {}", args.name);
    let set = cluster.control.set_redundancy(volume.id, args.replicas, args.min_in_sync).await;
    set.map_err(|error| Failure::control(&format!("changing {what}"), &error))?;
    if let Some(minimum) = args.min_in_sync {
        render::line(format!("{what}: min-in-sync is {minimum}"));
    }
    match args.replicas {
        Some(count) if args.no_wait => {
            render::line(format!("{what}: replicas is {count}; `cluster status` shows the progress"))
        }
        Some(count) => {
            wait::for_replica_count(&cluster, &what, volume.id).await?;
            render::line(format!("{what}: replicas is {count}"));
        }
        None => {}
    }
    Ok(())
}
