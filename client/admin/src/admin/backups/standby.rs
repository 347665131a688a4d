//! Makes volumes standbys: new ones, former primaries (B11), and primaries that hand over (B10).

use proto_base::id::VolumeId;
use proto_cluster::cluster::*;
use uuid::Uuid;

use super::jobs::{
    BackupKind, check_limit, check_room_for_job, is_definite, previous_schedule, step_of,
};
use super::promote::superseded;
use super::restore::spec_of;
use super::{BackupName, BackupVolumes};
use crate::admin::snapshots::group;
use crate::admin::{
    Admin, Change, CreateSnapshot, CreateVolume, Error, ErrorKind, Event, NewName, Operation,
    Result, Warning, state,
};

/// A request to keep volumes equal to the newest backup of their primaries.
#[derive(Clone, Debug)]
pub struct FollowVolumes {
    /// Each primary, and its standby's name. Several are one group, which applies only backups that
    /// have all of them.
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

/// Checks that an existing volume may follow `primary`. Returns whether it may hold data that no
/// backup has.
fn check_follower(
    backups: &Backups,
    volume: &VolumeInfo,
    primary: &ListedBackup,
    force: bool,
) -> Result<bool> {
    let name = &volume.name;
    let lineage = backups.lineage(volume.id);
    let own = &volume.options;
    let other = &primary.spec.options;
    if own.encryption.key_id != other.encryption.key_id
        || own.scsi.block_bytes() != other.scsi.block_bytes()
    {
        let error =
            format!("volume {name} exists, and has another key or block size than the primary");
        return Err(ErrorKind::AlreadyExists
            .error(error)
            .next("choose another name for the standby"));
    }
    if let Some(standby) = backups.standby_of(volume.id) {
        if lineage.first != primary.lineage.first {
            let error = ErrorKind::AlreadyExists
                .error(format!("volume {name} is the standby of another volume"));
            return Err(error.next("choose another name for the standby"));
        }
        return Ok(standby.base == StandbyBase::Unknown && standby.target().is_none());
    }
    if volume.is_blank() {
        return Ok(false);
    }
    // The repository may know a higher counter of this volume than the cluster does.
    let is_own = primary.volume == volume.id;
    let is_superseded =
        !is_own && (primary.lineage.promotion, primary.volume) > (lineage.promotion, volume.id);
    let is_primary = is_own || lineage.first == primary.lineage.first;
    if is_primary && is_superseded {
        return Ok(true);
    }
    let cause = if is_primary {
        "is the primary"
    } else {
        "exists, and is no copy of that volume"
    };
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
    match (
        records.iter().find(|record| record.schedule.is_some()),
        &records[..],
    ) {
        (Some(record), _) | (None, [record]) => Ok(record.repository.clone()),
        _ => {
            let error = format!(
                "volume {} is not backed up to exactly one repository",
                volume.name
            );
            Err(ErrorKind::Usage.error(error).step(NextStep::NameRepository))
        }
    }
}

/// Checks what the members would refuse once the volumes are closed. They are to be in a group of
/// `count`.
fn check_grouping(
    view: &ClusterView,
    volumes: &[&VolumeInfo],
    count: usize,
    repository: &str,
) -> Result {
    if count > MAX_GROUP_VOLUMES {
        return Err(
            ErrorKind::Usage.error(format!("a group has at most {MAX_GROUP_VOLUMES} volumes"))
        );
    }
    for volume in volumes {
        if volume.snapshots.restore.is_some() {
            let error = ErrorKind::WrongState
                .error(format!("volume {} is still being restored", volume.name));
            return Err(error
                .because(RefusalCode::Incomplete)
                .step(NextStep::AwaitRestore {
                    volume: volume.name.clone(),
                }));
        }
        let Some(standby) = view.backups.standby_of(volume.id) else {
            continue;
        };
        let is_named = |member: &StandbyVolume| volumes.iter().any(|it| it.id == member.volume);
        if standby.members.len() != count
            || !standby.members.iter().all(is_named)
            || standby.repository != repository
        {
            let name = &volume.name;
            let names = view.volume_names(&standby.volumes());
            let cause = format!(
                "volume {name} is in the standby group {names} of repository {}",
                standby.repository
            );
            return Err(ErrorKind::WrongState
                .error(cause)
                .because(RefusalCode::Standby)
                .next("name that group"));
        }
    }
    Ok(())
}

/// The final backup of a superseded primary would be refused.
fn check_primary(view: &ClusterView, volume: &VolumeInfo, listed: &[ListedBackup]) -> Result {
    let lineage = view.backups.lineage(volume.id);
    let own = listed
        .iter()
        .filter(|it| it.volume == volume.id)
        .map(|it| it.lineage.promotion);
    let promotion = own.fold(lineage.promotion, u64::max);
    let is_later =
        |it: &ListedBackup| it.lineage.first == lineage.first && it.lineage.promotion > promotion;
    if superseded(view, &volume.name).is_none() && !listed.iter().any(is_later) {
        return Ok(());
    }
    let error = ErrorKind::WrongState.error(format!(
        "another copy of volume {} has been promoted",
        volume.name
    ));
    Err(error.next("follow that copy; if it is gone, force this volume's promotion first"))
}

/// The primary of the existing standby `name` by its id, if `source` has the name under which it
/// was followed.
fn by_lineage(view: &ClusterView, source: &BackupName, name: &str) -> Option<BackupName> {
    let id = view.volume_named(name)?.id;
    let standby = view
        .backups
        .standby_of(id)
        .filter(|standby| standby.repository == source.repository)?;
    standby
        .member(id)
        .filter(|member| source.name.strip_suffix("@latest") == Some(member.source.as_str()))?;
    Some(BackupName {
        repository: source.repository.clone(),
        name: format!("{}@latest", view.backups.lineage(id).first),
    })
}

impl Admin {
    /// Creates or converts the standbys, and starts their updates. It succeeds if they are being
    /// updated already.
    pub fn follow_volumes(&self, request: FollowVolumes) -> Operation<'_, Following> {
        Box::pin(async move {
            check_limit(request.limit)?;
            let (first, _) = request
                .volumes
                .first()
                .ok_or_else(|| ErrorKind::Usage.error("no volume is named"))?;
            let primaries = self.find_primaries(&request).await?;
            let status = self.status().await?;
            let backups = &status.view.backups;
            let mut existing = Vec::new();
            let mut to_save = Vec::new();
            for ((_, name), primary) in request.volumes.iter().zip(&primaries) {
                let Some(volume) = status.view.volume_named(name) else {
                    continue;
                };
                if check_follower(backups, volume, primary, request.force)? {
                    to_save.push(name.clone());
                }
                existing.push(volume);
            }
            if let Some(job) = existing
                .iter()
                .find_map(|volume| backups.writer_of(volume.id))
            {
                let is_same =
                    existing.len() == request.volumes.len() && job.repository == first.repository;
                let volumes = job.work.targets();
                let is_whole = volumes.len() == existing.len()
                    && existing.iter().all(|it| volumes.contains(&it.id));
                if is_same && is_whole && matches!(job.work, JobWork::Follow { .. }) {
                    return Ok(Following {
                        job: job.id,
                        saved_as: None,
                    });
                }
                let error = format!("the {} uses one of the volumes", status.view.job_title(job));
                return Err(ErrorKind::InUse
                    .error(error)
                    .next("name the volumes of that job, or other ones"));
            }
            check_room_for_job(backups)?;
            check_grouping(
                &status.view,
                &existing,
                request.volumes.len(),
                &first.repository,
            )?;
            self.check_closable(&existing, &to_save).await?;
            let mut created = Vec::new();
            let started = self
                .start_following(
                    &status,
                    &request,
                    &primaries,
                    &existing,
                    &to_save,
                    &mut created,
                )
                .await;
            if started.as_ref().is_err_and(is_definite) {
                for volume in created {
                    let _ = self.control.delete_volume(volume).await;
                }
                self.resume_service(&existing).await;
            }
            started
        })
    }

