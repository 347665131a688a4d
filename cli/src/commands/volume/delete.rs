//! `cluster delete-volume`.

use std::path::Path;

use clap::Args;

use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::keys::LocalGateways;
use crate::volume::{close, find, initiators, wait_freed};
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
    let cluster = Cluster::find(config)?;
    let before = cluster.status(false).await?;
    let volume = find(&before, &args.name)?;
    let users = initiators(&cluster, volume).await?;
    if !users.is_empty() {
        let logged_in = format!("volume {} is in use: {} is logged in", volume.name, users.join(", "));
        return Err(Failure::new(logged_in).next(format!(
            "log out there first, or it will log in to the next volume named {0} and write to that; `cluster \
             unexport-volume {0}` disconnects it",
            volume.name
        )));
    }
    let question = format!("Delete volume {} ({}) and everything in it?", volume.name, size::show(volume.size));
    if !args.yes && !render::confirmed(&question) {
        return Err(Failure::new(format!("volume {} was not deleted", volume.name)).next("confirm with --yes"));
    }
    if volume.export.is_some() || volume.session.owner().is_some() {
        close(&cluster, volume).await?;
    }
    let attempt = format!("deleting volume {}", args.name);
    cluster.control.delete_volume(volume.id).await.map_err(|error| Failure::control(&attempt, &error))?;
    if volume.options.encryption.is_encrypted()
        && let Err(failure) = LocalGateways::find(&cluster, &args.name).await.forget(volume).await
    {
        render::aside(format!("warning: {failure}"));
    }
    let unfreed = format!("volume {} is deleted, but its space is not free yet", args.name);
    wait_freed(&cluster, volume.id).await.map_err(|failure| failure.while_doing(&unfreed))?;
    render::aside(format!("volume {} is deleted; nodes that are down free its space when they return", args.name));
    Ok(())
}
