//! `cluster unlock-volume` and `lock-volume`.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use serde_json::json;
use tokio::time::Instant;

use crate::config::Cluster;
use crate::failure::{ErrorKind, Failure, Outcome};
use crate::keys::{self, LocalGateways, LockOptions, SecretArgs};
use crate::render;
use crate::volume::{POLL_INTERVAL, find};

/// How long `lock-volume` waits for the cluster, which it does not need, to show the lock.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub struct UnlockArgs {
    /// The volume
    name: String,
    #[command(flatten)]
    secret: SecretArgs,
    /// Unlock it only on this gateway [default: every gateway on this host]
    #[arg(long)]
    gateway: Option<String>,
}

#[derive(Debug, Args)]
pub struct LockArgs {
    /// The volume
    name: String,
    /// Lock it only on this gateway [default: every gateway on this host]
    #[arg(long)]
    gateway: Option<String>,
    /// Cut off the initiators that are logged in
    #[arg(long)]
    force: bool,
    /// Also remove the gateway's record that this name is encrypted, after the volume was deleted
    /// from another host
    #[arg(long)]
    forget: bool,
}

/// Checks the secret even if the volume is unlocked already.
pub async fn unlock(config: Option<&Path>, args: UnlockArgs) -> Outcome {
    let cluster = Cluster::find(config)?;
    let name = &args.name;
    let status = cluster.status(true).await?;
    let volume = find(&status, name)?;
    let local = LocalGateways::find(&cluster, name)
        .await
        .require(args.gateway.as_deref())?;
    local.check_record(volume)?;
    let key = keys::open(name, &volume.options.encryption, &args.secret)
        .await?
        .key;
    local.unlock(volume, &key, false).await?;
    drop(key);
    keys::wait_unlocked(&cluster, name, &local).await?;
    render::result(&json!({"volume": name, "state": "unlocked", "gateways": local.names()}));
    render::line(format!(
        "volume {name} is unlocked on {}",
        local.names().join(", ")
    ));
    for other in volume.gateways().filter(|gateway| !local.contains(gateway)) {
        render::aside(format!(
            "{other} serves it too, and needs the key as well: unlock it on that gateway's host"
        ));
    }
    Ok(())
}

pub async fn lock(config: Option<&Path>, args: LockArgs) -> Outcome {
    let cluster = Cluster::with_patience(config, STATUS_TIMEOUT)?;
    let name = &args.name;
    let local = LocalGateways::find(&cluster, name)
        .await
        .require(args.gateway.as_deref())?;
    if !local.is_recorded()
        && !find(&cluster.status(true).await?, name)?
            .options
            .encryption
            .is_encrypted()
    {
        return Err(Failure::new(format!("volume {name} is not encrypted"))
            .of_kind(ErrorKind::WrongState)
            .next(format!("`cluster unexport-volume {name}` stops serving it")));
    }
    local
        .lock(LockOptions {
            force: args.force,
            forget: args.forget,
        })
        .await?;
    let deadline = Instant::now() + STATUS_TIMEOUT;
    while !args.forget
        && Instant::now() < deadline
        && let Ok(status) = cluster.status(true).await
        && let Some(volume) = status.view.volume_named(name)
        && !status.stale
        && volume
            .export
            .as_ref()
            .is_some_and(|owner| local.contains(owner))
        && keys::why_locked(&status, volume).is_none()
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let state = if args.forget { "forgotten" } else { "locked" };
    render::result(&json!({"volume": name, "state": state, "gateways": local.names()}));
    render::line(format!(
        "volume {name} is {state} on {}",
        local.names().join(", ")
    ));
    Ok(())
}
