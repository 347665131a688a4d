//! `cluster create-volume`.

use std::path::Path;

use clap::{ArgAction, Args, ValueEnum};
use proto::cluster::VolumeSpec;
use proto::limits::{MAX_MIRRORS, MAX_REPLICAS};

use super::gateways::Gateways;
use super::show::print_target;
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::status::pools;
use crate::volume::{find, make};
use crate::{gateway, render, size, status};

/// `on` or `off`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Switch {
    On,
    Off,
}

/// `cluster create-volume`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// The volume's name: letters, digits, '.' and '-'
    name: String,
    /// The volume's size, such as 75G or 1.5T (binary), 500GB (decimal), or bytes
    #[arg(long, value_parser = size::parse_blocks)]
    size: u64,
    /// Replicas per mirror, each on a different node
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=MAX_REPLICAS as i64))]
    replicas: u32,
    /// Mirrors in the stripe
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=MAX_MIRRORS as i64))]
    stripes: u32,
    /// Stripe unit: a power of two from 4KiB to 16MiB
    #[arg(long, default_value = "256KiB", value_parser = size::parse_chunk)]
    chunk_size: u32,
    /// Block writes to a mirror that has fewer replicas in sync
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=MAX_REPLICAS as i64))]
    min_in_sync: u32,
    /// off: every write is durable before it is acknowledged
    #[arg(long, value_enum, default_value = "on")]
    write_cache: Switch,
    #[command(flatten)]
    gateways: Gateways,
    /// Do not export the volume
    #[arg(long, action = ArgAction::SetTrue, conflicts_with_all = ["gateway", "ha"])]
    no_export: bool,
    #[command(flatten)]
    options: super::options::Create,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

fn spec(args: &CreateArgs, export: Option<String>) -> VolumeSpec {
    VolumeSpec {
        name: args.name.clone(),
        size: args.size,
        replicas: args.replicas,
        stripes: args.stripes,
        chunk_size: args.chunk_size,
        min_in_sync: args.min_in_sync,
        write_cache: args.write_cache == Switch::On,
        export,
        options: Default::default(),
    }
}

/// `cluster create-volume`: returns once the volume is served.
///
/// # Errors
/// If the cluster refuses, or nodes do not create their replicas, in which case the volume is removed. If the gateway
/// does not open the volume, the command fails but the volume remains.
pub async fn create(config: Option<&Path>, args: CreateArgs) -> Outcome {
    if args.min_in_sync > args.replicas {
        return Err(Failure::usage(format!(
            "--min-in-sync {} is more than --replicas {}",
            args.min_in_sync, args.replicas
        )));
    }
    proto::convert::check_name("name", &args.name).map_err(|bad| Failure::usage(bad.to_string()))?;
    args.gateways.check(false)?;
    let cluster = Cluster::find(config)?;
    let attempt = format!("creating volume {}", args.name);
    let before = gateway::status_with_gateways(&cluster).await.map_err(|failure| failure.while_doing(&attempt))?;
    let export = match args.no_export {
        true => None,
        false => Some(args.gateways.owner(&before, None).map_err(|failure| failure.while_doing(&attempt))?),
    };
    // A refusal for lack of space does not say why a pool has none.
    let closed = before.view.pools.iter().filter(|pool| pools::is_closed(&before.view, pool));
    let problems = closed.flat_map(|pool| pools::problems(&before.view, pool));
    let problems: String = problems.map(|problem| format!("\n  - {problem}")).collect();
    let mut spec = spec(&args, export.clone());
    if let Some(owner) = &export {
        let partner = args.gateways.partner(&before, owner, None);
        spec.options.failover.partner = partner.map_err(|failure| failure.while_doing(&attempt))?;
    }
    spec.options = args.options.options(&before, &spec).map_err(|failure| failure.while_doing(&attempt))?;
    make(&cluster, spec).await.map_err(|failure| failure.and(&problems))?;
    let after = cluster.status(false).await?;
    let volume = find(&after, &args.name)?;
    if args.json {
        render::json(&status::volume_json(&after, volume));
        return Ok(());
    }
    let (mirrors, replicas) = (volume.stripes(), volume.replicas);
    let copies = if replicas == 1 { "replica" } else { "replicas" };
    render::line(format!(
        "volume {}: {}, {mirrors} mirrors of {replicas} {copies}",
        volume.name,
        size::show_exactly(volume.size)
    ));
    if export.is_some() {
        print_target(&after, volume);
    } else {
        eprintln!("not served yet: `cluster export-volume {}`", volume.name);
    }
    Ok(())
}
