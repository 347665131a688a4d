//! The keys of encrypted volumes, as the commands handle them.
//!
//! - `secret`: the flags and prompts that supply a secret;
//! - `terminal`: the terminal for a key command;
//! - `local`: the gateways on this host, which are the only ones that a command gives a key.

mod local;
mod secret;
mod terminal;

use std::sync::Arc;
use std::time::Duration;

use client_engine::crypt::{KeyError, Secret, VolumeKey};
use proto_base::text::printable;
use proto_cluster::cluster::{ClusterStatus, EncryptionOptions, VolumeInfo};
use tokio::time::Instant;

pub use self::local::{LocalGateways, LockOptions};
pub use self::secret::{CostArgs, SecretArgs};
use crate::config::Cluster;
use crate::failure::{ErrorKind, Failure, Outcome};
use crate::volume::{POLL_INTERVAL, find, wait_served};
use crate::{gateway, render, status};

/// How long a gateway may take to report that it has unlocked a volume.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);

/// A volume's key, and the secret that opened it.
pub struct Opened {
    pub key: Arc<VolumeKey>,
    pub secret: Secret,
}

impl From<KeyError> for Failure {
    fn from(error: KeyError) -> Self {
        Self::new(error.to_string())
    }
}

/// Asks for a secret, and recovers the key of volume `name` from its slots.
pub async fn open(name: &str, keys: &EncryptionOptions, args: &SecretArgs) -> Outcome<Opened> {
    if !keys.is_encrypted() {
        return Err(Failure::new(format!("volume {name} is not encrypted"))
            .next("if you created it with a key, distrust the servers; otherwise it needs none"));
    }
    let mut attempts = args.attempts();
    loop {
        let secret = args.existing(name, &format!("volume {name}")).await?;
        attempts -= 1;
        match VolumeKey::recover(keys, &secret) {
            Ok(key) => {
                return Ok(Opened {
                    key: key.into(),
                    secret,
                });
            }
            Err(KeyError::Wrong(_)) if attempts > 0 => render::aside("wrong passphrase; try again"),
            Err(KeyError::Wrong(kind)) => {
                let slots = format!(
                    "repeat the command with the secret of one of its slots: {}",
                    slots(keys)
                );
                return Err(Failure::new(format!("wrong {kind} for volume {name}"))
                    .of_kind(ErrorKind::Denied)
                    .next(slots));
            }
            Err(error) => return Err(Failure::from(error).while_doing(&format!("volume {name}"))),
        }
    }
}

/// A volume's slots in words, such as `0 (passphrase), 1 (key file)`.
pub fn slots(keys: &EncryptionOptions) -> String {
    keys.slots
        .iter()
        .map(|slot| format!("{} ({})", slot.number, slot.kind))
        .collect::<Vec<_>>()
        .join(", ")
}

/// Why the volume's owner does not serve it, as `CAUSE; next: STEP`.
pub fn why_locked<'a>(status: &'a ClusterStatus, volume: &VolumeInfo) -> Option<&'a str> {
    let status::Owner::Heard(session) = status::owner(status, volume) else {
        return None;
    };
    session.report.locked.as_deref()
}

/// Says so if the volume is locked.
pub fn warn_if_locked(status: &ClusterStatus, volume: &VolumeInfo) {
    if let Some(why) = why_locked(status, volume) {
        render::aside(format!(
            "volume {} is locked: {}",
            volume.name,
            printable(why)
        ));
    }
}

/// Waits until the volume is served, if it is exported by one of `unlocked`.
pub async fn wait_unlocked(cluster: &Cluster, name: &str, unlocked: &LocalGateways) -> Outcome {
    let deadline = Instant::now() + REPORT_TIMEOUT;
    loop {
        let status = cluster.status(true).await?;
        let volume = find(&status, name)?;
        let is_local = |owner: &&str| unlocked.contains(owner) && !status.stale;
        let Some(owner) = volume.export.as_deref().filter(is_local) else {
            return Ok(());
        };
        match why_locked(&status, volume) {
            Some(why) if Instant::now() > deadline && gateway::is_up(&status, owner) => {
                return Err(Failure::new(format!(
                    "volume {name} is still locked: {why}"
                )));
            }
            Some(_) if Instant::now() <= deadline => tokio::time::sleep(POLL_INTERVAL).await,
            _ => return wait_served(cluster, name, owner).await,
        }
    }
}

/// Prepares a login from this host: unlocks the volume on the local gateways that lack its key.
pub async fn unlock_for_login(
    cluster: &Cluster,
    status: &ClusterStatus,
    volume: &VolumeInfo,
    args: &SecretArgs,
) -> Outcome {
    let name = &volume.name;
    let keys = &volume.options.encryption;
    let mut local = LocalGateways::find(cluster, name).await;
    local.check_record(volume)?;
    // A remote gateway must get the key, and so record the volume, wherever the servers say that it
    // is exported.
    let remote = crate::remote::own_gateway(cluster);
    local.retain(|gateway| {
        volume.export.is_none()
            || volume.is_served_by(gateway)
            || remote.as_deref() == Some(gateway)
    });
    if remote.is_some() {
        local = local.require(remote.as_deref())?;
    }
    if args.is_given() || keys.is_encrypted() && local.any_locked() {
        local
            .unlock(volume, &open(name, keys, args).await?.key, false)
            .await?;
    }
    match why_locked(status, volume) {
        Some(why)
            if !volume
                .session
                .owner()
                .is_some_and(|owner| local.contains(owner)) =>
        {
            Err(Failure::new(format!(
                "volume {name} is locked: {}",
                printable(why)
            )))
        }
        _ => Ok(()),
    }
}
