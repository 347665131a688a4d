//! Standby groups: how volumes become one, apply backups and are promoted (B9 to B11).

use uuid::Uuid;

use super::*;
use crate::state::snapshots::SnapshotCommand;

impl Metadata {
    pub(super) fn standby_mut(&mut self, volume: VolumeId) -> Result<&mut Standby, Refused> {
        let refusal = self.volume_is(volume, VolumeIs::NotStandby);
        self.backups.standby_mut(volume).ok_or(refusal)
    }

    fn change_snapshots(
        &mut self,
        request: SnapshotRequest,
        now: Stamp,
        change: &mut Change,
    ) -> Result<(), Refused> {
        let id = self.derived_id("standby", now.unix_ms);
        self.apply_snapshots(SnapshotCommand::Change { request, id, now }, change)
            .map(drop)
    }

    /// The group of exactly these volumes, or `None` if all of them are free to form one.
    fn existing_group(
        &self,
        volumes: &[VolumeId],
        repository: &str,
    ) -> Result<Option<&Standby>, Refused> {
        // Updates would overwrite the volumes.
        volumes
            .iter()
            .filter_map(|id| self.volumes.get(id))
            .try_for_each(VolumeInfo::check_unprotected)?;
        check_group(volumes)?;
        self.backups.repository(repository)?;
        if let Some(standby) = volumes
            .iter()
            .find_map(|volume| self.backups.standby_of(*volume))
        {
            let is_same = standby.members.len() == volumes.len()
                && standby.volumes().iter().all(|it| volumes.contains(it));
            if is_same && standby.repository == repository {
                return Ok(Some(standby));
            }
            let names = self.view(false).volume_names(&standby.volumes());
            let state = VolumeIs::InStandbyGroup {
                names,
                repository: standby.repository.clone(),
            };
            return Err(self.volume_is(standby.members[0].volume, state));
        }
        for &id in volumes {
            let volume = self.volumes.live(id)?;
            self.check_not_managed(id)?;
            check_restored(volume)?;
            let owner = if volume.is_in_maintenance() {
                None
            } else {
                volume.session.owner()
            };
            if let Some(user) = volume.export.as_deref().or(volume.borrower()).or(owner) {
                let gateway = user.to_owned();
                let epoch = volume.session.epoch;
                return Err(Refusal::InUse {
                    volume: volume.name.clone(),
                    gateway,
                    epoch,
                }
                .into());
            }
        }
        Ok(None)
    }

    /// Makes checked volumes a group, and suspends their schedule.
    fn form_group(
        &mut self,
        sources: Vec<(VolumeId, String)>,
        repository: &str,
        base: StandbyBase,
        now: Stamp,
        change: &mut Change,
    ) -> Result<&mut Standby, Refused> {
        let volumes: Vec<VolumeId> = sources.iter().map(|(volume, _)| *volume).collect();
        let schedule = volumes
            .iter()
            .find_map(|id| Some(self.volumes.get(id)?.snapshots.schedule.as_ref()?.plan));
        let schedule_limit = self
            .backups
            .records_of(volumes[0])
            .find_map(|record| record.schedule?.limit);
        self.change_snapshots(
            SnapshotRequest::SetSchedule {
                volumes: volumes.clone(),
                schedule: None,
            },
            now,
            change,
        )?;
        let member = |(volume, source)| StandbyVolume {
            volume,
            source,
            applied: None,
            target: None,
        };
        let repository = repository.to_owned();
        let members = sources.into_iter().map(member).collect();
        self.backups.add_standby(Standby {
            repository,
            members,
            is_demoting: false,
            base,
            schedule,
            schedule_limit,
            max_lag_ms: None,
        });
        self.standby_mut(volumes[0])
    }

