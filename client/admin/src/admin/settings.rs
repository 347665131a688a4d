//! Changes a volume's options and settings while it is served.

use std::time::Duration;

use proto_cluster::cluster::{ClusterStatus, OptionsChange, VolumeInfo, is_default};
use proto_cluster::level::FeatureLevel;

use super::error::require_level;
use super::{Admin, Change, Error, Event, Operation, Result, Warning, state};

/// How long the owner may take to receive new options.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for asking the owner once. This host may have no route to it.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

impl Admin {
    /// Changes the given options, all together or not at all. Returns the changed volume once its
    /// owner has them.
    pub fn change_options<'a>(
        &'a self,
        name: &'a str,
        change: OptionsChange,
    ) -> Operation<'a, VolumeInfo> {
        Box::pin(async move {
            let status = self.volume_status(name).await?;
            let id = state::volume(&status, name)?.id;
            if !is_default(&change.labels) {
                require_level(&status.view, FeatureLevel::LABELS, "a label")?;
            }
            require_level(&status.view, change.needed_level(), "this option")?;
            let changed = self.control.change_options(id, change).await;
            let changed = changed
                .map_err(|error| Error::control(&format!("changing volume {name}"), &error))?;
            // This is the change's revision, or a later one.
            let revision = self.control.revision();
            self.wait_applied(Change::Options {
                volume: name,
                revision,
            })
            .await?;
            Ok(changed)
        })
    }

    /// Limits the bytes per second that a resync compares. `None` removes the limit.
    pub fn set_resync_limit<'a>(&'a self, name: &'a str, limit: Option<u64>) -> Operation<'a> {
        Box::pin(async move {
            let set = self
                .control
                .set_volume(self.volume(name).await?.id, limit)
                .await;
            set.map(drop).map_err(|error| {
                Error::control(
                    &format!("setting the resync limit of volume {name}"),
                    &error,
                )
            })
        })
    }

    /// Sets the replicas per mirror, and how many must be in sync for writes. `None` keeps a
    /// setting. The replicas are added or removed after [`Change::ReplicaCount`].
    pub fn set_redundancy<'a>(
        &'a self,
        name: &'a str,
        replicas: Option<u32>,
        min_in_sync: Option<u32>,
    ) -> Operation<'a> {
        Box::pin(async move {
            let status = self.status().await?;
            let set = self
                .control
                .set_redundancy(state::volume(&status, name)?.id, replicas, min_in_sync)
                .await;
            set.map(drop)
                .map_err(|error| Error::control(&format!("changing volume {name}"), &error))
        })
    }

    /// An owner that is down, or that cannot be asked from this host, still follows the metadata.
    /// So this never fails because of the owner.
    pub(super) async fn wait_options(&self, name: &str, revision: u64) -> Result<ClusterStatus> {
        let mut poller = self.poller();
        loop {
            let status = poller.status().await?;
            let owner = state::volume(&status, name)?
                .export
                .as_deref()
                .filter(|owner| state::is_up(&status, owner));
            let Some(owner) = owner.and_then(|owner| status.view.gateway(owner)) else {
                return Ok(status);
            };
            let reply = tokio::time::timeout(ASK_TIMEOUT, self.ask_sessions(owner, None)).await;
            if !matches!(reply, Ok(Ok(reply)) if reply.revision < revision) {
                return Ok(status);
            }
            if poller.waited() > RECEIVE_TIMEOUT {
                let volume = name.to_owned();
                let gateway = owner.name.clone();
                self.emit(Event::Warning(Warning::OptionsPending { volume, gateway }));
                return Ok(status);
            }
        }
    }
}
