//! Creates and deletes volumes.

mod nodes;

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::BoxFuture;
use proto_base::id::VolumeId;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use tokio::time::Instant;

use super::choice::{CallerHost, Chooser};
use super::error::require_level;
use super::state::{self, is_member_up};
use super::{
    Admin, Change, Error, ErrorKind, Event, GatewayRequest, Operation, PartnerRequest, Result, Step,
};

/// Timeout for nodes to create the next replica.
const CREATE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to keep waiting once all remaining replicas are on nodes that are down.
pub(super) const DOWN_TIMEOUT: Duration = Duration::from_secs(4);
/// The same for a new volume that the leader can start without those nodes, perhaps after an
/// election.
const DEGRADED_TIMEOUT: Duration = Duration::from_secs(12);
/// Timeout for nodes to delete the next replica.
const FREE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long nodes with LVM pools may take to create or delete the next replica: more than two LVM
/// command timeouts.
const LVM_STEP_TIMEOUT: Duration = Duration::from_secs(150);

/// A request for a new volume.
#[derive(Clone, Debug)]
pub struct CreateVolume {
    /// The volume. Its export and its partner are filled in from `gateways`.
    pub spec: VolumeSpec,
    /// `None` leaves the volume unexported.
    pub gateways: Option<GatewayRequest>,
    /// The caller will add key slots to the planned volume's options.
    pub encrypted: bool,
}

