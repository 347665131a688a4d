//! Opens a volume through the client library. An exported volume is withdrawn from its gateway for that time.

use std::sync::Arc;

use client::crypt::VolumeKey;
use client::{Client, VolumeHandle};
use proto::cluster::VolumeInfo;

use crate::config::Cluster;
use crate::daemon::StopSignals;
use crate::failure::{Failure, Outcome};
use crate::volume::{close, wait_served};
use crate::{gateway, render};

impl From<client::Error> for Failure {
    fn from(error: client::Error) -> Self {
        Self::new(error.to_string())
    }
}

/// Runs `work` on the volume, which must have no initiator. The volume is closed and exported again even if `work`
/// fails or a signal arrives.
pub async fn with_volume<T>(
    cluster: &Cluster,
    volume: &VolumeInfo,
    key: Option<Arc<VolumeKey>>,
    work: impl AsyncFnOnce(&VolumeHandle) -> Outcome<T>,
) -> Outcome<T> {
    let (name, mut stop, mut opened) = (&volume.name, StopSignals::catch()?, None);
    let run = async {
        let client = Client::from_config_file(&cluster.path).await?;
        if volume.export.is_some() {
            render::aside(format!("volume {name} is not exported until this command ends"));
            close(cluster, volume).await?;
        }
        let handle = match key {
            Some(key) => client.open_with_key(name, key).await?,
            None => client.open(name).await?,
        };
        work(opened.insert(handle)).await
    };
    let result = tokio::select! {
        result = run => result,
        signal = stop.next() => Err(Failure::new(format!("interrupted by {signal}"))),
    };
    let closed = match opened {
        Some(handle) => handle.close().await.map_err(Failure::from),
        None => Ok(()),
    };
    if let Some(owner) = &volume.export
        && let Err(failure) = export_again(cluster, volume, owner).await
    {
        render::aside(format!(
            "warning: volume {name} is not served again; run `cluster export-volume {name}`: {failure}"
        ));
    }
    result.and_then(|result| closed.map(|()| result))
}

async fn export_again(cluster: &Cluster, volume: &VolumeInfo, owner: &str) -> Outcome {
    let exported = cluster.control.export_volume(volume.id, Some(owner)).await;
    exported.map_err(|error| Failure::control("exporting it", &error))?;
    match gateway::is_up(&cluster.status(false).await?, owner) {
        true => wait_served(cluster, &volume.name, owner).await,
        false => Ok(()),
    }
}
