//! `cluster delete-volume`.

use std::path::Path;

use clap::Args;
use client::admin::Change;
use serde_json::json;

use crate::config::Cluster;
use crate::failure::{ErrorKind, Outcome};
use crate::keys::LocalGateways;
use crate::{render, size};

/// `cluster delete-volume`.
#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// The volume
    name: String,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Also delete its snapshots; its clones keep the blocks that they need
    #[arg(long)]
    with_snapshots: bool,
}

/// `cluster delete-volume`.
///
/// # Errors
/// If the volume does not exist, is in use or is not closed by its owner, or the user declines.
pub async fn delete(config: Option<&Path>, args: DeleteArgs) -> Outcome {
    let (cluster, name) = (Cluster::find(config)?, &args.name);
    let admin = cluster.admin();
    let volume = admin.volume(name).await?;
    if !args.yes {
        admin.check_snapshots_deletable(&volume, args.with_snapshots).await?;
        admin.check_deletable(&volume).await?;
        let snapshots = if volume.snapshots.count > 0 { ", its snapshots" } else { "" };
        let question = format!("Delete volume {name} ({}){snapshots} and everything in it?", size::show(volume.size));
        if !render::confirmed(&question) {
            let declined = ErrorKind::NeedsConfirmation.error(format!("volume {name} was not deleted"));
            return Err(declined.next("confirm with --yes").into());
        }
    }
    if args.with_snapshots {
        admin.delete_volume_and_snapshots(&volume).await?;
    } else {
        admin.delete_volume(&volume).await?;
    }
    render::result(&json!({"deleted": name, "id": volume.id}));
    if volume.options.encryption.is_encrypted()
        && let Err(failure) = LocalGateways::find(&cluster, name).await.forget(&volume).await
    {
        render::aside(format!("warning: {failure}"));
    }
    let freed = admin.wait_applied(Change::Deleted(volume.id)).await;
    freed.map_err(|error| error.while_doing(&format!("volume {name} is deleted, but its space is not free yet")))?;
    if volume.snapshots.clones > 0 {
        render::aside(format!(
            "volume {name} is deleted; its space stays in use until its clones are flattened or deleted"
        ));
    } else {
        render::aside(format!("volume {name} is deleted; nodes that are down free its space when they return"));
    }
    Ok(())
}
