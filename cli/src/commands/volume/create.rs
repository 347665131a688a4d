//! `cluster create-volume`.

use std::path::Path;
use std::sync::Arc;

use clap::{ArgAction, Args, ValueEnum};
use client::admin::CreateVolume;
use client::crypt::VolumeKey;
use proto::cluster::{ClusterStatus, VolumeInfo, VolumeSpec};
use proto::limits::{MAX_MIRRORS, MAX_REPLICAS};

use super::gateways::Gateways;
use super::show::print_target;
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::keys::{self, LocalGateways};
use crate::volume::{find, make};
use crate::{render, size, status};

/// `on` or `off`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Switch {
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
    #[command(flatten)]
    settings: Settings,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The flags that describe a new volume, apart from its name and size.
#[derive(Debug, Args)]
#[group(skip)]
pub(crate) struct Settings {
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
    pub options: super::options::Create,
}

/// A volume that has just been created.
pub(crate) struct NewVolume {
    /// The gateway that was chosen for it.
    pub owner: Option<String>,
    pub key: Option<Arc<VolumeKey>>,
}

impl Settings {
    /// Checks what needs no cluster.
    pub(crate) fn check(&self, name: &str) -> Outcome {
        if self.min_in_sync > self.replicas {
            let (least, replicas) = (self.min_in_sync, self.replicas);
            return Err(Failure::usage(format!("--min-in-sync {least} is more than --replicas {replicas}")));
        }
        proto::convert::check_name("name", name).map_err(|bad| Failure::usage(bad.to_string()))?;
        self.gateways.check(false)
    }

    fn spec(&self, name: &str, size: u64) -> Outcome<VolumeSpec> {
        Ok(VolumeSpec {
            name: name.into(),
            size,
            replicas: self.replicas,
            stripes: self.stripes,
            chunk_size: self.chunk_size,
            min_in_sync: self.min_in_sync,
            write_cache: self.write_cache == Switch::On,
            export: None,
            options: self.options.options()?,
        })
    }

    /// Creates the volume, and gives its key to this host's gateways. Unless `export` is set, the caller exports it.
    pub(crate) async fn make(&self, cluster: &Cluster, name: &str, size: u64, export: bool) -> Outcome<NewVolume> {
        let (admin, encryption) = (cluster.admin(), &self.options.encryption);
        let attempt = |failure: Failure| failure.while_doing(&format!("creating volume {name}"));
        let local = LocalGateways::find(cluster, name).await;
        let mut gateways = self.gateways.request(false);
        if encryption.is_wanted() {
            // Only a gateway on this host can be given the key.
            gateways.preferred = local.names().into_iter().map(str::to_owned).collect();
        }
        let request = CreateVolume {
            spec: self.spec(name, size).map_err(attempt)?,
            gateways: (!self.no_export).then_some(gateways),
            encrypted: encryption.is_wanted(),
        };
        let mut spec = admin.plan_volume(request).await?;
        let key = encryption.generate(&mut spec).await.map_err(attempt)?;
        let owner = if export { spec.export.clone() } else { spec.export.take() };
        make(cluster, spec).await?;
        if let Some(key) = &key {
            local.unlock(&admin.volume(name).await?, key, true).await?;
            keys::wait_unlocked(cluster, name, &local).await?;
        }
        Ok(NewVolume { owner, key })
    }
}

/// `cluster create-volume`: returns once the volume is served.
///
/// # Errors
/// If the cluster refuses, or nodes do not create their replicas, in which case the volume is removed. If the gateway
/// does not open the volume, the command fails but the volume remains.
pub async fn create(config: Option<&Path>, args: CreateArgs) -> Outcome {
    args.settings.check(&args.name)?;
    let cluster = Cluster::find(config)?;
    args.settings.make(&cluster, &args.name, args.size, true).await?;
    let after = cluster.admin().status().await?;
    let volume = find(&after, &args.name)?;
    if args.json {
        render::json(&status::volume_json(&after, volume));
    } else {
        print_created(&after, volume);
    }
    Ok(())
}

pub(crate) fn print_created(status: &ClusterStatus, volume: &VolumeInfo) {
    let (mirrors, replicas) = (volume.stripes(), volume.replicas);
    let copies = if replicas == 1 { "replica" } else { "replicas" };
    let encrypted = if volume.options.encryption.is_encrypted() { ", encrypted" } else { "" };
    let (name, size) = (&volume.name, size::show_exactly(volume.size));
    render::line(format!("volume {name}: {size}, {mirrors} mirrors of {replicas} {copies}{encrypted}"));
    if volume.export.is_some() {
        print_target(status, volume);
    } else {
        render::aside(format!("not served yet: `cluster export-volume {name}`"));
    }
}