impl Admin {
    /// Chooses a new volume's gateways, and refuses what can be foreseen. It changes nothing, so a
    /// caller can ask for a passphrase before it passes the result to [`Self::create_volume`].
    pub fn plan_volume(&self, request: CreateVolume) -> Operation<'_, VolumeSpec> {
        Box::pin(async move {
            let attempt = format!("creating volume {}", request.spec.name);
            let checked = self
                .check_nodes_up(
                    &request.spec.name,
                    request.spec.replicas,
                    request.spec.min_in_sync,
                )
                .await;
            checked.map_err(|error| error.while_doing(&attempt))?;
            let status = self.volume_status_with_gateways(&request.spec.name).await;
            let mut status = status.map_err(|error| error.while_doing(&attempt))?;
            // Only a choice between gateways depends on the other volumes.
            let is_open =
                |it: &GatewayRequest| it.owner.is_none() || it.partner == PartnerRequest::Any;
            if status.view.gateways.len() > 1 && request.gateways.as_ref().is_some_and(is_open) {
                status.view.volumes = self
                    .status()
                    .await
                    .map_err(|error| error.while_doing(&attempt))?
                    .view
                    .volumes;
            }
            let host = self.caller_host(&status.view).await;
            plan(&status, &host, request).map_err(|error| error.while_doing(&attempt))
        })
    }

    /// Creates a volume, and waits until its replicas exist and any export is served.
    ///
    /// While nodes are down, the volume may start degraded; see [`Self::requiring_all_replicas`]. A
    /// partly created volume is removed if it cannot start, or if `interrupt` completes with its
    /// cause. If only the export fails, the volume remains.
    pub fn create_volume<'a>(
        &'a self,
        spec: VolumeSpec,
        mut interrupt: BoxFuture<'a, &'a str>,
    ) -> Operation<'a> {
        Box::pin(async move {
            let name = spec.name.clone();
            let export = spec.export.clone();
            let attempt = format!("creating volume {name}");
            let volume = match self.control.create_volume(spec).await {
                Ok(volume) => volume.id,
                Err(error) => {
                    return Err(self
                        .with_closed_pools(Error::control(&attempt, &error))
                        .await);
                }
            };
            if let Err(error) = unless(&mut interrupt, self.applied(Change::Created(volume))).await
            {
                return Err(self
                    .remove_unfinished(volume, error.while_doing(&attempt))
                    .await);
            }
            let Some(gateway) = &export else {
                return Ok(());
            };
            tokio::select! {
                served = self.applied(Change::Exported { volume: &name, gateway }) => served.map(drop),
                cause = &mut interrupt => {
                    let message = format!("volume {name} exists; interrupted by {cause} before it was served");
                    Err(ErrorKind::Interrupted.error(message))
                }
            }
        })
    }

    /// Removes a new volume after `error`, and adds the outcome to that error.
    pub(super) async fn remove_unfinished(&self, volume: VolumeId, error: Error) -> Error {
        let mut deleted = self.control.delete_volume(volume).await;
        // A gateway opens the volume as soon as it is ready. A repeat of this request may have
        // handed it to a host since.
        if deleted
            .as_ref()
            .is_err_and(|error| matches!(error.refusal(), Some(Refusal::InUse { .. })))
            && let Ok(status) = self.status().await
            && let Some(open) = status.view.volume(volume)
            && self.check_deletable(open).await.is_ok()
            && self.unexport_volume(open).await.is_ok()
        {
            deleted = self.control.delete_volume(volume).await;
        }
        if let Err(why) = deleted {
            return error.and(&format!(
                "; the partly created volume could not be removed ({why})"
            ));
        }
        // The nodes free the space even if this wait fails.
        let _ = self.applied(Change::Deleted(volume)).await;
        error.and("; the partly created volume was removed")
    }

    /// A refusal for lack of space does not say why a pool has none.
    pub(super) async fn with_closed_pools(&self, error: Error) -> Error {
        let is_about_pools = !matches!(
            error.reason,
            Some(RefusalCode::QuotaExceeded | RefusalCode::LimitReached)
        );
        if !is_about_pools || !matches!(error.kind, ErrorKind::NoSpace | ErrorKind::Invalid) {
            return error;
        }
        let Ok(ClusterStatus { view, .. }) = self.status().await else {
            return error;
        };
        let closed = view
            .pools
            .iter()
            .filter(|pool| state::is_closed(&view, pool));
        let problems = closed.flat_map(|pool| state::pool_problems(&view, pool));
        problems.fold(error, |error, problem| {
            error.and(&format!("\n  - {problem}"))
        })
    }

    /// Refuses if the volume is protected, an initiator is logged in to it, or a program has it
    /// open.
    pub fn check_deletable<'a>(&'a self, volume: &'a VolumeInfo) -> Operation<'a> {
        Box::pin(async move {
            volume.check_unprotected()?;
            let error = match self.check_unused(volume).await {
                Err(error) if matches!(error.step, Some(NextStep::LogOut { .. })) => error,
                other => return other,
            };
            let name = &volume.name;
            let gateway = volume
                .session
                .owner()
                .or(volume.export.as_deref())
                .unwrap_or("its gateway")
                .to_owned();
            Err(error
                .next(format!(
                    "log out there first, or it will log in to the next volume named {name} and \
                     write to that"
                ))
                .step(NextStep::Unexport {
                    volume: name.clone(),
                    gateway,
                }))
        })
    }

    /// Closes and deletes a volume that has no snapshots, and that no initiator uses. Its name is
    /// free at once, and its space after [`Change::Deleted`]. It bypasses the trash.
    pub fn delete_volume<'a>(&'a self, volume: &'a VolumeInfo) -> Operation<'a> {
        Box::pin(async move {
            self.check_snapshots_deletable(volume, false).await?;
            self.check_deletable(volume).await?;
            if volume.export.is_some() || volume.session.owner().is_some() {
                self.unexport_volume(volume).await?;
            }
            let deleted = self.control.delete_volume(volume.id).await;
            deleted.map(drop).map_err(|error| {
                Error::control(&format!("deleting volume {}", volume.name), &error)
            })
        })
    }

    pub(super) async fn wait_created(&self, id: VolumeId) -> Result<ClusterStatus> {
        let mut poller = self.volume_poller(id);
        let mut timer = ReplicaTimer::new(CREATE_TIMEOUT);
        loop {
            let status = poller.status().await?;
            let Some(volume) = status.view.volume(id) else {
                return Err(ErrorKind::Interrupted.error("the volume was deleted during creation"));
            };
            if volume.state != VolumeState::Creating {
                if let Some(warning) =
                    nodes::check_complete(&status, volume, self.requires_all_replicas)?
                {
                    poller.progress.end();
                    self.emit(Event::Warning(warning));
                }
                return Ok(status);
            }
            let replicas: Vec<&ReplicaInfo> = volume
                .mirrors
                .iter()
                .flat_map(|mirror| &mirror.replicas)
                .collect();
            if let Some((replica, failure)) =
                replicas.iter().find_map(|r| Some((r, r.failure.as_ref()?)))
            {
                let place = state::place(&status.view, replica);
                let error = ErrorKind::Failed
                    .error(format!("{place} cannot create its replica: {failure}"));
                return Err(error.next("repair or remove that pool, then create the volume again"));
            }
            let waiting: Vec<&ReplicaInfo> = replicas
                .iter()
                .copied()
                .filter(|replica| !replica.ready)
                .collect();
            let enough = nodes::check_up(
                &status,
                volume.replicas,
                volume.min_in_sync,
                self.requires_all_replicas,
            );
            let may_degrade = status.view.feature_level >= FeatureLevel::DEGRADED_CREATION;
            timer.down_limit = if may_degrade && enough.is_ok() {
                DEGRADED_TIMEOUT
            } else {
                DOWN_TIMEOUT
            };
            // The leader is about to start the volume without the node.
            if may_degrade
                && self.requires_all_replicas
                && waiting.iter().any(|replica| is_down(&status, replica))
            {
                enough?;
            }
            if timer.has_expired(&status, &waiting) {
                return Err(not_created(&status, &waiting));
            }
            let step = Step::CreatingReplicas {
                created: replicas.len() - waiting.len(),
                total: replicas.len(),
            };
            poller.progress.report_volume(&volume.name, step);
        }
    }

    pub(super) async fn wait_freed(&self, id: VolumeId) -> Result<ClusterStatus> {
        let mut poller = self.volume_poller(id);
        let mut timer = ReplicaTimer::new(FREE_TIMEOUT);
        loop {
            let status = poller.status().await?;
            let Some(left) = status.view.volume(id).filter(|it| !it.lifecycle.hidden) else {
                return Ok(status);
            };
            let waiting: Vec<&ReplicaInfo> =
                left.mirrors.iter().flat_map(MirrorInfo::placed).collect();
            if timer.has_expired(&status, &waiting) {
                let Some(stuck) = waiting
                    .into_iter()
                    .find(|replica| !is_down(&status, replica))
                else {
                    return Ok(status);
                };
                let place = state::place(&status.view, stuck);
                let node = state::name(&status.view, stuck.node);
                let error =
                    ErrorKind::TimedOut.error(format!("{place} has not deleted its replica"));
                return Err(error
                    .next("repair that pool; the node keeps trying")
                    .step(NextStep::ShowNode { node }));
            }
        }
    }
}