    pub(super) fn demote(
        &mut self,
        volumes: &[VolumeId],
        repository: &str,
        now: Stamp,
        change: &mut Change,
    ) -> Result<(), Refused> {
        match self.existing_group(volumes, repository)? {
            Some(standby) if standby.is_demoting => Ok(()),
            Some(_) => Err(self.volume_is(volumes[0], VolumeIs::AlreadyStandby)),
            None => {
                let sources = volumes
                    .iter()
                    .map(|id| (*id, self.volumes[id].name.clone()))
                    .collect();
                self.form_group(sources, repository, StandbyBase::Unknown, now, change)?
                    .is_demoting = true;
                Ok(())
            }
        }
    }

    /// A standby is not backed up, except for the final backup of a whole group that is being
    /// demoted.
    pub(super) fn check_publishable(
        &self,
        volumes: &[VolumeId],
        repository: &str,
        is_final: bool,
    ) -> Result<(), Refused> {
        if !is_final {
            return volumes
                .iter()
                .try_for_each(|volume| self.check_not_managed(*volume));
        }
        match self.existing_group(volumes, repository)? {
            Some(standby) if standby.is_demoting => Ok(()),
            _ => Err(self.volume_is(volumes[0], VolumeIs::NotDemoting)),
        }
    }

    /// The final backup is published, so the former primaries hold the newest backup, and follow
    /// from there (B11).
    pub(super) fn complete_demotion(&mut self, job: &BackupJob, now: Stamp) {
        let cluster = self.cluster().unwrap_or_default();
        let mut volumes = Vec::new();
        for (index, snapshot) in job.work.snapshots().iter().enumerate() {
            let promotion = self.backups.lineage(snapshot.volume).promotion;
            let Some(standby) = self
                .standby_mut(snapshot.volume)
                .ok()
                .filter(|it| it.is_demoting)
            else {
                return;
            };
            for member in standby
                .members
                .iter_mut()
                .filter(|member| member.volume == snapshot.volume)
            {
                let name = format!("{}@{}", member.source, short_id(job.id));
                member.applied = Some(AppliedBackup {
                    backup: BackupRef {
                        cluster,
                        id: job.id,
                        index,
                        name,
                    },
                    promotion,
                    primary: (snapshot.volume, snapshot.layer),
                    is_final: true,
                    unix_ms: snapshot.unix_ms,
                    snapshot: snapshot.clone(),
                });
            }
            if index + 1 == job.work.snapshots().len() {
                standby.is_demoting = false;
                standby.base = StandbyBase::Applied;
                volumes = standby.volumes();
            }
        }
        let id = self.derived_id("follow", now.unix_ms);
        self.backups.queue_job(
            id,
            job.repository.clone(),
            JobWork::Follow { volumes },
            job.limit,
            now.unix_ms,
        );
    }

    pub(super) fn prepare_following(
        &mut self,
        sources: Vec<FollowedVolume>,
        repository: &str,
        now: Stamp,
        change: &mut Change,
    ) -> Result<JobWork, Refused> {
        sources
            .iter()
            .try_for_each(|it| check_name("volume name", &it.source))?;
        let volumes: Vec<VolumeId> = sources.iter().map(|it| it.volume).collect();
        if let Some(standby) = self.existing_group(&volumes, repository)? {
            let volumes = standby.volumes();
            if let Some(job) = self
                .backups
                .active_jobs()
                .find(|job| job.work.volumes().contains(&volumes[0]))
            {
                return Err(self.volume_is(volumes[0], VolumeIs::UsedByJob { job: job.id }));
            }
            if let Some(other) = sources
                .iter()
                .find(|it| self.backups.lineage(it.volume).first != it.lineage)
            {
                return Err(self.volume_is(other.volume, VolumeIs::StandbyOfOtherVolume));
            }
            self.standby_mut(volumes[0])?.is_demoting = false;
            return Ok(JobWork::Follow { volumes });
        }
        let is_blank = volumes.iter().all(|id| self.volumes[id].is_blank());
        let base = if is_blank {
            StandbyBase::Zeroes
        } else {
            StandbyBase::Unknown
        };
        self.form_group(
            sources
                .iter()
                .map(|it| (it.volume, it.source.clone()))
                .collect(),
            repository,
            base,
            now,
            change,
        )?;
        for FollowedVolume {
            volume, lineage, ..
        } in sources
        {
            self.backups.set_lineage(
                volume,
                Lineage {
                    first: lineage,
                    promotion: 0,
                },
            );
            self.volumes.get_mut(volume)?.lifecycle.import_incomplete = false;
        }
        Ok(JobWork::Follow { volumes })
    }

