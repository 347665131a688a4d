//! Makes volumes standbys: new ones, former primaries (B11), and primaries that hand over (B10).

use proto::cluster::*;
use uuid::Uuid;

use super::jobs::{check_limit, step_of};
use super::restore::spec_of;
use super::{BackupName, BackupVolumes};
use crate::admin::snapshots::group;
use crate::admin::{Admin, CreateVolume, Error, ErrorKind, Operation, Result, state};

/// A request to keep volumes equal to the newest backup of their primaries.
#[derive(Clone, Debug)]
pub struct FollowVolumes {
    /// Each primary, and its standby's name. Several are one group, which applies only backups that have all of them.
    pub volumes: Vec<(BackupName, String)>,
    /// For new volumes. `None` takes the primary's value.
    pub replicas: Option<u32>,
    pub stripes: Option<u32>,
    /// Bytes per second.
    pub limit: Option<u64>,
    /// Also overwrite a volume that is not a former primary. A snapshot keeps its contents.
    pub force: bool,
}

/// A standby group that is being updated.
#[derive(Clone, Debug)]
pub struct Following {
    pub job: Uuid,
    /// The snapshot that keeps what existing volumes held.
    pub saved_as: Option<String>,
}

/// Checks that an existing volume may follow `primary`. Returns whether it may hold data that no backup has.
fn check_follower(backups: &Backups, volume: &VolumeInfo, primary: &ListedBackup, force: bool) -> Result<bool> {
    let (name, lineage) = (&volume.name, backups.lineage(volume.id));
    let (own, other) = (&volume.options, &primary.spec.options);
    if own.encryption.key_id != other.encryption.key_id || own.scsi.block_bytes() != other.scsi.block_bytes() {
        let error = format!("volume {name} exists, and has another key or block size than the primary");
        return Err(ErrorKind::AlreadyExists.error(error).next("choose another name for the standby"));
    }
    if let Some(standby) = backups.standby_of(volume.id) {
        if lineage.first != primary.lineage.first {
            let error = ErrorKind::AlreadyExists.error(format!("volume {name} is the standby of another volume"));
            return Err(error.next("choose another name for the standby"));
        }
        return Ok(standby.base == StandbyBase::Unknown && standby.target().is_none());
    }
    if volume.is_blank() {
        return Ok(false);
    }
    // The repository may know a higher counter of this volume than the cluster does.
    let is_own = primary.volume == volume.id;
    let is_superseded = !is_own && (primary.lineage.promotion, primary.volume) > (lineage.promotion, volume.id);
    let is_primary = is_own || lineage.first == primary.lineage.first;
    if is_primary && is_superseded {
        return Ok(true);
    }
    let cause = if is_primary { "is the primary" } else { "exists, and is no copy of that volume" };
    if force {
        return Ok(!volume.is_incomplete());
    }
    let error = ErrorKind::NeedsConfirmation.error(format!("volume {name} {cause}"));
    Err(error.step(NextStep::ConfirmOverwrite { is_primary }))
}

/// The repository that the volumes are backed up to, if there is only one.
fn usual_repository(backups: &Backups, volume: &VolumeInfo) -> Result<String> {
    if let Some(standby) = backups.standby_of(volume.id) {
        return Ok(standby.repository.clone());
    }
    let records: Vec<&BackupRecord> = backups.records_of(volume.id).collect();
    match (records.iter().find(|record| record.schedule.is_some()), &records[..]) {
        (Some(record), _) | (None, [record]) => Ok(record.repository.clone()),
        _ => {
            let error = format!("volume {} is not backed up to exactly one repository", volume.name);
            Err(ErrorKind::Usage.error(error).step(NextStep::NameRepository))
        }
    }
}

