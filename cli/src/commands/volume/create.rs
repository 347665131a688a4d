//! `cluster create-volume`.

use std::path::Path;
use std::sync::Arc;

use clap::{ArgAction, Args, ValueEnum};
use client_admin::admin::{Admin, CreateVolume};
use client_engine::crypt::VolumeKey;
use proto_base::limits::{MAX_MIRRORS, MAX_REPLICAS};
use proto_cluster::cluster::{ClusterStatus, VolumeInfo, VolumeSpec};

use super::gateways::{ExistingPartner, Gateways};
use super::show::print_target;
use crate::commands::repeat;
use crate::config::Cluster;
use crate::daemon::StopSignals;
use crate::failure::{Failure, Outcome};
use crate::keys::{self, LocalGateways, SecretArgs};
use crate::volume::find;
use crate::{render, size, status};

/// `on` or `off`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Switch {
    On,
    Off,
}

impl Switch {
    fn of(is_on: bool) -> Self {
        if is_on { Self::On } else { Self::Off }
    }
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
    /// Succeed if the volume already exists with the same parameters
    #[arg(long)]
    if_not_exists: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The flags that describe a new volume, apart from its name and size.
#[derive(Debug, Args)]
#[group(skip)]
pub(crate) struct Settings {
    /// Replicas per mirror, each on a different node
    #[arg(long, default_value_t = VolumeSpec::DEFAULT_REPLICAS, value_parser = clap::value_parser!(u32).range(1..=MAX_REPLICAS as i64))]
    replicas: u32,
    /// Mirrors in the stripe
    /// [default: one for each pool of a node, up to 5; more if the size needs them]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=MAX_MIRRORS as i64))]
    stripes: Option<u32>,
    /// Stripe unit: a power of two from 4KiB to 16MiB [default: 1MiB]
    #[arg(long, value_parser = size::parse_chunk)]
    chunk_size: Option<u32>,
    /// Block writes to a mirror that has fewer replicas in sync
    #[arg(long, default_value_t = VolumeSpec::DEFAULT_MIN_IN_SYNC, value_parser = clap::value_parser!(u32).range(1..=MAX_REPLICAS as i64))]
    min_in_sync: u32,
    /// Fail if nodes that are down would leave it with fewer replicas at first
    #[arg(long)]
    require_all_replicas: bool,
    /// off: every write is durable before it is acknowledged
    #[arg(long, value_enum, default_value_t = Switch::of(VolumeSpec::DEFAULT_WRITE_CACHE))]
    write_cache: Switch,
    #[command(flatten)]
    pub(super) gateways: Gateways,
    /// Do not export the volume
    #[arg(long, action = ArgAction::SetTrue, conflicts_with_all = ["gateway", "ha"])]
    no_export: bool,
    #[command(flatten)]
    pub options: super::options::Create,
}

/// When a new volume is exported.
#[derive(Clone, Copy)]
pub(crate) enum ExportTime {
    AtCreation,
    /// The caller exports the volume, from [`NewVolume::owner`].
    Later,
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
            let least = self.min_in_sync;
            let replicas = self.replicas;
            return Err(Failure::usage(format!(
                "--min-in-sync {least} is more than --replicas {replicas}"
            )));
        }
        proto_cluster::check::check_name("name", name)
            .map_err(|bad| Failure::usage(bad.to_string()))?;
        self.gateways.check(ExistingPartner::Keep)
    }

    fn admin(&self, cluster: &Cluster) -> Admin {
        cluster
            .admin()
            .requiring_all_replicas(self.require_all_replicas)
    }

    fn spec(&self, name: &str, size: u64) -> Outcome<VolumeSpec> {
        Ok(VolumeSpec {
            name: name.into(),
            size,
            replicas: self.replicas,
            stripes: self.stripes.unwrap_or(VolumeSpec::AUTO),
            chunk_size: self.chunk_size.unwrap_or(VolumeSpec::AUTO),
            min_in_sync: self.min_in_sync,
            write_cache: self.write_cache == Switch::On,
            export: None,
            options: self.options.options()?,
        })
    }

    pub(super) fn request(&self, name: &str, size: u64) -> Outcome<CreateVolume> {
        Ok(CreateVolume {
            spec: self
                .spec(name, size)
                .map_err(|failure| failure.while_doing(&format!("creating volume {name}")))?,
            gateways: (!self.no_export).then(|| self.gateways.request(ExistingPartner::Keep)),
            encrypted: self.options.encryption.is_wanted(),
        })
    }

    /// Creates the volume, and gives its key to this host's gateways.
    pub(crate) async fn create_volume(
        &self,
        cluster: &Cluster,
        name: &str,
        size: u64,
        export: ExportTime,
    ) -> Outcome<NewVolume> {
        self.create_requested(cluster, self.request(name, size)?, export)
            .await
    }

    /// Like [`Self::create_volume`], for a [`Self::request`] that the caller has changed.
    pub(super) async fn create_requested(
        &self,
        cluster: &Cluster,
        mut request: CreateVolume,
        export: ExportTime,
    ) -> Outcome<NewVolume> {
        let name = &request.spec.name.clone();
        let admin = self.admin(cluster);
        let encryption = &self.options.encryption;
        let attempt = |failure: Failure| failure.while_doing(&format!("creating volume {name}"));
        let local = LocalGateways::find(cluster, name).await;
        if let Some(gateways) = request.gateways.as_mut()
            && encryption.is_wanted()
        {
            // Only a gateway on this host can be given the key.
            gateways.preferred = local.names().into_iter().map(str::to_owned).collect();
        }
        let mut spec = admin.plan_volume(request).await?;
        let key = encryption.generate(&mut spec).await.map_err(attempt)?;
        let owner = match export {
            ExportTime::AtCreation => spec.export.clone(),
            ExportTime::Later => spec.export.take(),
        };
        let mut stop = StopSignals::catch()?;
        admin
            .create_volume(spec, Box::pin(async move { stop.next().await }))
            .await?;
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
/// If the cluster refuses, or too few nodes create their replicas, in which case the volume is
/// removed. If the gateway does not open the volume, the command fails but the volume remains.
pub async fn create(config: Option<&Path>, args: CreateArgs) -> Outcome {
    args.settings.check(&args.name)?;
    let cluster = Cluster::find(config)?;
    let admin = args.settings.admin(&cluster);
    let request = args.settings.request(&args.name, args.size)?;
    let create = async {
        args.settings
            .create_volume(&cluster, &args.name, args.size, ExportTime::AtCreation)
            .await
            .map(drop)
    };
    let find_existing = || admin.existing_volume(&request);
    let existing = repeat::create(args.if_not_exists, find_existing, create).await?;
    if let Some(volume) = &existing {
        adopt(&cluster, volume, &args.settings.options.encryption.secret).await?;
    }
    let after = admin.status().await?;
    let volume = find(&after, &args.name)?;
    if args.json {
        render::json(&created_json(&after, volume, existing.is_none()));
    } else {
        print_created(&after, volume);
    }
    Ok(())
}

/// Finishes a repeated request, whose first attempt may have ended before it gave this host's
/// gateways the key.
pub(super) async fn adopt(cluster: &Cluster, volume: &VolumeInfo, secret: &SecretArgs) -> Outcome {
    let name = &volume.name;
    let local = LocalGateways::find(cluster, name).await;
    local.check_record(volume)?;
    if secret.is_given() {
        let opened = keys::open(name, &volume.options.encryption, secret).await;
        let opened = opened.map_err(|failure| failure.and("; the volume already exists"))?;
        local.unlock(volume, &opened.key, false).await?;
        keys::wait_unlocked(cluster, name, &local).await?;
    }
    repeat::note_existing(&format!("volume {name}"));
    Ok(())
}

pub(super) fn created_json(
    status: &ClusterStatus,
    volume: &VolumeInfo,
    created: bool,
) -> serde_json::Value {
    let mut value = status::volume_json(status, volume);
    value["created"] = created.into();
    value
}

pub(crate) fn print_created(status: &ClusterStatus, volume: &VolumeInfo) {
    let mirrors = volume.stripes();
    let replicas = volume.replicas;
    let stripe = if mirrors == 1 { "mirror" } else { "mirrors" };
    let copies = if replicas == 1 { "replica" } else { "replicas" };
    let encrypted = if volume.options.encryption.is_encrypted() {
        ", encrypted"
    } else {
        ""
    };
    let name = &volume.name;
    let size = size::show_exactly(volume.size);
    render::line(format!(
        "volume {name}: {size}, {mirrors} {stripe} of {replicas} {copies}{encrypted}"
    ));
    if let Some(mixture) = status.view.pool_classes().mixture(volume) {
        render::aside(format!(
            "volume {name} is on pools of several classes: {mixture}"
        ));
    }
    for pool in status
        .view
        .pools
        .iter()
        .filter(|pool| pool.has_failing_disk())
    {
        let mut replicas = volume.mirrors.iter().flat_map(|mirror| &mirror.replicas);
        if let Some(replica) = replicas.find(|it| it.node == pool.node && it.pool == pool.name) {
            let place = status::place(&status.view, replica);
            render::aside(format!(
                "warning: volume {name} uses {place}, whose disk is failing; see `cluster status`"
            ));
        }
    }
    if volume.export.is_some() {
        print_target(status, volume);
    } else {
        render::aside(format!("not served yet: `cluster export-volume {name}`"));
    }
}
