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
        admin.check_deletable(&volume).await?;
        if !render::confirmed(&format!("Delete volume {name} ({}) and everything in it?", size::show(volume.size))) {
            let declined = ErrorKind::NeedsConfirmation.error(format!("volume {name} was not deleted"));
            return Err(declined.next("confirm with --yes").into());
        }
    }
    admin.delete_volume(&volume).await?;
    render::result(&json!({"deleted": name, "id": volume.id}));
    if volume.options.encryption.is_encrypted()
        && let Err(failure) = LocalGateways::find(&cluster, name).await.forget(&volume).await
    {
        render::aside(format!("warning: {failure}"));
    }
    let freed = admin.wait_applied(Change::Deleted(volume.id)).await;
    freed.map_err(|error| error.while_doing(&format!("volume {name} is deleted, but its space is not free yet")))?;
    render::aside(format!("volume {name} is deleted; nodes that are down free its space when they return"));
    Ok(())
}
