//! `cluster export-volume` and `unexport-volume`.

use std::path::Path;

use clap::Args;
use proto::cluster::{FailoverChange, IpNet, OptionsChange, ScsiChange, is_default};

use super::gateways::{Gateways, check_level};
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
    #[command(flatten)]
    gateways: Gateways,
    /// Drop the partner gateway
    #[arg(long, conflicts_with = "ha")]
    no_ha: bool,
    /// An address that the owner holds, for initiators without multipath; `none` drops it
    #[arg(long, value_name = "ADDR/PREFIX", value_parser = floating_ip)]
    floating_ip: Option<FloatingIp>,
    /// Refuse writes from every initiator, until --read-write
    #[arg(long, conflicts_with = "read_write")]
    read_only: bool,
    /// Allow writes again
    #[arg(long)]
    read_write: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// `None` drops the address.
#[derive(Clone, Copy, Debug)]
struct FloatingIp(Option<IpNet>);

fn floating_ip(text: &str) -> Result<FloatingIp, &'static str> {
    match text {
        "none" => Ok(FloatingIp(None)),
        _ => text
            .parse()
            .map(|ip| FloatingIp(Some(ip)))
            .map_err(|_| "expected an address such as 10.0.0.50/24, or `none`"),
    }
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
    args.gateways.check(args.no_ha)?;
    let cluster = Cluster::find(config)?;
    let before = gateway::status_with_gateways(&cluster).await?;
    let volume = find(&before, &args.name)?;
    let gateway = args.gateways.owner(&cluster, &before, Some(volume))?;
    let known = &volume.options.failover;
    let change = FailoverChange {
        partner: args.gateways.partner(&before, &gateway, Some(volume))?,
        no_partner: args.no_ha && known.partner.is_some(),
        floating_ip: args.floating_ip.and_then(|ip| ip.0),
        no_floating_ip: matches!(args.floating_ip, Some(FloatingIp(None))) && known.floating_ip.is_some(),
        ..Default::default()
    };
    let attempt = format!("exporting volume {} by {gateway}", args.name);
    // Set first, so that a read-only export is never writable.
    if (args.read_only || args.read_write) && args.read_only != volume.options.scsi.read_only {
        let scsi = super::options::check_level(&before, ScsiChange { read_only: Some(args.read_only) })?;
        let changed = cluster.control.change_options(volume.id, OptionsChange { scsi, ..Default::default() }).await;
        changed.map_err(|error| Failure::control(&attempt, &error))?;
    }
    let exported = if is_default(&change) {
        cluster.control.export_volume(volume.id, Some(&gateway)).await
    } else {
        check_level(&before, &gateway)?;
        let failover = FailoverChange { owner: Some(gateway.clone()), ..change };
        cluster.control.change_options(volume.id, OptionsChange { failover, ..Default::default() }).await
    };
    exported.map_err(|error| Failure::control(&attempt, &error))?;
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