    /// Creates the missing volumes before it closes the existing ones, and adds their ids to
    /// `created`.
    async fn start_following(
        &self,
        status: &ClusterStatus,
        request: &FollowVolumes,
        primaries: &[ListedBackup],
        existing: &[&VolumeInfo],
        to_save: &[String],
        created: &mut Vec<VolumeId>,
    ) -> Result<Following> {
        let mut sources = Vec::new();
        for ((_, name), primary) in request.volumes.iter().zip(primaries) {
            let volume = match status.view.volume_named(name) {
                Some(volume) => volume.id,
                None => {
                    let spec = spec_of(primary, name, request.replicas, request.stripes);
                    let spec = self
                        .plan_volume(CreateVolume {
                            spec,
                            gateways: None,
                            encrypted: false,
                        })
                        .await?;
                    self.create_volume(spec, Box::pin(std::future::pending()))
                        .await?;
                    let id = self.volume(name).await?.id;
                    created.push(id);
                    id
                }
            };
            sources.push(FollowedVolume {
                volume,
                source: primary.spec.name.clone(),
                lineage: primary.lineage.first,
            });
        }
        self.close_volumes(existing).await?;
        let mut saved_as = None;
        if !to_save.is_empty() {
            saved_as = Some(
                self.take_named_snapshot(status, to_save, "before-follow")
                    .await?,
            );
        }
        let job = self
            .submit(
                &request.volumes[0].0.repository,
                request.limit,
                JobTask::Follow { sources },
            )
            .await?;
        Ok(Following { job, saved_as })
    }

