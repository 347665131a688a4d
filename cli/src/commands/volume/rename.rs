//! `cluster rename-volume`.

use std::io::IsTerminal;
use std::path::Path;

use clap::Args;

use super::show::print_target;
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::keys::{self, LocalGateways, LockOptions, SecretArgs};
use crate::volume::find;
use crate::{render, status};

/// `cluster rename-volume`.
#[derive(Debug, Args)]
pub struct RenameArgs {
    /// The volume
    name: String,
    /// Its new name: letters, digits, '.' and '-'
    new_name: String,
    #[command(flatten)]
    secret: SecretArgs,
}

/// `cluster rename-volume`: returns once the volume is served under its new target name.
///
/// # Errors
/// If the volume does not exist or is in use, or the new name is invalid or taken.
pub async fn rename(config: Option<&Path>, args: RenameArgs) -> Outcome {
    let old = &args.name;
    let new = &args.new_name;
    proto_cluster::check::check_name("new name", new)
        .map_err(|bad| Failure::usage(bad.to_string()))?;
    let cluster = Cluster::find(config)?;
    let admin = cluster.admin();
    // Gateways hold keys by name, so this host's gateways need the key again.
    let under_old = LocalGateways::find(&cluster, old).await;
    let mut key = None;
    if let Some(volume) = admin.status().await?.view.volume_named(old) {
        under_old.check_record(volume)?;
        if args.secret.is_given() || under_old.is_recorded() && std::io::stdin().is_terminal() {
            key = Some(
                keys::open(old, &volume.options.encryption, &args.secret)
                    .await?
                    .key,
            );
        }
    }
    let volume = admin.rename_volume(old, new).await?;
    if volume.options.encryption.is_encrypted() {
        let is_new_target = !old.eq_ignore_ascii_case(new);
        let done = |failure: Failure| failure.and("; the renaming itself is done");
        if let Some(key) = &key {
            let under_new = LocalGateways::find(&cluster, new).await;
            under_new.unlock(&volume, key, false).await.map_err(done)?;
            keys::wait_unlocked(&cluster, new, &under_new)
                .await
                .map_err(done)?;
            if is_new_target {
                under_old.forget(&volume).await.map_err(done)?;
            }
        } else if is_new_target {
            // The record stays, so that the gateways still know that the volume is encrypted.
            under_old.lock(LockOptions::default()).await.map_err(done)?;
        }
        render::aside(format!(
            "if a gateway's configuration unlocks {old}, change that entry to {new}"
        ));
    }
    let after = admin.status().await?;
    let volume = find(&after, new)?;
    render::result(&status::volume_json(&after, volume));
    render::line(format!("volume {old} is now named {new}"));
    print_target(&after, volume);
    Ok(())
}
