//! `cluster clone-volume` and `flatten-volume`.

use std::io::IsTerminal;
use std::path::Path;

use clap::{ArgGroup, Args};
use client_admin::admin::{Change, CloneVolume, SnapshotName};
use proto_base::limits::{MAX_MIRRORS, MAX_REPLICAS};
use proto_cluster::cluster::{CloneSpec, OptionsChange, Protocol};
use serde_json::json;

use super::create::{Switch, adopt, created_json, print_created};
use super::gateways::{ExistingPartner, Gateways};
use super::options::protocol;
use crate::commands::{labels, repeat};
use crate::config::Cluster;
use crate::daemon::StopSignals;
use crate::failure::{Failure, Outcome};
use crate::keys::{self, LocalGateways, SecretArgs};
use crate::volume::find;
use crate::{render, size};

/// `cluster clone-volume`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("setting").multiple(true)))]
pub struct CloneArgs {
    /// The snapshot to start from
    #[arg(value_name = "VOLUME@NAME")]
    origin: SnapshotName,
    /// The new volume's name
    #[arg(value_name = "CLONE")]
    name: String,
    /// The clone's size [default and minimum: that of the snapshot]
    #[arg(long, value_parser = size::parse_blocks)]
    size: Option<u64>,
    /// Replicas per mirror [default: as in the origin]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=MAX_REPLICAS as i64))]
    replicas: Option<u32>,
    /// Mirrors in the stripe [default: as few as can hold the size]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=MAX_MIRRORS as i64))]
    stripes: Option<u32>,
    /// Stripe unit: a power of two from 4KiB to 16MiB [default: as in the origin]
    #[arg(long, value_parser = size::parse_chunk)]
    chunk_size: Option<u32>,
    /// Block writes to a mirror that has fewer replicas in sync [default: as in the origin]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=MAX_REPLICAS as i64))]
    min_in_sync: Option<u32>,
    /// Fail if nodes that are down would leave it with fewer replicas at first
    #[arg(long)]
    require_all_replicas: bool,
    /// off: every write is durable before it is acknowledged [default: as in the origin]
    #[arg(long, value_enum)]
    write_cache: Option<Switch>,
    /// How hosts reach it: iSCSI or NVMe/TCP [default: as in the origin]
    #[arg(long, value_parser = protocol::parser())]
    protocol: Option<Protocol>,
    #[command(flatten)]
    gateways: Gateways,
    /// Do not export the clone
    #[arg(long, conflicts_with_all = ["gateway", "ha"])]
    no_export: bool,
    #[command(flatten)]
    options: super::options::Set,
    #[command(flatten)]
    labels: labels::New,
    #[command(flatten)]
    secret: SecretArgs,
    /// Succeed if the clone already exists with the same origin and parameters
    #[arg(long)]
    if_not_exists: bool,
}

/// `cluster flatten-volume`.
#[derive(Debug, Args)]
pub struct FlattenArgs {
    /// The clone
    #[arg(value_name = "CLONE")]
    name: String,
    /// Return at once; `cluster show-volume` shows the origin until the copy is complete
    #[arg(long)]
    no_wait: bool,
}

impl CloneArgs {
    fn spec(&self) -> CloneSpec {
        let Self {
            size,
            replicas,
            stripes,
            chunk_size,
            min_in_sync,
            ..
        } = *self;
        let write_cache = self.write_cache.map(|switch| switch == Switch::On);
        CloneSpec {
            name: self.name.clone(),
            size,
            replicas,
            stripes,
            chunk_size,
            min_in_sync,
            write_cache,
            // `plan_clone` fills these in.
            export: None,
            options: OptionsChange::default(),
        }
    }
}

/// `cluster clone-volume`: returns once the clone is served.
///
/// # Errors
/// As for `create-volume`, or if the snapshot does not exist or is larger.
pub async fn clone(config: Option<&Path>, args: CloneArgs) -> Outcome {
    let name = &args.name;
    proto_cluster::check::check_name("name", name)
        .map_err(|bad| Failure::usage(bad.to_string()))?;
    args.gateways.check(ExistingPartner::Keep)?;
    let labels = args.labels.labels()?;
    let cluster = Cluster::find(config)?;
    let admin = cluster
        .admin()
        .requiring_all_replicas(args.require_all_replicas);
    let origin = admin.volume(&args.origin.volume).await?;
    let slots = &origin.options.encryption;
    let local = LocalGateways::find(&cluster, name).await;
    let mut gateways = args.gateways.request(ExistingPartner::Keep);
    if slots.is_encrypted() {
        // Only a gateway on this host can be given the key.
        gateways.preferred = local.names().into_iter().map(str::to_owned).collect();
    }
    let can_ask =
        !args.no_export && !gateways.preferred.is_empty() && std::io::stdin().is_terminal();
    let mut options = args.options.change(&origin)?;
    options.labels.set = labels;
    options.protocol = args
        .protocol
        .filter(|protocol| *protocol != origin.protocol());
    let gateways = (!args.no_export).then_some(gateways);
    let request = CloneVolume {
        origin: args.origin.clone(),
        spec: args.spec(),
        gateways,
        options,
    };
    let create = async {
        let plan = admin.plan_clone(request.clone()).await?;
        let mut key = None;
        if args.secret.is_given() || can_ask {
            key = Some(keys::open(&origin.name, slots, &args.secret).await?.key);
        }
        let mut stop = StopSignals::catch()?;
        admin
            .clone_volume(plan, Box::pin(async move { stop.next().await }))
            .await?;
        if let Some(key) = &key {
            local.unlock(&admin.volume(name).await?, key, false).await?;
            keys::wait_unlocked(&cluster, name, &local).await?;
        }
        Ok::<(), Failure>(())
    };
    let find_existing = || admin.existing_clone(&request);
    let existing = repeat::create(args.if_not_exists, find_existing, create).await?;
    if let Some(clone) = &existing {
        adopt(&cluster, clone, &args.secret).await?;
    }
    let after = admin.status().await?;
    let clone = find(&after, name)?;
    render::result(&created_json(&after, clone, existing.is_none()));
    print_created(&after, clone);
    if origin.share().is_some() {
        let hint = super::shares::sharing_hint(name);
        render::aside(format!("unlike its origin, {name} is not a share; {hint}"));
    }
    if origin.access.restricted && !clone.access.restricted {
        render::aside(format!(
            "warning: unlike its origin, {name} admits any initiator; see `cluster allow-initiator`"
        ));
    }
    Ok(())
}

/// `cluster flatten-volume`.
///
/// # Errors
/// If the volume is no clone, or its pools have no room for the copy.
pub async fn flatten(config: Option<&Path>, args: FlattenArgs) -> Outcome {
    let admin = Cluster::find(config)?.admin();
    let name = &args.name;
    let clone = admin.flatten_volume(name).await?;
    render::result(&json!({"volume": name, "state": "started"}));
    if args.no_wait {
        render::line(format!(
            "volume {name} is being flattened, for as long as a gateway runs"
        ));
        return Ok(());
    }
    admin.wait_applied(Change::Flattened(&clone)).await?;
    render::result(&json!({"volume": name, "state": "complete"}));
    render::line(format!("volume {name} no longer depends on its origin"));
    Ok(())
}
