//! Grows a volume.

mod plan;

use std::collections::BTreeSet;
use std::time::Duration;

use proto_base::id::VolumeId;
use proto_base::size;
use proto_cluster::cluster::{ClusterStatus, NextStep, RefusalCode, VolumeInfo};
use proto_placement::growth::IfFull;
use tokio::time::Instant;

pub use self::plan::{ResizeCopy, ResizePlan};
use super::healing::POLL_INTERVAL;
use super::{Admin, Change, Error, ErrorKind, Estimator, Operation, Result, Step, gateways, state};

/// How long [`Admin::resize_volume`] waits for moves. They continue afterwards.
const MOVE_TIMEOUT: Duration = Duration::from_secs(5);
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

impl NewSize {
    fn total_for(self, volume: &VolumeInfo) -> Result<u64> {
        let new = match self {
            Self::Total(bytes) => bytes,
            Self::More(bytes) => volume.size.saturating_add(bytes),
        };
        if new < volume.size {
            let name = &volume.name;
            let old = size::show(volume.size);
            let new = size::show(new);
            let error = ErrorKind::Invalid.error(format!(
                "volume {name} has {old}, and cannot shrink to {new}"
            ));
            return Err(error.next("create a smaller volume and copy the data to it"));
        }
        Ok(new)
    }
}

/// A resize that the cluster has accepted.
#[derive(Clone, Debug)]
pub struct StartedResize {
    pub volume: VolumeId,
    attempt: String,
    pub previous_bytes: u64,
    pub size_bytes: u64,
    /// The size of an earlier request that this request has replaced or withdrawn.
    pub replaced_bytes: Option<u64>,
    /// The scheduler must make room first, and finishes the resize without the caller.
    pub is_job: bool,
    pub copies: Vec<ResizeCopy>,
}

impl StartedResize {
    /// The volume, unless the request has ended without growing it.
    fn follow<'a>(&self, status: &'a ClusterStatus) -> Result<&'a VolumeInfo> {
        let Some(volume) = status
            .view
            .volume(self.volume)
            .filter(|it| !it.is_deleted())
        else {
            return Err(ErrorKind::Interrupted
                .error("the volume was deleted")
                .while_doing(&self.attempt));
        };
        if volume.size >= self.size_bytes || volume.resize.requested() == Some(self.size_bytes) {
            return Ok(volume);
        }
        let error = match &volume.resize.failure {
            Some(why) => ErrorKind::Failed.error(why),
            None => {
                ErrorKind::Interrupted.error("it was cancelled, or another resize has replaced it")
            }
        };
        let next = format!("the volume still has {}", size::show(volume.size));
        Err(error
            .while_doing(&self.attempt)
            .next(next)
            .step(NextStep::RemoveCause))
    }
}

fn attempt_words(name: &str, size_bytes: u64) -> String {
    format!("resizing volume {name} to {}", size::show(size_bytes))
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
    /// space, the volume keeps its size. If replicas must move for more than a few seconds, the
    /// call times out, and the volume grows later.
    pub fn resize_volume<'a>(&'a self, name: &'a str, size: NewSize) -> Operation<'a, Resized> {
        Box::pin(async move {
            let started = self.start_resize(name, size, IfFull::Move).await?;
            self.finish_resize(&started).await
        })
    }

    /// Requests a size. The present size withdraws an earlier request.
    pub fn start_resize<'a>(
        &'a self,
        name: &'a str,
        size: NewSize,
        if_full: IfFull,
    ) -> Operation<'a, StartedResize> {
        Box::pin(async move {
            let status = self.volume_status(name).await?;
            let old = state::volume(&status, name)?;
            let new = size.total_for(old)?;
            let attempt = attempt_words(name, new);
            let reply = match if_full {
                IfFull::Move => self.control.resize_volume_with_moves(old.id, new),
                IfFull::Refuse => self.control.resize_volume(old.id, new),
            };
            let volume = reply
                .await
                .map_err(|error| Error::control(&attempt, &error))?;
            Ok(StartedResize {
                volume: old.id,
                attempt,
                previous_bytes: old.size,
                size_bytes: new,
                replaced_bytes: old.resize.requested().filter(|earlier| *earlier != new),
                is_job: volume.resize.wanted.is_some(),
                copies: plan::copies(&status.view, &volume, volume.resize.moves()),
            })
        })
    }

    /// Waits until every replica has room. The wait has no time limit, and abandoning it does not
    /// stop the resize.
    pub fn wait_for_room<'a>(
        &'a self,
        started: &'a StartedResize,
        estimator: &'a dyn Estimator,
    ) -> Operation<'a> {
        Box::pin(async move {
            let mut poller = self.poller().every(POLL_INTERVAL);
            loop {
                let status = poller
                    .status()
                    .await
                    .map_err(|error| error.and("; the resize continues"))?;
                let volume = started.follow(&status)?;
                if volume.size >= started.size_bytes || volume.resize.target.is_some() {
                    return Ok(());
                }
                let remaining = estimator.of_resize(&status, volume);
                poller
                    .progress
                    .report_volume(&volume.name, Step::MovingReplicas(remaining));
            }
        })
    }

    /// The part of [`Self::resize_volume`] that follows the request.
    pub fn finish_resize<'a>(&'a self, started: &'a StartedResize) -> Operation<'a, Resized> {
        Box::pin(async move {
            let name = self.commit_size(started).await?;
            let status = self.wait_applied(Change::Resized { volume: &name }).await?;
            let pending_nodes = waiting_nodes(&status, started.follow(&status)?);
            Ok(Resized {
                status,
                previous_bytes: started.previous_bytes,
                pending_nodes,
            })
        })
    }

    /// Waits until the nodes have extended their storage and the size is committed. Returns the
    /// volume's name at that time.
    async fn commit_size(&self, started: &StartedResize) -> Result<String> {
        let attempt = &started.attempt;
        let mut poller = self.poller();
        let mut requested = Instant::now();
        loop {
            let status = poller.status().await?;
            let volume = started.follow(&status)?;
            let name = &volume.name;
            if volume.size >= started.size_bytes {
                return Ok(name.clone());
            }
            if volume.resize.target.is_none() {
                if poller.waited() <= MOVE_TIMEOUT {
                    continue;
                }
                return Err(ErrorKind::TimedOut
                    .error(format!(
                        "{attempt}: its replicas are moving to pools that have room"
                    ))
                    .because(RefusalCode::Busy)
                    .step(NextStep::AwaitMoves {
                        volume: name.clone(),
                    }));
            }
            if !started.is_job && requested.elapsed() > REPEAT_INTERVAL {
                let repeated = self
                    .control
                    .resize_volume(volume.id, started.size_bytes)
                    .await;
                repeated.map_err(|error| Error::control(attempt, &error))?;
                requested = Instant::now();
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
