//! `cluster list-volumes` and `show-volume`.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use cli_base::access;
use client_admin::admin::CallerHost;
use proto_cluster::cluster::{
    ClusterStatus, Miss, PortalRole, Protocol, Reach, VolumeInfo, VolumePortal, VolumeSnapshots,
};
use proto_placement::owners::is_owner_local;
use serde_json::json;

use super::libvirt;
use crate::commands::labels;
use crate::config::Cluster;
use crate::failure::Outcome;
use crate::status::Areas;
use crate::status::backups::view::{BackupState, Standby};
use crate::volume::{find, schedule_words, target_url};
use crate::{render, size, status};

/// `cluster list-volumes`.
#[derive(Debug, Args)]
pub struct ListArgs {
    #[command(flatten)]
    filter: labels::Filter,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// `cluster show-volume`.
#[derive(Debug, Args)]
pub struct ShowArgs {
    /// The volume
    name: String,
    #[command(flatten)]
    libvirt: libvirt::Flags,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// `cluster list-volumes`.
///
/// # Errors
/// If no member answers.
pub async fn list(config: Option<&Path>, args: ListArgs) -> Outcome {
    let admin = Cluster::find(config)?.admin();
    let status = admin.status_or_stale().await?;
    let areas: Areas = admin.sample_replicas(&status).await.iter().collect();
    let is_listed =
        |volume: &&VolumeInfo| !volume.lifecycle.hidden && args.filter.matches(volume.labels());
    let volumes: Vec<_> = status.view.volumes.iter().filter(is_listed).collect();
    if args.json {
        let all: Vec<_> = volumes
            .iter()
            .map(|volume| json_with_space(&status, volume, &areas))
            .collect();
        render::json(&json!({"stale": status.stale, "volumes": all}));
        return Ok(());
    }
    render::warn_stale(status.stale);
    // A cluster without snapshots gets no columns for them.
    let has_snapshots = volumes
        .iter()
        .any(|it| it.snapshots.catalogue > 0 || it.snapshots.schedule.is_some());
    let has_claims = volumes
        .iter()
        .any(|volume| status::Claim::of(volume).is_some());
    let has_owners = volumes
        .iter()
        .any(|volume| status.view.owner_token(volume.id).is_some());
    let rows = volumes.iter().map(|volume| {
        let in_sync: usize = volume
            .mirrors
            .iter()
            .map(|mirror| mirror.in_sync.members.len())
            .sum();
        let replicas: usize = volume
            .mirrors
            .iter()
            .map(|it| it.replicas.len().max(volume.replicas as usize))
            .sum();
        let committed = volume
            .mirrors
            .iter()
            .any(|mirror| mirror.in_sync.version.0 > 0);
        let mut row = vec![
            volume.name.clone(),
            size::show(volume.size),
            status
                .view
                .backups
                .standby_of(volume.id)
                .map_or_else(|| volume.state.to_string(), |_| "standby".into()),
            volume.stripes().to_string(),
            volume.replicas.to_string(),
            if committed {
                format!("{in_sync}/{replicas}")
            } else {
                "-".into()
            },
            volume
                .gateways()
                .map(str::to_owned)
                .reduce(|owner, partner| format!("{owner},{partner}"))
                .unwrap_or("-".into()),
        ];
        if has_snapshots {
            row.extend(snapshot_cells(&status, volume));
        }
        if has_claims {
            row.push(status::Claim::of(volume).map_or("-".into(), |claim| claim.to_string()));
        }
        if has_owners {
            row.push(status.view.owner_token(volume.id).unwrap_or("-").to_owned());
        }
        row.push(areas.data_bytes(volume).map_or("-".into(), size::show));
        if has_snapshots {
            row.push(areas.used_bytes(volume).map_or("-".into(), size::show));
        }
        row.push(status::owner_words(&status, volume));
        row
    });
    let mut header = vec![
        "VOLUME",
        "SIZE",
        "STATE",
        "MIRRORS",
        "REPLICAS",
        "IN SYNC",
        "EXPORTED BY",
    ];
    if has_snapshots {
        header.extend(["SNAPSHOTS", "EVERY", "CLONE OF"]);
    }
    if has_claims {
        header.push("CLAIM");
    }
    if has_owners {
        header.push("OWNED BY");
    }
    header.push("USED");
    if has_snapshots {
        header.push("IN SNAPSHOTS");
    }
    header.push("SESSION");
    render::line(render::table_of(&header, rows));
    Ok(())
}

fn json_with_space(
    status: &ClusterStatus,
    volume: &VolumeInfo,
    areas: &Areas,
) -> serde_json::Value {
    let mut value = status::volume_json(status, volume);
    value["used_bytes"] = json!(areas.data_bytes(volume));
    value["snapshot_bytes"] = json!(areas.used_bytes(volume));
    value
}

fn snapshot_cells(status: &ClusterStatus, volume: &VolumeInfo) -> [String; 3] {
    let VolumeSnapshots {
        count,
        schedule,
        origin,
        ..
    } = &volume.snapshots;
    let every = schedule
        .as_ref()
        .map(|schedule| render::span(Duration::from_millis(schedule.plan.every_ms)));
    let origin = origin.map(|origin| match status.view.volume(origin.volume) {
        _ if volume.snapshots.restore.is_some() => "(backup)".to_owned(),
        Some(origin) if !origin.is_deleted() => origin.name.clone(),
        _ => "(deleted)".to_owned(),
    });
    [
        count.to_string(),
        every.unwrap_or("-".into()),
        origin.unwrap_or("-".into()),
    ]
}

/// The lines of `show-volume` about the volume's origin, snapshots, schedule and backups, each with
/// its label.
fn snapshot_lines(
    status: &ClusterStatus,
    volume: &VolumeInfo,
    origin: Option<String>,
) -> Vec<(&'static str, String)> {
    let snapshots = &volume.snapshots;
    let mut lines = Vec::new();
    if let Some(origin) = origin
        && snapshots.restore.is_none()
    {
        let flattening = if snapshots.is_flattening() {
            ", being flattened"
        } else {
            ""
        };
        let damaged = if snapshots.origin_damaged {
            ", damaged"
        } else {
            ""
        };
        lines.push(("origin", format!("{origin}{flattening}{damaged}")));
    }
    if snapshots.layers > 0 {
        let VolumeSnapshots {
            count,
            damaged,
            clones,
            ..
        } = snapshots;
        let damaged = if *damaged > 0 {
            format!(", {damaged} damaged")
        } else {
            String::new()
        };
        lines.push(("snapshots", format!("{count}{damaged}")));
        if *clones > 0 {
            lines.push(("clones", clones.to_string()));
        }
    }
    if let Some(schedule) = &snapshots.schedule {
        let ago = |unix_ms| render::when(status.now_unix_ms, unix_ms);
        lines.push(("schedule", schedule_words(&schedule.plan)));
        lines.extend(
            schedule
                .last_unix_ms
                .map(|unix_ms| ("last taken", ago(unix_ms))),
        );
        let missed = |miss: &Miss| {
            format!(
                "{}, most recently {}: {}",
                schedule.missed,
                ago(miss.unix_ms),
                miss.cause
            )
        };
        lines.extend(
            schedule
                .last_miss
                .as_ref()
                .map(|miss| ("missed", missed(miss))),
        );
    }
    lines.extend(status::backups::lines(status, volume));
    lines
}

/// Whether the owner runs on a host that uses the volume, and whether it may move there.
fn locality_words(status: &ClusterStatus, volume: &VolumeInfo) -> Option<String> {
    let place = is_owner_local(status, volume).map(|is_local| {
        if is_local {
            "local to its initiator"
        } else {
            "not local to its initiator"
        }
    });
    let choice = volume.has_fixed_owner().then_some("fixed by --gateway");
    let words: Vec<&str> = place.into_iter().chain(choice).collect();
    (!words.is_empty()).then(|| words.join(", "))
}

/// `cluster show-volume`.
///
/// # Errors
/// If the volume does not exist, or no member answers.
pub async fn show(config: Option<&Path>, args: ShowArgs) -> Outcome {
    let admin = Cluster::find(config)?.admin();
    let status = admin.status_or_stale().await?;
    let volume = find(&status, &args.name)?;
    if let Some(part) = args.libvirt.libvirt {
        render::warn_stale(status.stale);
        crate::keys::warn_if_locked(&status, volume);
        return libvirt::print(&status.view, volume, &args.libvirt, part);
    }
    // Only the leader knows the snapshot's name.
    let named = if status.stale {
        None
    } else {
        admin.origin_words(&status.view, volume).await.ok()
    };
    let origin = named.unwrap_or_else(|| {
        volume
            .snapshots
            .origin
            .map(|it| format!("a snapshot of {}", it.volume))
    });
    if args.json {
        let mut value = status::volume_json(&status, volume);
        value["stale"] = json!(status.stale);
        value["backups"] = json!(BackupState::of_volume(&status, volume));
        value["standby"] = json!(Standby::of(&status, volume));
        if origin.is_some() {
            value["origin"] = json!(origin);
        }
        render::json(&value);
        return Ok(());
    }
    render::warn_stale(status.stale);
    render::line(format!("volume {} ({})", volume.name, volume.id));
    let cache = if volume.write_cache { "on" } else { "off" };
    for (what, value) in [
        ("size", size::show(volume.size)),
        ("state", volume.state.to_string()),
        (
            "mirrors",
            format!("{} of {} replicas", volume.stripes(), volume.replicas),
        ),
        ("chunk size", size::show(volume.chunk_size.into())),
        ("min in sync", volume.min_in_sync.to_string()),
        ("write cache", cache.into()),
        (
            "resync limit",
            volume.resync_limit.map_or("none".into(), |limit| {
                format!("{} a second", size::show(limit))
            }),
        ),
        (
            "admits",
            if volume.share().is_some() {
                "NFS clients in the listed networks"
            } else if volume.access.restricted {
                "listed initiators"
            } else {
                "any initiator"
            }
            .into(),
        ),
        ("session", status::owner_words(&status, volume)),
        (
            "protocol",
            match volume.share() {
                Some(share) if share.nfs_4_2 => "NFS 4.1 and 4.2",
                Some(_) => "NFS 4.1",
                None => volume.protocol().title(),
            }
            .into(),
        ),
        (
            "exported by",
            volume.export.clone().unwrap_or("none".into()),
        ),
    ] {
        render::line(format!("  {what:<12} {value}"));
    }
    if let Some(words) = locality_words(&status, volume) {
        render::line(format!("  {:<12} {words}", "owner"));
    }
    let areas: Areas = admin.sample_replicas(&status).await.iter().collect();
    if let Some((data, snapshots)) = areas.data_bytes(volume).zip(areas.used_bytes(volume)) {
        let more = if snapshots > 0 {
            format!(", and {} in snapshots", size::show(snapshots))
        } else {
            String::new()
        };
        render::line(format!(
            "  {:<12} {}{more} per copy",
            "used",
            size::show(data)
        ));
    }
    if let Some(token) = status.view.owner_token(volume.id) {
        render::line(format!("  {:<12} API token {token}", "owned by"));
    }
    if volume.lifecycle.protected {
        render::line(format!("  {:<12} on", "protection"));
    }
    for (what, value) in snapshot_lines(&status, volume, origin) {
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
    if volume.share().is_some() {
        return super::shares::print_mount(status, volume);
    }
    let portals = status.view.portals(volume);
    if portals.is_empty() {
        return;
    }
    let target = status.view.target_name(volume);
    let is_iscsi = volume.protocol() == Protocol::Iscsi;
    let kind = if is_iscsi { "IQN" } else { "NQN" };
    render::line(format!("{kind}     {target}"));
    for VolumePortal {
        gateway,
        address,
        role,
        ..
    } in &portals
    {
        let role = match role {
            _ if portals.len() == 1 => String::new(),
            PortalRole::Owner => format!(" ({gateway}, owner)"),
            PortalRole::Partner => format!(" ({gateway}, partner)"),
            PortalRole::Floating => " (floating)".into(),
        };
        render::line(format!("portal  {address}{role}"));
        let url = if is_iscsi {
            target_url(address, &target)
        } else {
            format!("nvme://{address}/{target}/1")
        };
        render::line(format!("URL     {url}"));
    }
    crate::keys::warn_if_locked(status, volume);
    if let Some(remote) = volume
        .export
        .as_ref()
        .filter(|gateway| status.view.is_remote(gateway))
    {
        render::aside(format!(
            "only {remote}'s own host may log in: run `cluster connect-volume {}` there",
            volume.name
        ));
        return;
    }
    warn_if_unreachable(status, volume);
    if client_admin::admin::gateways::are_all_down(status, volume) {
        let name = &volume.name;
        render::aside(format!(
            "warning: no gateway of volume {name} is up; `cluster export-volume {name}` moves it"
        ));
    }
    if volume.access.restricted && volume.access.entries.is_empty() {
        let name = &volume.name;
        render::aside(format!(
            "no initiator may log in yet: run `cluster connect-volume {name}`, or `cluster allow-initiator {name} {kind}`"
        ));
    }
}

/// Says so if the URLs do not work from this host.
fn warn_if_unreachable(status: &ClusterStatus, volume: &VolumeInfo) {
    match status.view.reach(volume) {
        Some(Ok(reach @ Reach::HostOf(gateway)))
            if !CallerHost::find(&status.view.gateways, None).reaches(reach) =>
        {
            render::aside(format!(
                "only initiators on {}'s host can use its loopback portal: run `cluster connect-volume {}` there, or \
                 `cluster set-portal ADDRESS` to serve other hosts",
                gateway.name, volume.name
            ));
        }
        Some(Err(unreachable)) => {
            render::aside(format!("warning: {unreachable}; {}", unreachable.remedy()))
        }
        _ => {}
    }
}