impl Admin {
    /// Creates or converts the standbys, and starts their updates. It succeeds if they are being updated already.
    pub fn follow_volumes(&self, request: FollowVolumes) -> Operation<'_, Following> {
        Box::pin(async move {
            check_limit(request.limit)?;
            let (first, _) = request.volumes.first().ok_or_else(|| ErrorKind::Usage.error("no volume is named"))?;
            let primaries = self.find_primaries(&request).await?;
            let status = self.status().await?;
            let backups = &status.view.backups;
            let mut existing = Vec::new();
            let mut to_save = Vec::new();
            for ((_, name), primary) in request.volumes.iter().zip(&primaries) {
                let Some(volume) = status.view.volume_named(name) else { continue };
                if check_follower(backups, volume, primary, request.force)? {
                    to_save.push(name.clone());
                }
                existing.push(volume);
            }
            if let Some(job) = existing.iter().find_map(|volume| backups.writer_of(volume.id)) {
                let is_same = existing.len() == request.volumes.len() && job.repository == first.repository;
                let volumes = job.work.targets();
                let is_whole = volumes.len() == existing.len() && existing.iter().all(|it| volumes.contains(&it.id));
                if is_same && is_whole && matches!(job.work, JobWork::Follow { .. }) {
                    return Ok(Following { job: job.id, saved_as: None });
                }
                let error = format!("the {} uses one of the volumes", status.view.job_title(job));
                return Err(ErrorKind::InUse.error(error).next("name the volumes of that job, or other ones"));
            }
            self.close_volumes(&existing).await?;
            let mut saved_as = None;
            if !to_save.is_empty() {
                saved_as = Some(self.take_named_snapshot(&status, &to_save, "before-follow").await?);
            }
            let mut sources = Vec::new();
            for ((_, name), primary) in request.volumes.iter().zip(&primaries) {
                if status.view.volume_named(name).is_none() {
                    let spec = spec_of(primary, name, request.replicas, request.stripes);
                    let spec = self.plan_volume(CreateVolume { spec, gateways: None, encrypted: false }).await?;
                    self.create_volume(spec, Box::pin(std::future::pending())).await?;
                }
                let volume = self.volume(name).await?.id;
                sources.push(FollowedVolume {
                    volume,
                    source: primary.spec.name.clone(),
                    lineage: primary.lineage.first,
                });
            }
            let job = self.submit(&first.repository, request.limit, JobTask::Follow { sources }).await?;
            Ok(Following { job, saved_as })
        })
    }

    /// The latest backup of each primary. Those of a group must be one backup.
    async fn find_primaries(&self, request: &FollowVolumes) -> Result<Vec<ListedBackup>> {
        let mut primaries: Vec<ListedBackup> = Vec::new();
        for (at, (source, name)) in request.volumes.iter().enumerate() {
            proto::convert::check_name("volume name", name).map_err(|bad| ErrorKind::Usage.error(bad.to_string()))?;
            let clashes = |(other, known): &(BackupName, String)| {
                other.repository != source.repository || other == source || known == name
            };
            if at >= MAX_GROUP_VOLUMES || request.volumes[..at].iter().any(clashes) {
                let rule = format!("a group has at most {MAX_GROUP_VOLUMES} different volumes of one repository");
                return Err(ErrorKind::Usage.error(rule));
            }
            let primary = self.find_backup(source).await?;
            if primaries.first().is_some_and(|first| first.backup.id != primary.backup.id) {
                let error = ErrorKind::Invalid.error("the volumes' latest backups were not made together");
                return Err(error.next("back them up together, or with one schedule, or follow each by itself"));
            }
            primaries.push(primary);
        }
        Ok(primaries)
    }

    /// Unexports volumes, unless an initiator or a program uses one of them.
    async fn close_volumes(&self, volumes: &[&VolumeInfo]) -> Result {
        for volume in volumes {
            let status = self.status().await?;
            state::check_no_library_client(&status, state::volume(&status, &volume.name)?)?;
            let (name, users) = (&volume.name, self.initiators(volume).await?);
            if !users.is_empty() {
                let error =
                    ErrorKind::InUse.error(format!("volume {name} is in use: {} is logged in", users.join(", ")));
                return Err(error.step(NextStep::LogOut { volume: name.clone() }));
            }
        }
        for volume in volumes {
            self.unexport_volume(volume).await?;
        }
        Ok(())
    }

    /// Waits until a standby holds the backup of a complete update. The wait has no time limit.
    pub fn wait_followed<'a>(&'a self, name: &'a str) -> Operation<'a, AppliedBackup> {
        Box::pin(async move {
            let mut poller = self.poller();
            loop {
                let status = poller.status().await?;
                let (id, backups) = (state::volume(&status, name)?.id, &status.view.backups);
                let Some((standby, job)) = backups.standby_of(id).zip(backups.writer_of(id)) else {
                    return Err(ErrorKind::Interrupted.error(format!("volume {name} is no longer being updated")));
                };
                if let Some(applied) =
                    standby.member(id).filter(|it| it.target.is_none()).and_then(|it| it.applied.clone())
                {
                    return Ok(applied);
                }
                if let Some(failure) = job.failure.clone().filter(|failure| failure.kind != FailureKind::Unavailable) {
                    return Err(Error::from(failure).and("; the standby keeps trying"));
                }
                poller.progress.report_volume(name, step_of(&status, job));
            }
        })
    }

    /// Closes the volumes for good, and starts their final backup, whose job is returned. They then follow the repository as
    /// one standby group. After a failure, the call may be repeated.
    pub fn demote_volumes<'a>(
        &'a self,
        names: &'a [String],
        to: Option<&'a str>,
        limit: Option<u64>,
    ) -> Operation<'a, Uuid> {
        Box::pin(async move {
            let demoted = self.demote(names, to, limit).await;
            demoted.map_err(|error| error.while_doing(&format!("demoting {}", names.join(", "))))
        })
    }

    async fn demote(&self, names: &[String], to: Option<&str>, limit: Option<u64>) -> Result<Uuid> {
        check_limit(limit)?;
        let status = self.backup_status().await?;
        let (volumes, backups) = (group(&status, names)?, &status.view.backups);
        let repository = to.map_or_else(|| usual_repository(backups, volumes[0]), |to| Ok(to.to_owned()))?;
        let ids: Vec<_> = volumes.iter().map(|volume| volume.id).collect();
        let is_final = |job: &&BackupJob| {
            matches!(job.work, JobWork::Backup { is_final: true, .. }) && job.work.volumes().contains(&ids[0])
        };
        if let Some(job) = backups.active_jobs().find(is_final) {
            return Ok(job.id);
        }
        if let Some(standby) = volumes.iter().find(|it| backups.standby_of(it.id).is_some_and(|it| !it.is_demoting)) {
            return Err(ErrorKind::WrongState.error(format!("volume {} is already a standby", standby.name)));
        }
        if let Some(unfinished) = volumes.iter().find(|it| it.is_incomplete() || it.snapshots.restore.is_some()) {
            return Err(ErrorKind::WrongState
                .error(format!("volume {} is not completely restored or imported", unfinished.name)));
        }
        // A standby of the whole group would ignore a final backup of a part of it.
        let schedule_of = |volume: &VolumeInfo| volume.snapshots.schedule.as_ref().map(|schedule| schedule.id);
        let is_left_out = |other: &&VolumeInfo| {
            let shares = schedule_of(other).is_some_and(|id| volumes.iter().any(|it| schedule_of(it) == Some(id)));
            shares && !ids.contains(&other.id)
        };
        if let Some(other) = status.view.volumes.iter().find(is_left_out) {
            let error = ErrorKind::Invalid.error(format!("volume {} is in the same schedule", other.name));
            return Err(error.next("name the whole group, or give the volumes separate schedules first"));
        }
        // The volumes stay in service if the repository is unusable.
        self.list_backups(&repository).await?;
        self.close_volumes(&volumes).await?;
        self.change_backups(BackupRequest::Demote { volumes: ids, repository: repository.clone() }).await?;
        let request = BackupVolumes { volumes: names.to_vec(), repository, snapshot: None, limit };
        let started = self.start_backup(&request, true).await;
        started.map_err(|error| error.step(NextStep::FinishDemotion { volume: names[0].clone() }))
    }
}
