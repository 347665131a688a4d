//! `cluster list-volumes` and `show-volume`.

use std::path::Path;

use clap::Args;
use client::admin::CallerHost;
use proto::cluster::{ClusterStatus, PortalRole, Reach, VolumeInfo, VolumePortal};
use serde_json::json;

use crate::config::Cluster;
use crate::failure::Outcome;
use crate::volume::{access, find, target_url};
use crate::{render, size, status};

/// `cluster list-volumes`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// `cluster show-volume`.
#[derive(Debug, Args)]
pub struct ShowArgs {
    /// The volume
    name: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// `cluster list-volumes`.
///
/// # Errors
/// If no member answers.
pub async fn list(config: Option<&Path>, args: ListArgs) -> Outcome {
    let status = Cluster::find(config)?.admin().read_status(true).await?;
    let volumes = &status.view.volumes;
    if args.json {
        let all: Vec<_> = volumes.iter().map(|volume| status::volume_json(&status, volume)).collect();
        render::json(&json!({"stale": status.stale, "volumes": all}));
        return Ok(());
    }
    render::warn_stale(status.stale);
    let rows = volumes.iter().map(|volume| {
        let in_sync: usize = volume.mirrors.iter().map(|mirror| mirror.in_sync.members.len()).sum();
        let replicas: usize = volume.mirrors.iter().map(|mirror| mirror.replicas.len()).sum();
        let committed = volume.mirrors.iter().any(|mirror| mirror.in_sync.version.0 > 0);
        [
            volume.name.clone(),
            size::show(volume.size),
            volume.state.to_string(),
            volume.stripes().to_string(),
            volume.replicas.to_string(),
            if committed { format!("{in_sync}/{replicas}") } else { "-".into() },
            volume
                .gateways()
                .map(str::to_owned)
                .reduce(|owner, partner| format!("{owner},{partner}"))
                .unwrap_or("-".into()),
            status::owner_words(&status, volume),
        ]
    });
    let header = ["VOLUME", "SIZE", "STATE", "MIRRORS", "REPLICAS", "IN SYNC", "EXPORTED BY", "SESSION"];
    render::line(render::table(header, rows));
    Ok(())
}

/// `cluster show-volume`.
///
/// # Errors
/// If the volume does not exist, or no member answers.
pub async fn show(config: Option<&Path>, args: ShowArgs) -> Outcome {
    let status = Cluster::find(config)?.admin().read_status(true).await?;
    let volume = find(&status, &args.name)?;
    if args.json {
        let mut value = status::volume_json(&status, volume);
        value["stale"] = json!(status.stale);
        render::json(&value);
        return Ok(());
    }
    render::warn_stale(status.stale);
    render::line(format!("volume {} ({})", volume.name, volume.id));
    let cache = if volume.write_cache { "on" } else { "off" };
    for (what, value) in [
        ("size", size::show(volume.size)),
        ("state", volume.state.to_string()),
        ("mirrors", format!("{} of {} replicas", volume.stripes(), volume.replicas)),
        ("chunk size", size::show(volume.chunk_size.into())),
        ("min in sync", volume.min_in_sync.to_string()),
        ("write cache", cache.into()),
        ("resync limit", volume.resync_limit.map_or("none".into(), |limit| format!("{} a second", size::show(limit)))),
        ("admits", if volume.access.restricted { "listed initiators" } else { "any initiator" }.into()),
        ("session", status::owner_words(&status, volume)),
        ("exported by", volume.export.clone().unwrap_or("none".into())),
    ] {
        render::line(format!("  {what:<12} {value}"));
    }
    for line in super::options::describe(volume) {
        render::line(format!("  {line}"));
    }
    if volume.export.is_some() {
        print_target(&status, volume);
    }
    if !volume.access.entries.is_empty() {
        render::line(format!("\n{}", access::table(&volume.access.entries)));
    }
    render::line(format!("\n{}", status::mirror_table(&status, volume)));
    Ok(())
}

pub(super) fn print_target(status: &ClusterStatus, volume: &VolumeInfo) {
    let portals = status.view.portals(volume);
    if portals.is_empty() {
        return;
    }
    let iqn = status.view.iqn(&volume.name);
    render::line(format!("IQN     {iqn}"));
    for VolumePortal { gateway, address, role, .. } in &portals {
        let role = match role {
            _ if portals.len() == 1 => String::new(),
            PortalRole::Owner => format!(" ({gateway}, owner)"),
            PortalRole::Partner => format!(" ({gateway}, partner)"),
            PortalRole::Floating => " (floating)".into(),
        };
        render::line(format!("portal  {address}{role}"));
        render::line(format!("URL     {}", target_url(address, &iqn)));
    }
    crate::keys::warn_if_locked(status, volume);
    if let Some(remote) = volume.export.as_ref().filter(|gateway| status.view.is_remote(gateway)) {
        render::aside(format!(
            "only {remote}'s own host may log in: run `cluster connect-volume {}` there",
            volume.name
        ));
        return;
    }
    warn_if_unreachable(status, volume);
    if volume.access.restricted && volume.access.entries.is_empty() {
        let name = &volume.name;
        render::aside(format!(
            "no initiator may log in yet: run `cluster connect-volume {name}`, or `cluster allow-initiator {name} IQN`"
        ));
    }
}

/// Says so if the URLs do not work from this host.
fn warn_if_unreachable(status: &ClusterStatus, volume: &VolumeInfo) {
    match status.view.reach(volume) {
        Some(Ok(reach @ Reach::HostOf(gateway))) if !CallerHost::find(&status.view.gateways, None).reaches(reach) => {
            render::aside(format!(
                "only initiators on {}'s host can use its loopback portal: run `cluster connect-volume {}` there, or \
                 `cluster set-portal ADDRESS` to serve other hosts",
                gateway.name, volume.name
            ));
        }
        Some(Err(unreachable)) => render::aside(format!("warning: {unreachable}; {}", unreachable.remedy())),
        _ => {}
    }
}