    /// The group that a job follows, and whether `count` is its size.
    fn followed(&mut self, job: &BackupJob, count: Option<usize>) -> Result<&mut Standby, Refused> {
        match &job.work {
            JobWork::Follow { volumes } if count.is_none_or(|count| count == volumes.len()) => {
                self.standby_mut(volumes[0])
            }
            _ => Err(Malformed::ReportOfOtherWork.into()),
        }
    }

    /// Returns whether the targets are new, so that the job's checkpoint no longer applies.
    pub(super) fn begin_update(
        &mut self,
        job: &BackupJob,
        targets: Vec<BackupRef>,
        now: Stamp,
        change: &mut Change,
    ) -> Result<bool, Refused> {
        targets
            .iter()
            .try_for_each(|target| check_text("backup name", &target.name))?;
        let known = self.followed(job, Some(targets.len()))?.clone();
        if known.target() == targets.first() {
            return Ok(false);
        }
        self.delete_unapplied(&known, now, change);
        let standby = self.followed(job, None)?;
        if known.target().is_some() {
            // The volumes hold parts of the abandoned update.
            standby.base = StandbyBase::Unknown;
        }
        for (member, target) in standby.members.iter_mut().zip(targets) {
            member.target = Some(target);
        }
        Ok(true)
    }

    /// Deletes the snapshots of an update whose follower stopped before it had reported them.
    fn delete_unapplied(&mut self, standby: &Standby, now: Stamp, change: &mut Change) {
        let Some(name) = standby.target_snapshot() else {
            return;
        };
        let taken = standby.volumes().into_iter().filter_map(|volume| {
            self.hold(
                &SnapshotRef {
                    volume,
                    name: name.clone(),
                },
                true,
            )
            .ok()
        });
        let taken: Vec<HeldSnapshot> = taken.collect();
        self.release_snapshots(taken, now, change);
    }

    pub(super) fn snapshot_update(
        &mut self,
        job: &BackupJob,
        now: Stamp,
        change: &mut Change,
    ) -> Result<(), Refused> {
        let standby = self.followed(job, None)?.clone();
        let name = standby
            .target_snapshot()
            .ok_or(Malformed::ReportWithoutUpdate)?;
        self.delete_unapplied(&standby, now, change);
        // No host waits for these volumes.
        let spec = SnapshotSpec {
            hold_ms: MAX_HOLD_MS,
            ..SnapshotSpec::new(standby.volumes(), name)
        };
        self.change_snapshots(SnapshotRequest::Create(spec), now, change)
    }

    /// B9: the whole group moves to the new backup in one entry.
    pub(super) fn complete_update(
        &mut self,
        job: &BackupJob,
        backups: Vec<ListedBackup>,
        now: Stamp,
        change: &mut Change,
    ) -> Result<(), Refused> {
        let mut standby = self.followed(job, Some(backups.len()))?.clone();
        let name = standby.target_snapshot().unwrap_or_default();
        let mut replaced = Vec::new();
        let mut updated = Vec::new();
        for (member, listed) in standby.members.iter_mut().zip(backups) {
            let target = member
                .target
                .take()
                .filter(|target| target.id == listed.backup.id);
            let backup = target.ok_or(Conflict::OtherUpdate)?;
            let snapshot = self.hold(
                &SnapshotRef {
                    volume: member.volume,
                    name: name.clone(),
                },
                true,
            )?;
            // The primary's key slots may have changed. Its key cannot.
            let mut volume = self.volumes.live(member.volume)?.clone();
            if volume.options.encryption.key_id == listed.spec.options.encryption.key_id {
                volume.options.encryption = listed.spec.options.encryption;
                crate::state::options::check(&volume)?;
            }
            updated.push(volume);
            let applied = AppliedBackup {
                backup,
                promotion: listed.lineage.promotion,
                primary: (listed.volume, listed.layer),
                is_final: listed.is_final,
                unix_ms: listed.unix_ms,
                snapshot,
            };
            replaced.extend(member.applied.replace(applied).map(|old| old.snapshot));
        }
        *self.followed(job, None)? = Standby {
            base: StandbyBase::Applied,
            ..standby
        };
        self.volumes.replace(updated);
        self.release_snapshots(replaced, now, change);
        Ok(())
    }

