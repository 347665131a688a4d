//! Grows a volume.

use std::collections::BTreeSet;
use std::time::Duration;

use proto_base::size;
use proto_cluster::cluster::{ClusterStatus, NextStep, VolumeInfo};
use tokio::time::Instant;

use super::{Admin, Change, Error, ErrorKind, Operation, Result, Step, gateways, state};

/// Timeout for the nodes to extend their storage.
const EXTEND_TIMEOUT: Duration = Duration::from_secs(90);
/// The request is repeated at this interval, so that it stops waiting for a node that has gone
/// down.
const REPEAT_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for the volume's gateway to serve the new size.
const SERVE_TIMEOUT: Duration = Duration::from_secs(15);

/// A volume's new size, in bytes.
#[derive(Clone, Copy, Debug)]
pub enum NewSize {
    Total(u64),
    /// The growth.
    More(u64),
}

/// The result of a resize.
#[derive(Clone, Debug)]
pub struct Resized {
    /// A status in which the volume has its new size.
    pub status: ClusterStatus,
    pub previous_bytes: u64,
    /// The nodes that extend their replicas when they are back in service.
    pub pending_nodes: Vec<String>,
}

impl Admin {
    /// Grows a volume, and returns once initiators see the new size. If a node cannot provide the
    /// space, the volume keeps its size.
    pub fn resize_volume<'a>(&'a self, name: &'a str, size: NewSize) -> Operation<'a, Resized> {
        Box::pin(async move {
            let old = self.volume(name).await?;
            let new = match size {
                NewSize::Total(bytes) => bytes,
                NewSize::More(bytes) => old.size.saturating_add(bytes),
            };
            if new < old.size {
                let old = size::show(old.size);
                let new = size::show(new);
                let error = ErrorKind::Invalid.error(format!(
                    "volume {name} has {old}, and cannot shrink to {new}"
                ));
                return Err(error.next("create a smaller volume and copy the data to it"));
            }
            self.commit_size(&old, new).await?;
            let status = self.wait_applied(Change::Resized { volume: name }).await?;
            let pending_nodes = waiting_nodes(&status, state::volume(&status, name)?);
            Ok(Resized {
                status,
                previous_bytes: old.size,
                pending_nodes,
            })
        })
    }

    /// Requests the size until the nodes have extended their storage and the size is committed.
    async fn commit_size(&self, old: &VolumeInfo, new: u64) -> Result {
        let name = &old.name;
        let mut poller = self.poller();
        let attempt = format!("resizing volume {name} to {}", size::show(new));
        let mut requested: Option<Instant> = None;
        loop {
            if requested.is_none_or(|requested| requested.elapsed() > REPEAT_INTERVAL) {
                self.control
                    .resize_volume(old.id, new)
                    .await
                    .map_err(|error| Error::control(&attempt, &error))?;
                requested = Some(Instant::now());
            }
            let status = poller.status().await?;
            let volume = state::volume(&status, name)?;
            if volume.size >= new {
                return Ok(());
            }
            if volume.resize.target != Some(new) {
                let error = match &volume.resize.failure {
                    Some(why) => ErrorKind::Failed.error(why),
                    None => ErrorKind::Interrupted.error("another resize has replaced this one"),
                };
                let size = size::show(volume.size);
                let next = format!("the volume still has {size}");
                return Err(error
                    .while_doing(&attempt)
                    .next(next)
                    .step(NextStep::RemoveCause));
            }
            let nodes = waiting_nodes(&status, volume);
            if poller.waited() > EXTEND_TIMEOUT {
                let message = format!(
                    "{attempt}: the storage on {} has not been extended",
                    nodes.join(", ")
                );
                return Err(ErrorKind::TimedOut
                    .error(message)
                    .step(NextStep::AwaitResize {
                        volume: name.clone(),
                        size_bytes: volume.size,
                    }));
            }
            poller
                .progress
                .report_volume(name, Step::ExtendingStorage { nodes });
        }
    }

    /// Any later session opens with the new size, and a gateway that cannot be asked from this host
    /// still follows the metadata.
    pub(super) async fn wait_size_served(&self, name: &str) -> Result<ClusterStatus> {
        let mut poller = self.poller();
        loop {
            let status = poller.status().await?;
            let volume = state::volume(&status, name)?;
            let Some(owner) = volume
                .session
                .owner()
                .and_then(|it| status.view.gateway(it))
            else {
                return Ok(status);
            };
            let stats = gateways::volume_stats(
                self.control.tls(),
                &owner.name,
                &owner.control_addr,
                volume.id,
            )
            .await;
            if !matches!(stats, Ok(Some(stats)) if stats.size < volume.size) {
                return Ok(status);
            }
            if poller.waited() > SERVE_TIMEOUT {
                return Err(ErrorKind::TimedOut
                    .error(format!(
                        "volume {name} has grown, but {} still serves the old size",
                        owner.name
                    ))
                    .next("the gateway may not reach the members")
                    .step(NextStep::CheckStatus));
            }
        }
    }
}

/// The names of the nodes that have yet to extend a replica's storage.
fn waiting_nodes(status: &ClusterStatus, volume: &VolumeInfo) -> Vec<String> {
    let waiting = volume.extensions();
    let replicas = volume.mirrors.iter().flat_map(|mirror| &mirror.replicas);
    let replicas = replicas.filter(|replica| waiting.contains_key(&replica.id));
    let names: BTreeSet<_> = replicas
        .filter_map(|it| Some(status.view.member(it.node)?.name.clone()))
        .collect();
    names.into_iter().collect()
}
