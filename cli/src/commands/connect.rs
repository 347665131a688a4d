//! `cluster connect-volume` and `disconnect-volume`: a volume as a disk of this host.
//!
//! The only persistent state is open-iscsi's node record and the enabled `md99-volume@NAME.service`. Disconnecting, and
//! logging in at boot, therefore need no answer from the cluster.

mod credentials;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};
use client::initiator::{Error, Options, Session};
use client::iscsi::{IQN_PREFIX, login};
use proto::cluster::{GatewayInfo, IqnPrefix, VolumeInfo};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::config::{Cluster, ClusterConfig, DEFAULT_PATH};
use crate::failure::{Failure, Outcome};
use crate::host::disk::{self, Disk, KernelSession};
use crate::host::iscsiadm::{Iscsiadm, Startup};
use crate::host::node_record;
use crate::host::systemctl::VolumeUnit;
use crate::render;

/// Limit for one test login to the portal.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit for a gateway that is still opening the volume. It may have to wait for an older lease to expire.
const OPEN_TIMEOUT: Duration = Duration::from_secs(40);
/// Limit for the kernel to scan the disk, and again for udev to link it.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Pause between login attempts at boot.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// `cluster connect-volume`.
#[derive(Debug, Args)]
pub struct ConnectArgs {
    /// The volume
    #[arg(value_parser = volume_name)]
    name: String,
    #[command(flatten)]
    secrets: credentials::SecretArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// `cluster disconnect-volume`.
#[derive(Debug, Args)]
pub struct DisconnectArgs {
    /// The volume, or its IQN
    #[arg(value_parser = volume_or_iqn)]
    name: String,
}

/// `cluster volume-session`, which `md99-volume@.service` runs.
#[derive(Debug, Args)]
pub struct SessionArgs {
    action: Action,
    #[arg(value_parser = volume_or_iqn)]
    name: String,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Action {
    /// Log in with the existing node record, retrying until the volume is served
    Login,
    /// Log out unless the device is in use, and keep the node record
    Logout,
}

fn volume_name(text: &str) -> Result<String, String> {
    proto::convert::check_name("name", text).map(|()| text.to_owned()).map_err(|bad| bad.to_string())
}

fn volume_or_iqn(text: &str) -> Result<String, String> {
    match text.rsplit_once(':') {
        Some((prefix, name)) => Ok(prefix.parse::<IqnPrefix>()?.iqn(&volume_name(name)?)),
        None => volume_name(text),
    }
}

fn target_name(volume_or_iqn: &str, prefix: &IqnPrefix) -> String {
    if volume_or_iqn.contains(':') { volume_or_iqn.to_owned() } else { prefix.iqn(volume_or_iqn) }
}

/// The instance of `md99-volume@.service` for a target: the volume's name under the default prefix, and otherwise the
/// whole IQN. A host can thus connect equally named volumes of several clusters.
fn instance(iqn: &str) -> &str {
    iqn.strip_prefix(IQN_PREFIX).filter(|name| !name.contains(':')).unwrap_or(iqn)
}

/// `cluster connect-volume`. Repeating it changes nothing.
///
/// # Errors
/// Without root or open-iscsi, if the volume is not served to this host, or if another target has taken its name here.
pub async fn connect(config: Option<&Path>, args: ConnectArgs) -> Outcome {
    let name = &args.name;
    // Check this host before contacting the cluster.
    Iscsiadm::for_target(String::new())?;
    let cluster = Cluster::find(config)?;
    let status = cluster.status(true).await?;
    let iqn = status.view.iqn(name);
    let iscsiadm = Iscsiadm::for_target(iqn.clone())?;
    let volume = status.view.volume_named(name).ok_or_else(|| {
        Failure::new(format!("there is no volume {name}")).next("`cluster list-volumes` lists the volumes")
    })?;
    let gateway = volume.export.as_ref().and_then(|gateway| status.view.gateway(gateway)).ok_or_else(|| {
        Failure::new(format!("volume {name} is not exported")).next(format!("run `cluster export-volume {name}`"))
    })?;
    let (sessions, recorded) = (KernelSession::all(&iqn), node_record::credentials(&iqn));
    let mut probe = Options { initiator: "iqn.2026-11.io.md99:connect-volume".into(), ..Options::new(&iqn) };
    if volume.access.restricted || args.secrets.chap_secret_file.is_some() {
        probe.initiator = iscsiadm.initiator_name().await?;
        let chosen =
            credentials::choose(&cluster, volume, &probe.initiator, &args.secrets, &recorded, !sessions.is_empty());
        probe.chap = chosen.await?;
    }
    let portal = find_portal(volume, gateway, &probe).await?;
    for session in &sessions {
        check_reusable(session, volume, portal)?;
    }

    let unit = VolumeUnit::find(instance(&iqn)).await?;
    iscsiadm.set_record(portal, if unit.is_some() { Startup::Manual } else { Startup::Automatic }).await?;
    node_record::set_credentials(&iqn, probe.chap.as_ref())?;
    if !sessions.is_empty() && probe.chap.as_ref().is_some_and(|chap| !recorded.contains(chap)) {
        render::aside(format!(
            "warning: the running session lacks the new credentials, so it cannot reconnect; run `cluster \
             disconnect-volume {name}` and repeat this command as soon as the disk can be released"
        ));
    }
    let disk = log_in(&iscsiadm, name).await?;
    let device = device_path(&disk).await?;
    match &unit {
        Some(unit) => unit.enable().await?,
        None => eprintln!(
            "warning: md99-volume@.service is not available; after a reboot, open-iscsi tries to log in only briefly \
             and with the kernel's default command timeout"
        ),
    }

    if args.json {
        let unit = unit.as_ref().map(VolumeUnit::name);
        render::json(&json!({
            "volume": name, "device": device, "kernel_device": disk.node(), "iqn": iqn, "portal": portal, "unit": unit,
        }));
    } else {
        render::line(device.display());
    }
    Ok(())
}

/// `cluster disconnect-volume`. Repeating it changes nothing.
///
/// # Errors
/// Without root or open-iscsi, or if the device is in use.
pub async fn disconnect(config: Option<&Path>, args: DisconnectArgs) -> Outcome {
    let name = &args.name;
    let cluster = ClusterConfig::load(config.unwrap_or(Path::new(DEFAULT_PATH))).ok();
    let iqn = target_name(name, &cluster.and_then(|cluster| cluster.iqn_prefix).unwrap_or_default());
    let iscsiadm = Iscsiadm::for_target(iqn.clone())?;
    let was_connected = !KernelSession::all(&iqn).is_empty() || !iscsiadm.records().await?.is_empty();
    // Log out first: stopping the unit would unmount a device that this command must refuse.
    log_out(&iscsiadm, name).await?;
    if let Some(unit) = VolumeUnit::find(instance(&iqn)).await? {
        unit.disable().await?;
        // The unit may have been retrying, and succeeded just now.
        log_out(&iscsiadm, name).await?;
        let fstab = std::fs::read_to_string("/etc/fstab").unwrap_or_default();
        if fstab.lines().any(|line| !line.trim_start().starts_with('#') && line.contains(unit.name())) {
            eprintln!("warning: /etc/fstab still has a line for volume {name}");
        }
    }
    iscsiadm.delete_records().await?;
    eprintln!("volume {name} {}", if was_connected { "is disconnected" } else { "was not connected to this host" });
    Ok(())
}

/// `cluster volume-session`.
///
/// # Errors
/// For a login, if the volume was never connected. For a logout, if the device is in use.
pub async fn session(args: SessionArgs) -> Outcome {
    let name = &args.name;
    let iscsiadm = Iscsiadm::for_target(target_name(name, &IqnPrefix::default()))?;
    match args.action {
        Action::Login => log_in_when_served(&iscsiadm, name).await,
        Action::Logout => log_out(&iscsiadm, name).await,
    }
}

/// The servers may boot long after this host, so only stopping the unit ends the attempts.
async fn log_in_when_served(iscsiadm: &Iscsiadm, name: &str) -> Outcome {
    if iscsiadm.records().await?.is_empty() {
        return Err(Failure::new(format!("volume {name} is not connected to this host"))
            .next(format!("run `cluster connect-volume {name}`")));
    }
    let mut reported = String::new();
    while let Err(failure) = log_in(iscsiadm, name).await {
        if reported != failure.to_string() {
            reported = failure.to_string();
            eprintln!("waiting for volume {name}: {reported}");
        }
        sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

async fn log_in(iscsiadm: &Iscsiadm, name: &str) -> Outcome<Disk> {
    iscsiadm.login().await?;
    let scanned =
        || KernelSession::all(iscsiadm.iqn()).into_iter().find_map(|session| Some((session.disk()?, session)));
    let (disk, session) = wait_for(scanned).await.ok_or_else(|| {
        Failure::new(format!("logged in to volume {name}, but the kernel found no disk"))
            .next("see `dmesg` and `cluster status`")
    })?;
    session.queue_during_outages(&disk)?;
    Ok(disk)
}

async fn log_out(iscsiadm: &Iscsiadm, name: &str) -> Outcome {
    let sessions = KernelSession::all(iscsiadm.iqn());
    let mut claims = Vec::new();
    for disk in sessions.iter().filter_map(KernelSession::disk) {
        let claim = disk.claim().await;
        claims.push(claim.map_err(|failure| failure.while_doing(&format!("cannot disconnect volume {name}")))?);
    }
    for session in sessions {
        iscsiadm.logout(session.id).await?;
    }
    Ok(())
}

async fn device_path(disk: &Disk) -> Outcome<PathBuf> {
    let node = disk.node();
    if !disk::has_udev() {
        eprintln!("warning: udev is not running, so there is no stable path; {} can change", node.display());
        return Ok(node);
    }
    wait_for(|| disk.stable_path()).await.ok_or_else(|| {
        Failure::new(format!("the volume is connected as {}, but udev made no link for it", node.display()))
            .next("see `journalctl -u systemd-udevd`, then repeat the command")
    })
}

async fn wait_for<T>(find: impl Fn() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + DEVICE_TIMEOUT;
    loop {
        let found = find();
        if found.is_some() || Instant::now() >= deadline {
            return found;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Refuses an existing session that leads to a former gateway, or to another volume of the same name.
fn check_reusable(session: &KernelSession, volume: &VolumeInfo, portal: SocketAddr) -> Outcome {
    let name = &volume.name;
    let conflict = if let Some(old) = session.portal.filter(|old| *old != portal) {
        format!("this host is connected to volume {name} at {old}, but it is now served at {portal}")
    } else if session.disk().and_then(|disk| disk.serial_page()).is_some_and(|page| !identifies(&page, volume)) {
        format!("this host is still connected to an earlier volume named {name}")
    } else {
        return Ok(());
    };
    Err(Failure::new(conflict).next(format!("run `cluster disconnect-volume {name}`, then repeat the command")))
}

/// Whether a Unit Serial Number page is this volume's.
fn identifies(page: &[u8], volume: &VolumeInfo) -> bool {
    page.ends_with(volume.id.0.simple().to_string().as_bytes())
}

/// Returns the gateway's portal after a test login has shown that it serves this very volume to this host. The test
/// fails faster and more precisely than iscsiadm, and leaves no node record behind.
async fn find_portal(volume: &VolumeInfo, gateway: &GatewayInfo, probe: &Options) -> Outcome<SocketAddr> {
    let (name, gateway_name) = (&volume.name, &gateway.name);
    let failed = |why: &str| {
        Failure::new(format!("cannot reach volume {name} at {}, the portal of {gateway_name}: {why}", gateway.portal))
    };
    let portal = tokio::net::lookup_host(&gateway.portal).await.ok().and_then(|mut found| found.next());
    let portal = portal.ok_or_else(|| failed("the address does not resolve"))?;
    let deadline = Instant::now() + OPEN_TIMEOUT;
    let why = loop {
        match timeout(PROBE_TIMEOUT, read_serial_page(portal, probe)).await {
            Ok(Ok(page)) if identifies(&page, volume) => return Ok(portal),
            Ok(Ok(_)) => break "another volume of that name is served there".to_owned(),
            Ok(Err(Error::Login { status: login::status::UNAVAILABLE })) if Instant::now() < deadline => {
                sleep(POLL_INTERVAL).await;
            }
            Ok(Err(Error::Login { status: login::status::UNAVAILABLE })) => {
                return Err(failed("the gateway has not opened the volume").next("see `cluster status`"));
            }
            Ok(Err(Error::Login { status: login::status::AUTHORIZATION })) => {
                let why = format!("its access list does not admit {} from this host's address", probe.initiator);
                return Err(failed(&why).next(format!("`cluster show-volume {name}` shows the list")));
            }
            Ok(Err(Error::Login { status: login::status::AUTHENTICATION } | Error::TargetNotAuthenticated)) => {
                return Err(failed("CHAP failed").next("give the secrets of this host's entry with --chap-secret-file"));
            }
            Ok(Err(Error::Login { status: login::status::NOT_FOUND })) => break "no such target".to_owned(),
            Ok(Err(Error::Connect { source, .. })) => break source.to_string(),
            Ok(Err(error)) => break error.to_string(),
            Err(_) => break format!("no answer within {} s", PROBE_TIMEOUT.as_secs()),
        }
    };
    Err(failed(&why).next(if portal.ip().is_loopback() {
        format!(
            "a loopback portal serves only its own host: if {gateway_name} runs elsewhere, give `portal` a network \
             address in its configuration; otherwise check that it is running"
        )
    } else {
        format!("check that {gateway_name} is running (`cluster list-gateways`) and that no firewall blocks the portal")
    }))
}

async fn read_serial_page(portal: SocketAddr, options: &Options) -> Result<bytes::Bytes, Error> {
    let session = Session::connect(portal, options).await?;
    let page = session.inquiry(Some(0x80)).await;
    // The answer stands even if the logout fails.
    let _ = session.logout().await;
    page
}