/// Runs `work` until `interrupt` completes with its cause.
pub(super) async fn unless<T>(
    interrupt: &mut BoxFuture<'_, &str>,
    work: Operation<'_, T>,
) -> Result<T> {
    tokio::select! {
        result = work => result,
        cause = interrupt => Err(ErrorKind::Interrupted.error(format!("interrupted by {cause}"))),
    }
}

pub(super) fn plan(
    status: &ClusterStatus,
    host: &CallerHost,
    request: CreateVolume,
) -> Result<VolumeSpec> {
    let CreateVolume {
        mut spec,
        gateways,
        encrypted,
    } = request;
    spec.export = None;
    if spec.chunk_size == VolumeSpec::AUTO {
        spec.chunk_size = VolumeSpec::DEFAULT_CHUNK_BYTES;
    }
    // An older leader does not choose the number of mirrors.
    if spec.stripes == VolumeSpec::AUTO && status.view.feature_level < FeatureLevel::POOL_CLASSES {
        spec.stripes = VolumeSpec::DEFAULT_STRIPES;
    }
    spec.options.failover.partner = None;
    if let Some(share) = &mut spec.options.share {
        require_level(&status.view, FeatureLevel::SHARES, "a share")?;
        share.nfs_4_2 |= super::shares::allows_nfs_4_2(status);
    }
    let protocol = spec.options.protocol;
    if protocol == Protocol::Nvme {
        require_level(&status.view, FeatureLevel::NVME, "NVMe/TCP")?;
    }
    if let Some(gateways) = gateways {
        let floating = spec.options.failover.floating_ip;
        let (owner, partner) = Chooser {
            status,
            host,
            volume: None,
            floating,
            protocol,
            is_share: spec.options.share.is_some(),
        }
        .choose(&gateways)?;
        spec.export = Some(owner);
        spec.options.failover.partner = partner;
    }
    if !spec.options.labels.is_empty() {
        require_level(&status.view, FeatureLevel::LABELS, "a label")?;
        check_labels(&spec.options.labels)?;
    }
    require_level(&status.view, spec.options.needed_level(), "this option")?;
    if encrypted {
        require_level(&status.view, FeatureLevel::VOLUME_OPTIONS, "encryption")?;
        if status.view.volume_named(&spec.name).is_some() {
            let error = ErrorKind::AlreadyExists.error("it already exists");
            return Err(error.next("choose another name, or delete the old one first"));
        }
    }
    Ok(spec)
}

