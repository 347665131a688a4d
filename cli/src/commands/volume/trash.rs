//! `cluster list-trash`, `undelete-volume` and `empty-trash`.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use proto_cluster::cluster::{PROXMOX_DISK_LABEL, trash_among};
use proto_cluster::wall_clock::utc;
use serde_json::json;

use crate::config::Cluster;
use crate::failure::{ErrorKind, Outcome};
use crate::status::Areas;
use crate::{render, size};

/// `cluster list-trash`.
#[derive(Debug, Args)]
pub struct ListTrashArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// `cluster undelete-volume`.
#[derive(Debug, Args)]
pub struct UndeleteArgs {
    /// Its id, or its former name, Proxmox disk or NAMESPACE/CLAIM, which select the latest
    /// deletion
    name: String,
    /// Give it this name instead
    #[arg(long, value_name = "NAME")]
    new_name: Option<String>,
}

/// `cluster empty-trash`.
#[derive(Debug, Args)]
pub struct EmptyTrashArgs {
    /// Only the volumes with this former name, or the one with this id
    name: Option<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// `cluster list-trash`.
///
/// # Errors
/// If no member answers.
pub async fn list_trash(config: Option<&Path>, args: ListTrashArgs) -> Outcome {
    let admin = Cluster::find(config)?.admin();
    let status = admin.status_or_stale().await?;
    let entries = trash_among(&status.view.volumes);
    let trash_ms = status.view.trash_ms;
    let areas: Areas = if entries.is_empty() {
        Areas::default()
    } else {
        admin.sample_replicas(&status).await.iter().collect()
    };
    if args.json {
        let volumes = entries.iter().map(|(volume, entry)| {
            json!({
                "name": entry.name,
                "id": volume.id,
                "alias": volume.alias(),
                "size": volume.size,
                "used_bytes": areas.data_bytes(volume),
                "snapshot_bytes": areas.used_bytes(volume),
                "snapshots": volume.snapshots.count,
                "deleted_unix_ms": entry.deleted_unix_ms,
                "expires_unix_ms": entry.until_unix_ms(),
            })
        });
        render::json(
            &json!({"stale": status.stale, "trash_ms": trash_ms, "volumes": Vec::from_iter(volumes)}),
        );
        return Ok(());
    }
    render::warn_stale(status.stale);
    let rows = entries.iter().map(|(volume, entry)| {
        // What was written after a snapshot lies in the snapshot area.
        let used = areas.data_bytes(volume).zip(areas.used_bytes(volume));
        [
            entry.name.clone(),
            size::show(volume.size),
            used.map_or("-".into(), |(data, snapshots)| {
                size::show(data.saturating_add(snapshots))
            }),
            volume.snapshots.count.to_string(),
            utc(entry.deleted_unix_ms),
            utc(entry.until_unix_ms()),
            volume.id.to_string(),
            volume.alias().unwrap_or_else(|| "-".into()),
        ]
    });
    render::line(render::table(
        [
            "VOLUME",
            "SIZE",
            "USED",
            "SNAPSHOTS",
            "DELETED",
            "EXPIRES",
            "ID",
            "DISK OR CLAIM",
        ],
        rows,
    ));
    if trash_ms == 0 {
        render::aside("the trash is off; `cluster set-cluster --trash 1d` turns it on");
    } else {
        let time = render::span(Duration::from_millis(trash_ms));
        render::aside(format!(
            "the trash keeps deleted volumes for {time}, unless their room is needed"
        ));
    }
    Ok(())
}

/// `cluster undelete-volume`.
///
/// # Errors
/// If the volume is not in the trash, or the name is taken.
pub async fn undelete(config: Option<&Path>, args: UndeleteArgs) -> Outcome {
    let volume = Cluster::find(config)?
        .admin()
        .undelete_volume(&args.name, args.new_name.as_deref())
        .await?;
    let name = &volume.name;
    render::result(&json!({"undeleted": name, "id": volume.id}));
    let hint = if volume.share().is_some() {
        super::shares::sharing_hint(name)
    } else {
        format!("`cluster export-volume {name}` serves it")
    };
    render::aside(format!(
        "volume {name} is back, without its schedules; {hint}"
    ));
    if let Some(disk) = volume.labels().get(PROXMOX_DISK_LABEL) {
        render::aside(format!(
            "Proxmox knows it as {disk}; `qm rescan` or `pct rescan` adds it to its guest"
        ));
    }
    if volume.options.encryption.is_encrypted() {
        render::aside(format!(
            "it is encrypted, so it also needs `cluster unlock-volume {name}`"
        ));
    }
    Ok(())
}

/// `cluster empty-trash`.
///
/// # Errors
/// If the named volume is not in the trash, or the user declines.
pub async fn empty_trash(config: Option<&Path>, args: EmptyTrashArgs) -> Outcome {
    let admin = Cluster::find(config)?.admin();
    let volumes = admin.trashed_volumes(args.name.as_deref()).await?;
    let count = format!(
        "{} volume{}",
        volumes.len(),
        if volumes.len() == 1 { "" } else { "s" }
    );
    if !volumes.is_empty()
        && !args.yes
        && !render::confirmed(&format!("Destroy {count} in the trash?"))
    {
        return Err(ErrorKind::NeedsConfirmation
            .error("nothing was purged")
            .next("confirm with --yes")
            .into());
    }
    admin.purge_volumes(&volumes).await?;
    render::result(&json!({"purged": Vec::from_iter(volumes.iter().map(|volume| volume.id))}));
    render::aside(format!("purged {count}"));
    Ok(())
}
