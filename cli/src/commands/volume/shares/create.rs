//! `cluster create-share`.

use std::path::Path;

use clap::{Arg, Args};
use cli_base::status::shares;
use cli_setup::firewall;
use client_admin::admin::{
    Admin, CreateVolume, Differences, GatewayRequest, PartnerRequest, Result, ShareVolume,
};
use futures::FutureExt;
use futures::future::BoxFuture;
use proto_cluster::cluster::{
    ClusterStatus, IpNet, NFS_PORT, OptionsChange, Protocol, ShareChange, VolumeInfo,
};

use super::{check_distinct, network, requirements};
use crate::commands::repeat;
use crate::commands::volume::create::adopt;
use crate::commands::volume::export::{FloatingIp, floating_ip};
use crate::commands::volume::{ExistingPartner, ExportTime, Settings, print_created};
use crate::config::Cluster;
use crate::daemon::StopSignals;
use crate::failure::{ErrorKind, Failure, Outcome};
use crate::keys::LocalGateways;
use crate::volume::find;
use crate::{render, size};

#[derive(Debug, Args)]
#[command(mut_args(adapt))]
pub(crate) struct CreateArgs {
    /// The share's name: letters, digits, '.' and '-'
    name: String,
    /// The volume's size, such as 75G or 1.5T (binary), 500GB (decimal), or bytes
    #[arg(long, value_parser = size::parse_blocks, required_unless_present = "existing")]
    size: Option<u64>,
    /// An unused address that clients mount, and that moves with the server; with `none`, they
    /// mount the owner's host
    #[arg(long, value_name = "ADDR/PREFIX", value_parser = floating_ip)]
    floating_ip: FloatingIp,
    /// An address or a network that may mount it; may be repeated [default: none]
    #[arg(long, value_name = "NET", value_delimiter = ',', value_parser = network)]
    allow: Vec<IpNet>,
    /// Like --allow, for clients that may only read
    #[arg(long, value_name = "NET", value_delimiter = ',', value_parser = network)]
    allow_read_only: Vec<IpNet>,
    /// Admit clients from unprivileged ports, as behind NAT; any user there can then act as any
    /// other
    #[arg(long)]
    any_port: bool,
    /// Look up each user's groups on the server, for users in more than 16 groups
    #[arg(long)]
    manage_gids: bool,
    /// Let a client's root keep its rights, instead of squashing it to `nobody`
    #[arg(long)]
    trust_root: bool,
    /// Share a volume that holds a share's files: a clone, a restored backup or an undeleted share
    #[arg(long)]
    existing: bool,
    /// Use one gateway instead of two, so that the share cannot fail over
    #[arg(long, conflicts_with = "ha")]
    no_ha: bool,
    #[command(flatten)]
    settings: Settings,
    /// Succeed if the share already exists with the same parameters
    #[arg(long)]
    if_not_exists: bool,
}

/// Hides the flags of `create-volume` that a share has no use for. Those that describe a new volume
/// conflict with `--existing`.
fn adapt(arg: Arg) -> Arg {
    let id = arg.get_id().to_string();
    match id.as_str() {
        "name" | "floating_ip" | "existing" | "no_ha" | "gateway" | "if_not_exists" => arg,
        "allow" | "allow_read_only" | "any_port" | "manage_gids" | "trust_root" => arg,
        "read_only" => arg.help("Refuse writes from every client"),
        "ha" => arg.hide(true),
        "protocol" => arg
            .default_value("nvme")
            .hide(true)
            .conflicts_with("existing"),
        "no_export" | "initiator_timeout" | "block_size" => {
            arg.hide(true).conflicts_with("existing")
        }
        _ => arg.conflicts_with("existing"),
    }
}

impl CreateArgs {
    fn gateways(&self) -> Outcome<GatewayRequest> {
        let existing = if self.no_ha {
            ExistingPartner::Drop
        } else {
            ExistingPartner::Keep
        };
        self.settings.gateways.check(existing)?;
        let mut request = self.settings.gateways.request(existing);
        if request.partner == PartnerRequest::Keep {
            request.partner = PartnerRequest::Any;
        }
        Ok(request)
    }

    /// A flag that is left out keeps the setting of an undeleted share.
    fn share(&self) -> ShareChange {
        ShareChange {
            is_shared: Some(true),
            allow: self.allow.iter().copied().collect(),
            allow_read_only: self.allow_read_only.iter().copied().collect(),
            trust_root: self.trust_root.then_some(true),
            read_only: self
                .settings
                .options
                .scsi
                .options()
                .read_only
                .then_some(true),
            any_port: self.any_port.then_some(true),
            manage_gids: self.manage_gids.then_some(true),
            ..ShareChange::default()
        }
    }

    fn new_volume(&self, size: u64) -> Outcome<CreateVolume> {
        let mut request = self.settings.request(&self.name, size)?;
        let options = &mut request.spec.options;
        for (flag, is_given) in [
            ("--no-export", request.gateways.is_none()),
            ("--protocol", options.protocol != Protocol::Nvme),
            (
                "--initiator-timeout",
                options.failover.initiator_timeout_secs.is_some(),
            ),
        ] {
            if is_given {
                return Err(Failure::usage(format!("{flag} does not apply to a share"))
                    .next("leave it out"));
            }
        }
        options.failover.floating_ip = self.floating_ip.0;
        // The server must still write to the volume.
        options.scsi.read_only = false;
        *options = options.changed(&OptionsChange {
            share: self.share(),
            ..OptionsChange::default()
        });
        request.gateways = Some(self.gateways()?);
        Ok(request)
    }
}