fn is_down(status: &ClusterStatus, replica: &ReplicaInfo) -> bool {
    is_member_up(status, replica.node) == Some(false)
}

fn not_created(status: &ClusterStatus, waiting: &[&ReplicaInfo]) -> Error {
    let describe = |replica: &&ReplicaInfo| {
        let condition = match is_member_up(status, replica.node) {
            Some(true) => "up",
            Some(false) => "down",
            None => "unknown",
        };
        format!("{} ({condition})", state::name(&status.view, replica.node))
    };
    let nodes = Vec::from_iter(waiting.iter().map(describe).collect::<BTreeSet<_>>());
    ErrorKind::Unavailable
        .error(format!(
            "{} did not create their replicas",
            nodes.join(", ")
        ))
        .because(RefusalCode::TooFewNodes)
        .next("start them, then create the volume again")
        .step(NextStep::list(Objects::Nodes))
}

/// Limits a wait for nodes to create or delete replicas.
struct ReplicaTimer {
    /// Restarts whenever the number of awaited replicas changes.
    stall_limit: Duration,
    /// Applies once all awaited replicas are on nodes that are down.
    down_limit: Duration,
    awaited: usize,
    changed: Instant,
    all_down_since: Option<Instant>,
}

impl ReplicaTimer {
    fn new(stall_limit: Duration) -> Self {
        Self {
            stall_limit,
            down_limit: DOWN_TIMEOUT,
            awaited: 0,
            changed: Instant::now(),
            all_down_since: None,
        }
    }

    fn has_expired(&mut self, status: &ClusterStatus, awaited: &[&ReplicaInfo]) -> bool {
        if std::mem::replace(&mut self.awaited, awaited.len()) != awaited.len() {
            self.changed = Instant::now();
        }
        let all_down =
            !awaited.is_empty() && awaited.iter().all(|replica| is_down(status, replica));
        self.all_down_since = all_down.then(|| self.all_down_since.unwrap_or_else(Instant::now));
        let uses_lvm = |pool: &Pool| {
            state::is_lvm(pool) && awaited.iter().any(|replica| replica.node == pool.node)
        };
        let limit = if status.view.pools.iter().any(uses_lvm) {
            LVM_STEP_TIMEOUT
        } else {
            self.stall_limit
        };
        self.changed.elapsed() > limit
            || self
                .all_down_since
                .is_some_and(|since| since.elapsed() > self.down_limit)
    }
}
