//! `cluster set-volume`.

use std::path::Path;

use clap::Args;

use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::volume::find;
use crate::{render, size};

/// `cluster set-volume`.
#[derive(Debug, Args)]
pub struct SetArgs {
    /// The volume
    name: String,
    /// Most bytes per second that a resync compares, such as 100MiB, or `none`; resync always yields to other I/O
    #[arg(long, value_parser = limit)]
    resync_limit: Limit,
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
/// If the volume does not exist, the limit is too small, or no member answers.
pub async fn set(config: Option<&Path>, args: SetArgs) -> Outcome {
    let cluster = Cluster::find(config)?;
    let status = cluster.status(false).await?;
    let volume = find(&status, &args.name)?;
    let Limit(limit) = args.resync_limit;
    let attempt = format!("setting the resync limit of volume {}", args.name);
    cluster.control.set_volume(volume.id, limit).await.map_err(|error| Failure::control(&attempt, &error))?;
    let limit = limit.map_or("without a limit".into(), |limit| format!("at most {} a second", size::show(limit)));
    render::line(format!("volume {}: a resync compares {limit}", args.name));
    Ok(())
}