    pub(super) fn promote(
        &mut self,
        volume: VolumeId,
        applied: Option<Uuid>,
        promotion: u64,
        job: Uuid,
        now: Stamp,
        change: &mut Change,
    ) -> Result<(), Refused> {
        let standby = self.standby_mut(volume)?.clone();
        if standby.applied().map(|it| it.backup.id) != applied
            || applied.is_none() && !standby.is_demoting
        {
            return Err(self.volume_is(volume, VolumeIs::AtOtherBackup));
        }
        let volumes = standby.volumes();
        let repository = standby.repository.clone();
        let snapshots: Vec<HeldSnapshot> = standby
            .members
            .iter()
            .filter_map(|it| Some(it.applied.as_ref()?.snapshot.clone()))
            .collect();
        let is_changed = standby.base != StandbyBase::Applied || standby.target().is_some();
        self.backups
            .check_new_job(job, &repository, standby.schedule_limit)?;
        for snapshot in &snapshots {
            self.intact_snapshot(&snapshot.reference())?;
            if is_changed {
                self.check_rollback(snapshot.volume, snapshots.len())?;
            }
        }

        let is_obsolete = |job: &&BackupJob| {
            matches!(
                job.work,
                JobWork::Follow { .. } | JobWork::Backup { is_final: true, .. }
            ) && job.work.volumes().contains(&volume)
        };
        for id in self
            .backups
            .active_jobs()
            .filter(is_obsolete)
            .map(|job| job.id)
            .collect::<Vec<_>>()
        {
            self.end_job(id, JobState::Cancelled, now, change);
        }
        self.delete_unapplied(&standby, now, change);
        if is_changed {
            for snapshot in &snapshots {
                let request = SnapshotRequest::Rollback {
                    target: snapshot.reference(),
                    keep_as: before_promotion(job),
                };
                self.change_snapshots(request, now, change)?;
            }
        }
        self.backups.remove_standby(volume);
        if applied.is_some() {
            for &volume in &volumes {
                let lineage = Lineage {
                    promotion,
                    ..self.backups.lineage(volume)
                };
                self.backups.set_lineage(volume, lineage);
            }
            let work = JobWork::Backup {
                snapshots,
                scheduled: false,
                is_final: false,
                keep_until_unix_ms: None,
            };
            self.backups.queue_job(
                job,
                repository.clone(),
                work,
                standby.schedule_limit,
                now.unix_ms,
            );
        }
        if standby.schedule.is_some() {
            self.set_backup_schedule(&volumes, Some(&repository), standby.schedule_limit, now)?;
            self.change_snapshots(
                SnapshotRequest::SetSchedule {
                    volumes,
                    schedule: standby.schedule,
                },
                now,
                change,
            )?;
        }
        Ok(())
    }

    /// Checks that a member of a group of `count` can be rolled back once its follower has been
    /// cancelled.
    fn check_rollback(&self, id: VolumeId, count: usize) -> Result<(), Refused> {
        let volume = self.volumes.live(id)?;
        let is_open = volume
            .session
            .owner()
            .is_some_and(|owner| !is_library_client(owner))
            && !volume.is_in_maintenance();
        if is_open || volume.snapshots.pending.is_some() {
            return Err(self.volume_is(id, VolumeIs::SnapshottingOrVerifying));
        }
        self.check_snapshot_limits(volume, count)
    }
}