/// Returns once the share is served.
pub(super) async fn run(config: Option<&Path>, args: CreateArgs) -> Outcome {
    let name = &args.name;
    args.settings.check(name)?;
    check_distinct(&[
        ("--allow", &args.allow),
        ("--allow-read-only", &args.allow_read_only),
    ])?;
    let new_volume = match args.size {
        Some(size) if !args.existing => Some(args.new_volume(size)?),
        _ => None,
    };
    let cluster = Cluster::find(config)?;
    let local = LocalGateways::find(&cluster, name).await;
    let admin = cluster.admin();
    let gateways = args.gateways()?;
    let mut served = None;
    let creation = async {
        served = Some(match new_volume.clone() {
            Some(request) => create(&cluster, &args, &local, request).await?,
            None => share_existing(&cluster, &args, &local).await?,
        });
        Ok(())
    };
    let find_existing = || existing(&admin, &args, &gateways, new_volume.as_ref()).boxed();
    let existing = repeat::create(args.if_not_exists, find_existing, creation).await?;
    let status = match &existing {
        Some(volume) => {
            adopt(&cluster, volume, &args.settings.options.encryption.secret).await?;
            admin.wait_share_served(volume.id).await?
        }
        None => served.expect("the share was created"),
    };
    let volume = find(&status, name)?;
    let mut result = shares::as_json(&status, volume);
    result["created"] = existing.is_none().into();
    render::result(&result);
    print_created(&status, volume);
    if volume.share().is_some_and(|share| !share.trust_root) {
        render::aside(format!(
            "root is squashed: a client's root acts as `nobody`, so it cannot set owners; to trust it, run \
             `cluster set-share {name} --trust-root on`"
        ));
    }
    if let Some(share) = volume.share()
        && local.names().into_iter().any(|it| volume.is_served_by(it))
    {
        let port = args.floating_ip.0.map_or(share.port, |_| NFS_PORT);
        firewall::warn_if_closed(&[port]).await;
    }
    Ok(())
}

/// The share that the arguments describe, or `None` if it has yet to be created or shared.
async fn existing(
    admin: &Admin,
    args: &CreateArgs,
    gateways: &GatewayRequest,
    new_volume: Option<&CreateVolume>,
) -> Result<Option<VolumeInfo>> {
    let status = admin.volume_status(&args.name).await?;
    let Some(volume) = status.view.volume_named(&args.name) else {
        return Ok(None);
    };
    let object = format!("volume {}", volume.name);
    let mut differences = Differences::default();
    if let Some(request) = new_volume {
        // An orchestrator changes the list as its clients come and go, so the operation ignores it.
        if let Some((found, wanted)) = volume.share().zip(request.spec.options.share.as_ref()) {
            differences.require(found.allow == wanted.allow, "it admits other networks");
        }
        differences.refuse(&object)?;
        return admin.existing_volume(request).await;
    }
    if volume.share().is_none() || volume.export.is_none() {
        return Ok(None);
    }
    let mut wanted = volume.options.changed(&OptionsChange {
        share: args.share(),
        ..OptionsChange::default()
    });
    wanted.failover.floating_ip = args.floating_ip.0;
    for difference in volume.options.differences(&wanted) {
        differences.require(false, &difference);
    }
    differences.gateways(volume, Some(gateways));
    differences.refuse(&object)?;
    Ok(Some(volume.clone()))
}

async fn create(
    cluster: &Cluster,
    args: &CreateArgs,
    local: &LocalGateways,
    request: CreateVolume,
) -> Outcome<ClusterStatus> {
    let name = &args.name;
    let admin = cluster.admin();
    if admin
        .volume_status(name)
        .await?
        .view
        .volume_named(name)
        .is_some()
    {
        return Err(Failure::new(format!("volume {name} already exists"))
            .of_kind(ErrorKind::AlreadyExists)
            .next("choose another name; if it holds a share's files, give --existing instead of --size"));
    }
    // The creation reports every other refusal itself.
    if let Err(error) = admin.plan_volume(request.clone()).await
        && requirements::is_lacking(&error)
    {
        return Err(requirements::explain(&admin, name, &args.gateways()?, local, error).await);
    }
    args.settings
        .create_requested(cluster, request, ExportTime::AtCreation)
        .await?;
    let volume = admin.volume(name).await?;
    let status = admin.finish_new_share(&volume, interrupt()?).await?;
    Ok(status)
}

async fn share_existing(
    cluster: &Cluster,
    args: &CreateArgs,
    local: &LocalGateways,
) -> Outcome<ClusterStatus> {
    let admin = cluster.admin();
    let mut gateways = args.gateways()?;
    if admin
        .volume(&args.name)
        .await?
        .options
        .encryption
        .is_encrypted()
    {
        // `unlock-volume` gives the key only to the gateways on this host.
        gateways.preferred = local.names().into_iter().map(str::to_owned).collect();
    }
    let request = ShareVolume {
        volume: args.name.clone(),
        gateways: gateways.clone(),
        floating_ip: args.floating_ip.0,
        settings: args.share(),
    };
    match admin.share_volume(request, interrupt()?).await {
        Ok(status) => Ok(status),
        Err(error) => Err(requirements::explain(&admin, &args.name, &gateways, local, error).await),
    }
}

fn interrupt<'a>() -> Outcome<BoxFuture<'a, &'a str>> {
    let mut stop = StopSignals::catch()?;
    Ok(Box::pin(async move { stop.next().await }))
}