    /// The latest backup of each primary. Those of a group must be one backup.
    async fn find_primaries(&self, request: &FollowVolumes) -> Result<Vec<ListedBackup>> {
        let mut primaries: Vec<ListedBackup> = Vec::new();
        for (at, (source, name)) in request.volumes.iter().enumerate() {
            proto_cluster::check::check_name("volume name", name)
                .map_err(|bad| ErrorKind::Usage.error(bad.to_string()))?;
            let clashes = |(other, known): &(BackupName, String)| {
                other.repository != source.repository || other == source || known == name
            };
            if at >= MAX_GROUP_VOLUMES || request.volumes[..at].iter().any(clashes) {
                let rule = format!(
                    "a group has at most {MAX_GROUP_VOLUMES} different volumes of one repository"
                );
                return Err(ErrorKind::Usage.error(rule));
            }
            let primary = match self.find_backup(source).await {
                Ok(primary) => primary,
                // A standby knows its primary by id, whatever has become of the name.
                Err(error) => match by_lineage(&self.status().await?.view, source, name) {
                    Some(by_id)
                        if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Invalid) =>
                    {
                        self.find_backup(&by_id).await?
                    }
                    _ => return Err(error),
                },
            };
            if primaries
                .first()
                .is_some_and(|first| first.backup.id != primary.backup.id)
            {
                let error =
                    ErrorKind::Invalid.error("the volumes' latest backups were not made together");
                return Err(error.next(
                    "back them up together, or with one schedule, or follow each by itself",
                ));
            }
            primaries.push(primary);
        }
        Ok(primaries)
    }

    /// Checks that the volumes can be closed, and that those of `to_snapshot` can then get a
    /// snapshot.
    async fn check_closable(&self, volumes: &[&VolumeInfo], to_snapshot: &[String]) -> Result {
        self.check_logged_out(volumes).await?;
        if !to_snapshot.is_empty() {
            let volumes = to_snapshot.to_vec();
            let name = NewName::Suggested("trial".into());
            self.plan_snapshot(CreateSnapshot {
                volumes,
                name,
                keep_until_unix_ms: None,
                labels: Labels::new(),
            })
            .await?;
        }
        Ok(())
    }

    async fn check_logged_out(&self, volumes: &[&VolumeInfo]) -> Result {
        for volume in volumes {
            let status = self.status().await?;
            state::check_no_library_client(&status, state::volume(&status, &volume.name)?)?;
            self.check_no_initiator(volume).await?;
        }
        Ok(())
    }

    /// Unexports volumes, unless an initiator or a program uses one of them.
    async fn close_volumes(&self, volumes: &[&VolumeInfo]) -> Result {
        self.check_logged_out(volumes).await?;
        for volume in volumes {
            self.unexport_volume(volume).await?;
        }
        Ok(())
    }

    /// Exports the volumes as they were before a refused request. An unexported volume keeps its
    /// partner and its address.
    async fn resume_service(&self, volumes: &[&VolumeInfo]) {
        for volume in volumes {
            let Some(gateway) = volume.export.as_deref() else {
                continue;
            };
            let resumed = async {
                let is_exported = self.volume(&volume.name).await?.export.is_some();
                if !is_exported {
                    let exported = self.control.export_volume(volume.id, Some(gateway)).await;
                    exported.map_err(|error| Error::control("exporting it", &error))?;
                    self.wait_applied(Change::Exported {
                        volume: &volume.name,
                        gateway,
                    })
                    .await?;
                }
                Ok::<(), Error>(())
            };
            if let Err(cause) = resumed.await {
                self.emit(Event::Warning(Warning::NotResumed {
                    volume: volume.name.clone(),
                    cause,
                }));
            }
        }
    }

    /// Sets the highest acceptable lag of a standby and its group. `None` derives it from the
    /// primary's backups again.
    pub fn set_max_lag<'a>(&'a self, name: &'a str, max_lag_ms: Option<u64>) -> Operation<'a> {
        Box::pin(async move {
            check_interval("the lag threshold", max_lag_ms).map_err(Error::usage)?;
            let status = self
                .verification_status("a standby's lag threshold")
                .await?;
            let volume = state::volume(&status, name)?.id;
            self.change_backups(BackupRequest::SetMaxLag { volume, max_lag_ms })
                .await
        })
    }

    /// Waits until a standby holds the backup of a complete update. The wait has no time limit.
    pub fn wait_followed<'a>(&'a self, name: &'a str) -> Operation<'a, AppliedBackup> {
        Box::pin(async move {
            let mut poller = self.poller();
            loop {
                let status = poller.status().await?;
                let id = state::volume(&status, name)?.id;
                let backups = &status.view.backups;
                let Some((standby, job)) = backups.standby_of(id).zip(backups.writer_of(id)) else {
                    return Err(ErrorKind::Interrupted
                        .error(format!("volume {name} is no longer being updated")));
                };
                if let Some(applied) = standby
                    .member(id)
                    .filter(|it| it.target.is_none())
                    .and_then(|it| it.applied.clone())
                {
                    return Ok(applied);
                }
                if let Some(failure) = job
                    .failure
                    .clone()
                    .filter(|failure| failure.kind != FailureKind::Unavailable)
                {
                    return Err(Error::from(failure).and("; the standby keeps trying"));
                }
                poller.progress.report_volume(name, step_of(&status, job));
            }
        })
    }

    /// Closes the volumes for good, and starts their final backup, whose job is returned. They then
    /// follow the repository as one standby group. After a failure, the call may be repeated.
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
        let volumes = group(&status, names)?;
        let backups = &status.view.backups;
        let repository = to.map_or_else(
            || usual_repository(backups, volumes[0]),
            |to| Ok(to.to_owned()),
        )?;
        let ids: Vec<_> = volumes.iter().map(|volume| volume.id).collect();
        let is_final = |job: &&BackupJob| {
            matches!(job.work, JobWork::Backup { is_final: true, .. })
                && job.work.volumes().contains(&ids[0])
        };
        if let Some(job) = backups.active_jobs().find(is_final) {
            return Ok(job.id);
        }
        if let Some(standby) = volumes
            .iter()
            .find(|it| backups.standby_of(it.id).is_some_and(|it| !it.is_demoting))
        {
            return Err(ErrorKind::WrongState
                .error(format!("volume {} is already a standby", standby.name)));
        }
        if let Some(unfinished) = volumes
            .iter()
            .find(|it| it.is_incomplete() || it.snapshots.restore.is_some())
        {
            return Err(ErrorKind::WrongState.error(format!(
                "volume {} is not completely restored or imported",
                unfinished.name
            )));
        }
        // A standby of the whole group would ignore a final backup of a part of it.
        let schedule_of = |volume: &VolumeInfo| {
            volume
                .snapshots
                .schedule
                .as_ref()
                .map(|schedule| schedule.id)
        };
        let is_left_out = |other: &&VolumeInfo| {
            let shares = schedule_of(other)
                .is_some_and(|id| volumes.iter().any(|it| schedule_of(it) == Some(id)));
            shares && !ids.contains(&other.id)
        };
        if let Some(other) = status.view.volumes.iter().find(is_left_out) {
            let error =
                ErrorKind::Invalid.error(format!("volume {} is in the same schedule", other.name));
            return Err(
                error.next("name the whole group, or give the volumes separate schedules first")
            );
        }
        // The volumes stay in service if the repository is unusable.
        let listed = self.list_backups(&repository).await?.backups;
        volumes
            .iter()
            .try_for_each(|volume| check_primary(&status.view, volume, &listed))?;
        check_room_for_job(backups)?;
        check_grouping(&status.view, &volumes, volumes.len(), &repository)?;
        self.check_closable(&volumes, names).await?;

        let request = BackupVolumes {
            volumes: names.to_vec(),
            repository: repository.clone(),
            snapshot: None,
            limit,
        };
        let demoted = async {
            self.close_volumes(&volumes).await?;
            self.change_backups(BackupRequest::Demote {
                volumes: ids.clone(),
                repository,
            })
            .await
        };
        let demoted = demoted.await;
        if demoted.as_ref().is_err_and(is_definite) {
            self.resume_service(&volumes).await;
        }
        demoted?;
        let error = match self.start_backup(&request, BackupKind::Final, None).await {
            Ok(job) => return Ok(job),
            Err(error) => error,
        };
        // An earlier attempt, or a job whose submission is in doubt, may publish a final backup.
        if backups.standby_of(ids[0]).is_none() && is_definite(&error) {
            let volume = ids[0];
            let promotion = backups.lineage(ids[0]).promotion;
            let undo = BackupRequest::Promote {
                volume,
                applied: None,
                promotion,
                job: Uuid::new_v4(),
            };
            if self.change_backups(undo).await.is_ok() {
                for volume in ids {
                    let _ = self
                        .change_backups(previous_schedule(backups, volume))
                        .await;
                }
                self.resume_service(&volumes).await;
                return Err(error.and("; the demotion was undone"));
            }
        }
        Err(error.step(NextStep::FinishDemotion {
            volume: names[0].clone(),
        }))
    }
}
