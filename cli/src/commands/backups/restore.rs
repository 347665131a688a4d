//! `cluster restore-volume`.

use clap::{Args, value_parser};
use client_admin::admin::{BackupName, RestoreVolume};
use proto_base::limits::{MAX_MIRRORS, MAX_REPLICAS};
use proto_cluster::cluster::{PoolClass, short_id};
use serde_json::json;

use super::jobs::{JobArgs, announce};
use crate::commands::volume::{ExistingPartner, Gateways, print_created};
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::keys::LocalGateways;
use crate::volume::find;
use crate::{render, status};

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// The backup; ID may be `latest`
    #[arg(value_name = "REPOSITORY/VOLUME@ID")]
    backup: BackupName,
    /// The new volume's name
    name: String,
    /// Serve the volume at once, and fill it in the background
    #[arg(long)]
    live: bool,
    /// With --live, return only when the volume no longer needs the backup
    #[arg(long, requires = "live", conflicts_with = "no_wait")]
    wait: bool,
    #[command(flatten)]
    shape: Shape,
    /// The class of its pools: nvme, ssd or hdd; auto takes the fastest that has room
    #[arg(long, default_value_t)]
    class: PoolClass,
    /// Fail if nodes that are down would leave it with fewer replicas at first
    #[arg(long)]
    require_all_replicas: bool,
    #[command(flatten)]
    gateways: Gateways,
    /// Do not export the volume
    #[arg(long, conflicts_with_all = ["gateway", "ha"])]
    no_export: bool,
    #[command(flatten)]
    job: JobArgs,
}

/// The geometry of a volume that is made from a backup.
#[derive(Debug, Args)]
#[group(skip)]
pub(super) struct Shape {
    /// Replicas per mirror [default: as in the backup]
    #[arg(long, value_parser = value_parser!(u32).range(1..=MAX_REPLICAS as i64))]
    pub replicas: Option<u32>,
    /// Mirrors in the stripe [default: as in the backup]
    #[arg(long, value_parser = value_parser!(u32).range(1..=MAX_MIRRORS as i64))]
    pub stripes: Option<u32>,
}

pub(super) async fn run(cluster: &Cluster, args: RestoreArgs) -> Outcome {
    let admin = cluster
        .admin()
        .requiring_all_replicas(args.require_all_replicas);
    let name = &args.name;
    proto_cluster::check::check_name("name", name)
        .map_err(|bad| Failure::usage(bad.to_string()))?;
    args.gateways.check(ExistingPartner::Keep)?;
    let mut gateways = args.gateways.request(ExistingPartner::Keep);
    // Only a gateway on this host can be given the key of an encrypted volume.
    gateways.preferred = LocalGateways::find(cluster, name)
        .await
        .names()
        .into_iter()
        .map(str::to_owned)
        .collect();
    let request = RestoreVolume {
        backup: args.backup.clone(),
        name: name.clone(),
        live: args.live,
        replicas: args.shape.replicas,
        stripes: args.shape.stripes,
        class: args.class,
        gateways: (!args.no_export).then_some(gateways),
        limit: args.job.limit,
    };
    let restoring = admin.restore_volume(request).await?;
    let backup = &restoring.backup.backup.name;
    let job = restoring.job.map(short_id);
    let source = format!("{}/{backup}", args.backup.repository);
    let waits = if args.live {
        args.wait
    } else {
        !args.job.no_wait
    };
    if waits {
        restoring.job.into_iter().for_each(announce);
        admin.wait_restored(&restoring).await?;
    }
    let after = admin.status().await?;
    let volume = find(&after, name)?;
    let maker = restoring.backup.backup.cluster;
    if maker != after.view.id {
        render::aside(format!(
            "backup {source} was made by another cluster, {maker}"
        ));
    }
    let mut result = status::volume_json(&after, volume);
    result["backup"] = json!(backup);
    result["job"] = json!(job);
    result["restored"] = json!(waits);
    render::result(&result);
    if waits || args.live {
        print_created(&after, volume);
    }
    if waits {
        render::line(format!("volume {name} is restored from {source}"));
    } else {
        render::line(format!(
            "volume {name} is being restored from {source}; `cluster status` shows the progress"
        ));
    }
    Ok(())
}
