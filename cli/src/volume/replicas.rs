//! Creates a volume, and waits for nodes to create or delete its replicas.

use std::time::Duration;

use client::control::ControlError;
use proto::cluster::*;
use proto::id::VolumeId;
use tokio::time::Instant;

use super::{POLL_INTERVAL, wait_served};
use crate::config::Cluster;
use crate::daemon::StopSignals;
use crate::failure::{Failure, Outcome};
use crate::status::pools;
use crate::{render, status};

/// Timeout for nodes to create the next replica.
const CREATE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to keep waiting once all remaining replicas are on nodes that are down.
const DOWN_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for nodes to delete the next replica.
const FREE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long nodes with LVM pools may take to create or delete the next replica: more than two LVM command timeouts.
const LVM_STEP_TIMEOUT: Duration = Duration::from_secs(150);

/// Creates a volume, and waits until its replicas exist and any export is served. A partly created volume is removed
/// if a node fails or a signal arrives.
///
/// # Errors
/// As [`create`](crate::commands::volume::create).
pub async fn make(cluster: &Cluster, spec: VolumeSpec) -> Outcome {
    let (name, export) = (spec.name.clone(), spec.export.clone());
    let attempt = format!("creating volume {name}");
    let mut stop = StopSignals::catch()?;
    let volume =
        cluster.control.create_volume(spec).await.map_err(|error: ControlError| Failure::control(&attempt, &error))?;
    let made = tokio::select! {
        made = wait_created(cluster, &volume) => made,
        signal = stop.next() => Err(Failure::new(format!("interrupted by {signal}"))),
    };
    if let Err(failure) = made {
        let removed = match cluster.control.delete_volume(volume.id).await {
            Ok(_) => {
                let _ = wait_freed(cluster, volume.id).await;
                "; the partly created volume was removed".to_owned()
            }
            Err(error) => format!("; the partly created volume could not be removed ({error})"),
        };
        return Err(failure.while_doing(&attempt).and(&removed));
    }
    let Some(gateway) = &export else { return Ok(()) };
    tokio::select! {
        served = wait_served(cluster, &name, gateway) => served,
        signal = stop.next() => {
            Err(Failure::new(format!("volume {name} exists; interrupted by {signal} before it was served")))
        }
    }
}

/// Whether the nodes of all `waiting` replicas have been down for [`DOWN_TIMEOUT`]. `since` records when that began.
fn only_down_nodes_remain(status: &ClusterStatus, waiting: &[&ReplicaInfo], since: &mut Option<Instant>) -> bool {
    let is_down = |replica: &&ReplicaInfo| status::member_state(status, replica.node).0 == "down";
    let all_down = !waiting.is_empty() && waiting.iter().all(is_down);
    *since = all_down.then(|| since.unwrap_or_else(Instant::now));
    since.is_some_and(|since| since.elapsed() > DOWN_TIMEOUT)
}

/// A time limit that restarts whenever the number of awaited replicas changes.
struct StallTimer {
    limit: Duration,
    awaited: usize,
    since: Instant,
}

impl StallTimer {
    fn new(limit: Duration) -> Self {
        Self { limit, awaited: 0, since: Instant::now() }
    }

    fn has_expired(&mut self, view: &ClusterView, awaited: &[&ReplicaInfo]) -> bool {
        if std::mem::replace(&mut self.awaited, awaited.len()) != awaited.len() {
            self.since = Instant::now();
        }
        let uses_lvm = |pool: &Pool| pools::is_lvm(pool) && awaited.iter().any(|replica| replica.node == pool.node);
        self.since.elapsed() > if view.pools.iter().any(uses_lvm) { LVM_STEP_TIMEOUT } else { self.limit }
    }
}

/// Waits until every replica has been created.
async fn wait_created(cluster: &Cluster, volume: &VolumeInfo) -> Outcome {
    let mut timer = StallTimer::new(CREATE_TIMEOUT);
    let mut progress = render::Progress::new(format!("volume {}:", volume.name));
    let mut only_down_since: Option<Instant> = None;
    loop {
        let status = cluster.status(false).await?;
        let Some(volume) = status.view.volume(volume.id) else {
            return Err(Failure::new("the volume was deleted during creation"));
        };
        if volume.state != VolumeState::Creating {
            return Ok(());
        }
        let replicas = || volume.mirrors.iter().flat_map(|mirror| &mirror.replicas);
        if let Some((replica, failure)) = replicas().find_map(|r| r.failure.as_ref().map(|failure| (r, failure))) {
            let place = status::place(&status.view, replica);
            return Err(Failure::new(format!("{place} cannot create its replica: {failure}"))
                .next("repair or remove that pool, then create the volume again"));
        }
        let waiting: Vec<&ReplicaInfo> = replicas().filter(|replica| !replica.ready).collect();
        if only_down_nodes_remain(&status, &waiting, &mut only_down_since) || timer.has_expired(&status.view, &waiting)
        {
            let mut nodes: Vec<String> = waiting
                .iter()
                .map(|replica| {
                    let (state, _) = status::member_state(&status, replica.node);
                    format!("{} ({state})", status::name(&status.view, replica.node))
                })
                .collect();
            nodes.sort();
            nodes.dedup();
            return Err(Failure::new(format!("{} did not create their replicas", nodes.join(", ")))
                .next("start them (`cluster list-nodes` shows them), then create the volume again"));
        }
        progress.at(format!("{} of {} replicas created", replicas().count() - waiting.len(), replicas().count()));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until every running node has deleted its replicas, which frees their space.
pub(crate) async fn wait_freed(cluster: &Cluster, deleted: VolumeId) -> Outcome {
    let mut timer = StallTimer::new(FREE_TIMEOUT);
    let mut only_down_since: Option<Instant> = None;
    loop {
        let status = cluster.status(false).await?;
        let Some(left) = status.view.volume(deleted) else { return Ok(()) };
        let waiting: Vec<&ReplicaInfo> = left.mirrors.iter().flat_map(MirrorInfo::placed).collect();
        if only_down_nodes_remain(&status, &waiting, &mut only_down_since) {
            return Ok(());
        }
        if timer.has_expired(&status.view, &waiting) {
            let is_up = |replica: &&ReplicaInfo| status::member_state(&status, replica.node).0 != "down";
            let Some(stuck) = waiting.into_iter().find(is_up) else { return Ok(()) };
            let (place, node) = (status::place(&status.view, stuck), status::name(&status.view, stuck.node));
            return Err(Failure::new(format!("{place} has not deleted its replica"))
                .next(format!("repair that pool as `cluster show-node {node}` says; the node keeps trying")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
