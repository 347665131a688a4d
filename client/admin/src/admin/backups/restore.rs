//! Creates a volume from a backup. Hosts get it when it is complete, or at once in a live restore
//! (B8).

use proto_base::catalogue::BackupOrigin;
use proto_cluster::cluster::*;
use uuid::Uuid;

use super::jobs::check_limit;
use super::{BackupName, able_gateways, repository};
use crate::admin::{
    Admin, Change, CreateVolume, Error, ErrorKind, GatewayRequest, Operation, Result, Step,
};

/// A request for a new volume with the contents of a backup. `None` takes the backup's value.
#[derive(Clone, Debug)]
pub struct RestoreVolume {
    pub backup: BackupName,
    pub name: String,
    /// Serve the volume at once, and fill it in the background.
    pub live: bool,
    pub replicas: Option<u32>,
    pub stripes: Option<u32>,
    /// A backup records no class.
    pub class: PoolClass,
    /// `None` leaves the volume unexported.
    pub gateways: Option<GatewayRequest>,
    /// Bytes per second. The reads of a live restore's hosts are not limited.
    pub limit: Option<u64>,
}

/// A restore that has begun.
#[derive(Clone, Debug)]
pub struct Restoring {
    pub backup: ListedBackup,
    pub volume: VolumeInfo,
    /// `None` for a live restore.
    pub job: Option<Uuid>,
}

/// The parameters of a volume that is to hold a backup.
pub(super) fn spec_of(
    backup: &ListedBackup,
    name: &str,
    replicas: Option<u32>,
    stripes: Option<u32>,
) -> VolumeSpec {
    let spec = backup.spec.clone().with_replicas(replicas);
    VolumeSpec {
        name: name.into(),
        stripes: stripes.unwrap_or(spec.stripes),
        export: None,
        ..spec
    }
}

impl Admin {
    /// Creates the volume, and starts to fill it. A live restore is served when this returns.
    pub fn restore_volume(&self, request: RestoreVolume) -> Operation<'_, Restoring> {
        Box::pin(async move {
            let attempt = format!("restoring {}", request.backup);
            self.start_restore(request)
                .await
                .map_err(|error| error.while_doing(&attempt))
        })
    }

    async fn start_restore(&self, request: RestoreVolume) -> Result<Restoring> {
        let RestoreVolume {
            backup: source,
            name,
            live,
            replicas,
            stripes,
            class,
            mut gateways,
            limit,
        } = request;
        check_limit(limit)?;
        let backup = self.find_own_backup(&source).await?;
        let status = self.status().await?;
        if let Some(gateways) = gateways.as_mut()
            && live
        {
            let able = able_gateways(&status, &source.repository)?;
            gateways.preferred.retain(|gateway| able.contains(gateway));
            if self.own_gateway.is_none() {
                gateways.preferred.extend(
                    able.into_iter()
                        .filter(|gateway| !status.view.is_remote(gateway)),
                );
            }
        }
        let mut spec = spec_of(&backup, &name, replicas, stripes);
        spec.options.class = class;
        let spec = self
            .plan_volume(CreateVolume {
                spec,
                gateways,
                encrypted: false,
            })
            .await?;
        let owner = spec.export.clone();
        let mut job = None;
        let created = if live {
            let able = &repository(&status, &source.repository)?.gateways;
            if let Some(gateway) = owner
                .iter()
                .chain(&spec.options.failover.partner)
                .find(|it| !able.contains(*it))
            {
                let error = ErrorKind::Invalid
                    .error(format!("{gateway} lacks repository {}", source.repository));
                return Err(error.step(NextStep::AddRepository { gateway: None }));
            }
            let BackupRef {
                cluster,
                id,
                index,
                name,
            } = backup.backup.clone();
            let repository = source.repository;
            let position = index as u32;
            let origin = BackupOrigin {
                repository,
                cluster,
                id,
                position,
                name,
                bytes_per_second: limit,
            };
            self.control
                .restore_live(origin, spec)
                .await
                .map(drop)
                .map_err(|error| Error::of_snapshots(&error))
        } else {
            let task = JobTask::Restore {
                backup: backup.backup.clone(),
                spec: Box::new(spec),
            };
            self.submit(&source.repository, limit, task)
                .await
                .map(|id| job = Some(id))
        };
        if let Err(error) = created {
            return Err(self.with_closed_pools(error).await);
        }
        let id = self.volume(&name).await?.id;
        if let Err(error) = self.wait_applied(Change::Created(id)).await {
            return Err(self.remove_unfinished(id, error).await);
        }
        if let Some(gateway) = owner.as_deref()
            && live
        {
            let served = self
                .wait_applied(Change::Exported {
                    volume: &name,
                    gateway,
                })
                .await;
            served.map_err(|error| error.and("; the restore goes on"))?;
        }
        Ok(Restoring {
            backup,
            volume: self.volume(&name).await?,
            job,
        })
    }

    /// Waits until the volume no longer needs its backup, and any export is served. The wait has no
    /// time limit.
    pub fn wait_restored<'a>(&'a self, restoring: &'a Restoring) -> Operation<'a> {
        Box::pin(async move {
            let name = &restoring.volume.name;
            let Some(job) = restoring.job else {
                return self.wait_filled(&restoring.volume).await;
            };
            let unfinished = format!(
                "; volume {name} is incomplete, and `cluster delete-volume {name}` removes it"
            );
            let ended = self.wait_job(job).await;
            ended.map_err(|error| {
                if error.kind == ErrorKind::Unavailable {
                    error
                } else {
                    error.and(&unfinished)
                }
            })?;
            if let Some(gateway) = &self.volume(name).await?.export {
                self.wait_applied(Change::Exported {
                    volume: name,
                    gateway,
                })
                .await?;
            }
            Ok(())
        })
    }

    /// Waits for the end of a live restore.
    pub(in crate::admin) async fn wait_filled(&self, volume: &VolumeInfo) -> Result {
        let mut poller = self.poller();
        loop {
            let status = poller.status().await?;
            let current = status
                .view
                .volume(volume.id)
                .filter(|volume| !volume.is_deleted());
            let current =
                current.ok_or_else(|| ErrorKind::Interrupted.error("the volume was deleted"))?;
            let Some((restore, origin)) = current
                .snapshots
                .restore
                .as_ref()
                .zip(current.snapshots.origin)
            else {
                return Ok(());
            };
            let obstacle = restore
                .failure
                .as_ref()
                .map(|cause| format!("retrying: {cause}"));
            let step = Step::Transferring {
                done_bytes: restore.done_bytes,
                total_bytes: origin.size,
                obstacle,
            };
            poller.progress.report_volume(&current.name, step);
        }
    }
}
