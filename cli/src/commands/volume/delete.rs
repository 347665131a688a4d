//! `cluster delete-volume` and `delete-share`.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use client_admin::admin::Change;
use proto_cluster::cluster::VolumeInfo;
use serde_json::json;

use crate::commands::repeat::IfExists;
use crate::config::Cluster;
use crate::failure::{ErrorKind, Outcome};
use crate::keys::LocalGateways;
use crate::{render, size};

/// `cluster delete-volume`.
#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// The volume or share
    name: String,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Also delete its snapshots; its clones keep the blocks that they need
    #[arg(long)]
    with_snapshots: bool,
    /// Bypass the trash, and free its space now
    #[arg(long)]
    purge: bool,
    #[command(flatten)]
    if_exists: IfExists,
}

/// `cluster delete-volume`.
///
/// # Errors
/// If the volume does not exist, is in use or is not closed by its owner, or the user declines.
pub async fn delete(config: Option<&Path>, args: DeleteArgs) -> Outcome {
    delete_if(config, args, |_| Ok(())).await
}

/// Deletes the volume, unless `check` refuses it.
pub(super) async fn delete_if(
    config: Option<&Path>,
    args: DeleteArgs,
    check: fn(&VolumeInfo) -> Outcome,
) -> Outcome {
    let cluster = Cluster::find(config)?;
    let name = &args.name;
    let admin = cluster.admin();
    let Some(volume) = args.if_exists.found(admin.volume(name).await)? else {
        return Ok(());
    };
    check(&volume)?;
    if !args.yes {
        admin.check_unprotected(name).await?;
        admin
            .check_snapshots_deletable(&volume, args.with_snapshots)
            .await?;
        admin.check_deletable(&volume).await?;
        let snapshots = if volume.snapshots.count > 0 {
            ", its snapshots"
        } else {
            ""
        };
        let is_final =
            args.purge || admin.volume_status(name).await?.view.trash_ms_of(&volume) == 0;
        let (verb, end) = if is_final {
            ("Delete", "")
        } else {
            ("Move", " to the trash")
        };
        let size = size::show(volume.size);
        let question =
            format!("{verb} volume {name} ({size}){snapshots} and everything in it{end}?");
        if !render::confirmed(&question) {
            let declined =
                ErrorKind::NeedsConfirmation.error(format!("volume {name} was not deleted"));
            return Err(declined.next("confirm with --yes").into());
        }
    }
    let discarded = admin
        .discard_volume(&volume, args.with_snapshots, args.purge)
        .await;
    // Another command may have deleted the volume meanwhile.
    if discarded.is_err()
        && args.if_exists.is_given()
        && let Ok(None) = args.if_exists.found(admin.volume(name).await)
    {
        return Ok(());
    }
    let keep_ms = discarded?;
    render::result(&json!({"deleted": name, "id": volume.id, "in_trash": keep_ms > 0}));
    if volume.options.encryption.is_encrypted()
        && let Err(failure) = LocalGateways::find(&cluster, name)
            .await
            .forget(&volume)
            .await
    {
        render::aside(format!("warning: {failure}"));
    }
    if keep_ms > 0 {
        let time = render::span(Duration::from_millis(keep_ms));
        render::aside(format!(
            "volume {name} is in the trash for {time}, unless its room is needed; `cluster undelete-volume {name}` recovers it"
        ));
        return Ok(());
    }
    let freed = admin.wait_applied(Change::Deleted(volume.id)).await;
    freed.map_err(|error| {
        error.while_doing(&format!(
            "volume {name} is deleted, but its space is not free yet"
        ))
    })?;
    if volume.snapshots.clones > 0 {
        render::aside(format!(
            "volume {name} is deleted; its space stays in use until its clones are flattened or deleted"
        ));
    } else {
        render::aside(format!(
            "volume {name} is deleted; nodes that are down free its space when they return"
        ));
    }
    Ok(())
}
