//! Follows the metadata: unlocks the volumes that the configuration lists, and wipes the keys of
//! deleted volumes.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use client_control::control::ViewReceiver;
use client_engine::crypt::{Secret, VolumeKey, forbid_core_dumps};
use proto_cluster::cluster::{KeyId, Reason, ReasonCode, VolumeInfo};
use serde::{Deserialize, Serialize};
use tokio::task::{JoinSet, spawn_blocking};

use super::VolumeAge;
use crate::gateway::local::failed;
use crate::gateway::{GatewayConfig, GatewayError, Shared};

/// The shortest and longest pause after a failed attempt. It doubles each time.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// An `[[unlock]]` table: a volume, and either a key file or a key command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UnlockConfig {
    /// The volume's name.
    pub volume: String,
    pub key_file: Option<PathBuf>,
    /// A shell command that prints the secret.
    pub key_command: Option<String>,
}

impl GatewayConfig {
    /// Checks the `unlock` entries, without reading their keys.
    ///
    /// # Errors
    /// If an entry has an invalid or repeated name, or not exactly one source.
    pub fn check_unlock(&self) -> Result<(), GatewayError> {
        for (
            index,
            UnlockConfig {
                volume,
                key_file,
                key_command,
            },
        ) in self.unlock.iter().enumerate()
        {
            let why = match proto_cluster::check::check_name("volume", volume) {
                Err(bad) => bad.to_string(),
                _ if key_file.is_some() == key_command.is_some() => {
                    format!("volume {volume} needs either key_file or key_command")
                }
                _ if self.unlock[..index].iter().any(|it| it.volume == *volume) => {
                    format!("volume {volume} is listed twice")
                }
                Ok(()) => continue,
            };
            return Err(GatewayError::Config {
                field: "unlock",
                why,
            });
        }
        Ok(())
    }
}

/// Starts the tasks. Dropping the result ends them.
pub(in crate::gateway) fn unlock_configured(
    shared: &Arc<Shared>,
    views: &ViewReceiver,
) -> JoinSet<()> {
    let entries = shared.config.unlock.iter();
    let mut tasks: JoinSet<()> = entries
        .map(|entry| follow(shared.clone(), entry.clone(), views.clone()))
        .collect();
    tasks.spawn(wipe_deleted(shared.clone(), views.clone()));
    tasks
}

/// The record stays, because only the servers say that the volume is gone.
async fn wipe_deleted(shared: Arc<Shared>, mut views: ViewReceiver) {
    let mut previous = views.borrow_and_update();
    loop {
        views.changed().await;
        let view = views.borrow_and_update();
        for volume in previous
            .volumes
            .iter()
            .filter(|volume| view.volume(volume.id).is_none())
        {
            let key_id = |volume: &VolumeInfo| volume.options.encryption.key_id;
            let is_needed = |name: &str, id: KeyId| {
                let mut living = view.volumes.iter().filter(|other| !other.is_deleted());
                living
                    .any(|other| other.name.eq_ignore_ascii_case(name) && key_id(other) == Some(id))
            };
            if shared
                .keys
                .ring()
                .wipe(volume.id, &volume.name, key_id(volume), &is_needed)
            {
                shared.keys.changed.send_replace(());
            }
        }
        previous = view;
    }
}

/// Unlocks each volume of the entry's name once, so that `lock-volume` holds until the gateway
/// restarts.
async fn follow(shared: Arc<Shared>, entry: UnlockConfig, mut views: ViewReceiver) {
    let mut unlocked = None;
    let mut pause = RETRY.0;
    let mut last_error = None;
    loop {
        let volume = views
            .borrow_and_update()
            .volume_named(&entry.volume)
            .cloned();
        // A restored copy has the key of its original, so only the id tells them apart.
        let is_new = |volume: &VolumeInfo| {
            volume.options.encryption.key_id.is_some() && Some(volume.id) != unlocked
        };
        let Some(volume) = volume.filter(is_new) else {
            views.changed().await;
            continue;
        };
        let is_locked = shared.keys.why_locked(&volume).is_some();
        match if is_locked {
            attempt(&shared, &entry, &volume).await
        } else {
            Ok(())
        } {
            Ok(()) => {
                unlocked = Some(volume.id);
                pause = RETRY.0;
            }
            Err(error) => {
                shared.keys.failing().insert(volume.id);
                if Some(&error) != last_error.as_ref() {
                    tracing::error!(volume = %volume.name, %error, "cannot unlock; retrying");
                    last_error = Some(error);
                }
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(RETRY.1);
            }
        }
    }
}

async fn attempt(shared: &Shared, entry: &UnlockConfig, volume: &VolumeInfo) -> Result<(), Reason> {
    forbid_core_dumps();
    let printed = match &entry.key_command {
        Some(command) => Some(Secret::from_command(command, &entry.volume).await),
        None => None,
    };
    let path = entry.key_file.clone().unwrap_or_default();
    let keys = volume.options.encryption.clone();
    let recover =
        move || VolumeKey::recover(&keys, &printed.unwrap_or_else(|| Secret::from_file(&path))?);
    let key = spawn_blocking(recover)
        .await
        .map_err(failed)?
        .map_err(|error| Reason::new(ReasonCode::KeyRejected, error.to_string()))?;
    shared
        .keys
        .unlock(&entry.volume, volume.id, key, VolumeAge::Existing)
        .await
}
