//! `cluster export-volume` and `unexport-volume`.

use std::path::Path;

use clap::Args;

use super::show::print_target;
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::volume::{close, find, wait_served};
use crate::{gateway, render, status};

/// `cluster export-volume`.
#[derive(Debug, Args)]
pub struct ExportArgs {
    /// The volume
    name: String,
    /// The gateway to export it from [default: the running gateway with the fewest exports]
    #[arg(long)]
    gateway: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// `cluster unexport-volume`.
#[derive(Debug, Args)]
pub struct UnexportArgs {
    /// The volume
    name: String,
}

/// `cluster export-volume`: returns once the volume is served.
///
/// # Errors
/// If the volume or gateway does not exist, or the gateway does not open the volume.
pub async fn export(config: Option<&Path>, args: ExportArgs) -> Outcome {
    let cluster = Cluster::find(config)?;
    let before = gateway::status_with_gateways(&cluster).await?;
    let volume = find(&before, &args.name)?;
    let gateway = match (&volume.export, &args.gateway) {
        (Some(current), None) if gateway::is_up(&before, current) || gateway::is_new(&before) => current.clone(),
        (_, asked) => gateway::choose(&before, asked.as_deref())?,
    };
    let attempt = format!("exporting volume {} by {gateway}", args.name);
    cluster
        .control
        .export_volume(volume.id, Some(&gateway))
        .await
        .map_err(|error| Failure::control(&attempt, &error))?;
    wait_served(&cluster, &args.name, &gateway).await?;
    let after = cluster.status(false).await?;
    let volume = find(&after, &args.name)?;
    match args.json {
        true => render::json(&status::volume_json(&after, volume)),
        false => print_target(&after, volume),
    }
    Ok(())
}

/// `cluster unexport-volume`: returns once it is closed.
///
/// # Errors
/// If the volume does not exist, or its owner does not close it.
pub async fn unexport(config: Option<&Path>, args: UnexportArgs) -> Outcome {
    let cluster = Cluster::find(config)?;
    let before = cluster.status(false).await?;
    close(&cluster, find(&before, &args.name)?).await
}
