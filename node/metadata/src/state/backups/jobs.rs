//! The life of a job: it waits, a gateway starts it under a new epoch (B2), and it ends once.

use proto_base::text::printable;
use uuid::Uuid;

use super::*;

/// A schedule prunes its repository after this many of its intervals, or after a day if that is
/// sooner. Pruning reads every backup's tree.
const PRUNE_INTERVALS: u64 = 24;
const MAX_PRUNE_INTERVAL_MS: u64 = 24 * 3_600_000;

impl Metadata {
    /// Checks a task, and creates the volume of a restore.
    pub(super) fn prepare_work(
        &mut self,
        task: JobTask,
        repository: &str,
        placed: Option<(VolumeId, Vec<PlannedMirror>)>,
        now: Stamp,
        change: &mut Change,
    ) -> Result<JobWork, Refused> {
        let check = |backup: BackupRef| check_text("backup name", &backup.name).map(|()| backup);
        Ok(match task {
            JobTask::Backup {
                snapshots,
                is_temporary,
                is_final,
                keep_until_unix_ms,
            } => {
                keep_until_unix_ms.map_or(Ok(()), |until| check_lock_time(until, now.unix_ms))?;
                let volumes: Vec<VolumeId> =
                    snapshots.iter().map(|snapshot| snapshot.volume).collect();
                check_group(&volumes)?;
                self.check_publishable(&volumes, repository, is_final)?;
                let held = snapshots
                    .iter()
                    .map(|snapshot| self.hold(snapshot, is_temporary));
                JobWork::Backup {
                    snapshots: held.collect::<Result<_, _>>()?,
                    scheduled: false,
                    is_final,
                    keep_until_unix_ms,
                }
            }
            JobTask::Restore { backup, mut spec } => {
                let backup = check(backup)?;
                let gateways: Vec<String> = spec
                    .export
                    .take()
                    .into_iter()
                    .chain(spec.options.failover.partner.take())
                    .collect();
                self.gateways.require(&gateways)?;
                let (volume, mirrors) = placed.ok_or(Malformed::UnplacedRestore)?;
                self.create_volume(
                    volume,
                    *spec,
                    mirrors,
                    VolumeSnapshots::default(),
                    now.unix_ms,
                    change,
                )?;
                self.volumes.get_mut(volume)?.lifecycle.import_incomplete = true;
                JobWork::Restore {
                    backup,
                    volume,
                    gateways,
                    drill: None,
                }
            }
            JobTask::Follow { sources } => {
                self.prepare_following(sources, repository, now, change)?
            }
            JobTask::Verify { backup } => JobWork::Verify {
                backup: check(backup)?,
            },
            JobTask::VerifyRepository { reads_data } => JobWork::VerifyRepository {
                round: VerificationRound::manual(reads_data),
            },
            JobTask::Prune {
                cluster,
                delete,
                force,
            } => JobWork::Prune {
                cluster,
                delete: delete.map(check).transpose()?,
                force,
            },
        })
    }

    pub(super) fn hold(
        &self,
        wanted: &SnapshotRef,
        is_temporary: bool,
    ) -> Result<HeldSnapshot, Refused> {
        let (layer, snapshot) = self.intact_snapshot(wanted)?;
        let volume = wanted.volume;
        let name = wanted.name.clone();
        let layer = layer.id();
        Ok(HeldSnapshot {
            volume,
            name,
            layer,
            size: snapshot.size,
            unix_ms: snapshot.unix_ms,
            is_temporary,
        })
    }

    /// An id for something that the applied entry causes. It is as unpredictable as the cluster's
    /// id.
    pub(super) fn derived_id(&self, purpose: &str, unix_ms: u64) -> Uuid {
        Uuid::new_v5(
            &self.cluster().unwrap_or_default().0,
            format!("{purpose} {} {unix_ms}", self.applied).as_bytes(),
        )
    }

    /// Backs up the scheduled snapshot `name`, which the group has just completed. It replaces an
    /// older one that still waits, so a slow repository holds two snapshots at most.
    pub(in crate::state) fn queue_scheduled_backup(&mut self, group: &[VolumeId], name: &str) {
        for repository in self
            .backups
            .repositories
            .keys()
            .cloned()
            .collect::<Vec<_>>()
        {
            let schedule = |volume| {
                self.backups
                    .records_of(volume)
                    .find(|it| it.repository == repository)?
                    .schedule
            };
            let wanted = group.iter().filter(|volume| schedule(**volume).is_some());
            let held = wanted.filter_map(|&volume| {
                self.hold(
                    &SnapshotRef {
                        volume,
                        name: name.into(),
                    },
                    false,
                )
                .ok()
            });
            let snapshots: Vec<HeldSnapshot> = held.collect();
            let Some(first) = snapshots.first() else {
                continue;
            };
            let limit = schedule(first.volume).and_then(|it| it.limit);
            let unix_ms = first.unix_ms;
            let work = JobWork::Backup {
                snapshots,
                scheduled: true,
                is_final: false,
                keep_until_unix_ms: None,
            };
            self.backups.drop_waiting_scheduled(&repository, &work);
            let id = self.derived_id(&repository, unix_ms);
            let admitted = self.check_scheduled_backup(&work.volumes());
            match admitted.and_then(|()| self.backups.check_new_job(id, &repository, limit)) {
                Ok(()) => self.backups.queue_job(id, repository, work, limit, unix_ms),
                Err(refusal) => {
                    let failure = JobFailure {
                        kind: FailureKind::Failed,
                        message: refusal.to_string(),
                    };
                    self.backups
                        .record_failure(&work, &repository, Some(&failure));
                }
            }
        }
    }

    pub(super) fn cancel_job(
        &mut self,
        id: Uuid,
        now: Stamp,
        change: &mut Change,
    ) -> Result<(), Refused> {
        self.backups.job_mut(id)?;
        self.end_job(id, JobState::Cancelled, now, change);
        Ok(())
    }

    pub(super) fn apply_job_report(
        &mut self,
        report: JobReport,
        now: Stamp,
        change: &mut Change,
    ) -> Result<(), Refused> {
        let JobReport {
            job: id,
            gateway,
            epoch,
            step,
        } = report;
        let known = self.backups.job_mut(id)?.clone();
        if known.epoch != epoch
            || step != JobStep::Start && known.gateway.as_ref() != Some(&gateway)
        {
            return Err(job_is(id, JobIs::AtEpoch(known.epoch)));
        }
        match step {
            JobStep::Start => {
                if !self
                    .backups
                    .repository(&known.repository)?
                    .gateways
                    .contains(&gateway)
                {
                    return Err(job_is(id, JobIs::ForOtherRepository));
                }
                if let Some(earlier) = self.backups.predecessor(&known) {
                    return Err(job_is(
                        id,
                        JobIs::Waiting {
                            predecessor: earlier.id,
                        },
                    ));
                }
                self.end_sessions_of(&known, change);
                let job = self.backups.job_mut(id)?;
                job.state = JobState::Running;
                job.epoch = epoch.saturating_add(1);
                job.gateway = Some(gateway);
            }
            JobStep::Progress { progress, failure } => {
                let failure = failure.map(shortened);
                if failure != known.failure {
                    self.backups
                        .record_failure(&known.work, &known.repository, failure.as_ref());
                }
                let job = self.backups.job_mut(id)?;
                job.progress = progress;
                job.failure = failure;
            }
            JobStep::Checkpoint { previous, next } => {
                check_text("checkpoint", &next)?;
                if known.checkpoint != previous && known.checkpoint.as_ref() != Some(&next) {
                    return Err(job_is(id, JobIs::AtOtherCheckpoint));
                }
                self.backups.job_mut(id)?.checkpoint = Some(next);
            }
            JobStep::Update(targets) => {
                if self.begin_update(&known, targets, now, change)? {
                    self.backups.job_mut(id)?.checkpoint = None;
                }
            }
            JobStep::Grow { .. } => {
                return Err(Malformed::ReportForLeader.into());
            }
            JobStep::Snapshot => self.snapshot_update(&known, now, change)?,
            JobStep::Applied(backups) => {
                self.complete_update(&known, backups, now, change)?;
                self.backups.job_mut(id)?.checkpoint = None;
            }
            JobStep::Found(findings) => {
                if findings.len() > MAX_REPORTED_FINDINGS {
                    return Err(Malformed::TooManyFindings.into());
                }
                let released = self.backups.apply_findings(&known, findings, now.unix_ms);
                self.release_snapshots(released, now, change);
                if self.feature_level >= FeatureLevel::REPOSITORY_EVIDENCE {
                    self.backups.withdraw_proofs_of_vanished(&known.repository);
                }
            }
            JobStep::RepositoryMissing => self.backups.mark_missing(&known.repository),
            JobStep::Deleted(remaining) => {
                for last in &remaining {
                    check_text("snapshot name", &last.snapshot.name)?;
                }
                let released = self.backups.replace_deleted(&known, &remaining);
                self.release_snapshots(released, now, change);
            }
            JobStep::Done {
                progress,
                warning,
                has_expired,
            } => {
                let job = self.backups.job_mut(id)?;
                job.progress = progress;
                job.failure = None;
                job.warning = warning.as_deref().map(short_text);
                let replaced = self.backups.record_success(&known, now.unix_ms);
                if let JobWork::Restore { volume, .. } = known.work
                    && let Ok(volume) = self.volumes.get_mut(volume)
                {
                    volume.lifecycle.import_incomplete = false;
                }
                self.end_job(id, JobState::Done, now, change);
                self.release_snapshots(replaced, now, change);
                match &known.work {
                    JobWork::Backup { is_final: true, .. } => self.complete_demotion(&known, now),
                    JobWork::Backup { .. } if has_expired => {
                        self.queue_pruning_if_due(&known.repository, "prune", &known, now);
                    }
                    JobWork::Restore {
                        volume,
                        gateways,
                        drill: None,
                        ..
                    } => {
                        self.export_restored(*volume, gateways, change);
                    }
                    _ => {}
                }
                if self.keeps_marks()
                    && matches!(
                        known.work,
                        JobWork::Backup {
                            scheduled: true,
                            ..
                        }
                    )
                {
                    self.extend_retention(&known, now);
                }
                return Ok(());
            }
            JobStep::Failed(failure) => {
                let failure = shortened(failure);
                self.backups
                    .record_failure(&known.work, &known.repository, Some(&failure));
                self.backups.job_mut(id)?.failure = Some(failure);
                self.end_job(id, JobState::Failed, now, change);
                return Ok(());
            }
        }
        self.backups.job_mut(id)?.updated_unix_ms = now.unix_ms;
        Ok(())
    }

    /// The volume stays unexported if one of its gateways has been removed meanwhile.
    fn export_restored(&mut self, volume: VolumeId, gateways: &[String], change: &mut Change) {
        let owner = gateways.first().cloned();
        let partner = gateways.get(1).cloned();
        let failover = FailoverChange {
            owner,
            partner,
            ..FailoverChange::default()
        };
        let _ = self.change_options(
            volume,
            OptionsChange {
                failover,
                ..OptionsChange::default()
            },
            change,
        );
    }

    /// B2: an attempt that is superseded or cancelled writes no more.
    pub(super) fn end_sessions_of(&mut self, job: &BackupJob, change: &mut Change) {
        let client = job.client_name();
        for &id in job.work.targets() {
            if self
                .volumes
                .get(&id)
                .is_some_and(|volume| volume.session.owner() == Some(client.as_str()))
            {
                self.volumes.end_session(id);
                self.cancel_if_orphaned(id, change);
            }
        }
    }

    /// Remembers the rules of a scheduled backup. It also prunes the repositories that the schedule
    /// has left, which deletes their expired backups, until the rules can keep none of those any
    /// more.
    fn extend_retention(&mut self, backup: &BackupJob, now: Stamp) {
        for volume in backup.work.volumes() {
            let plan = self
                .volumes
                .get(&volume)
                .and_then(|it| Some(it.snapshots.schedule.as_ref()?.plan));
            let Some(record) = self.backups.record_mut(volume, &backup.repository) else {
                continue;
            };
            let Some((plan, schedule)) = plan.zip(record.schedule) else {
                continue;
            };
            record.rules = Some(plan);
            let end_unix_ms = schedule
                .since_unix_ms
                .saturating_add(retention::span_ms(&plan));
            let left = self
                .backups
                .records_of(volume)
                .filter(|it| it.schedule.is_none() && it.rules.is_some());
            let names: Vec<String> = left.map(|record| record.repository.clone()).collect();
            for name in names {
                if self
                    .last_pruning_unix_ms(&name)
                    .is_none_or(|then| then < end_unix_ms)
                {
                    self.queue_pruning_if_due(&name, &format!("prune {name}"), backup, now);
                }
            }
        }
    }

    /// A failed pruning counts too, so that lasting damage does not cause another after every
    /// backup.
    fn last_pruning_unix_ms(&self, name: &str) -> Option<u64> {
        let repository = self.backups.repositories.get(name)?;
        repository
            .marks
            .pruning
            .as_ref()
            .map(|(unix_ms, _)| *unix_ms)
            .or(repository.pruned_unix_ms)
    }

    /// `purpose` makes the job's id unique within the entry.
    fn queue_pruning_if_due(&mut self, name: &str, purpose: &str, backup: &BackupJob, now: Stamp) {
        let schedule = |volume| self.volumes.get(volume)?.snapshots.schedule.as_ref();
        let every_ms = backup
            .work
            .volumes()
            .first()
            .and_then(schedule)
            .map_or(u64::MAX, |it| it.plan.every_ms);
        let interval_ms = every_ms
            .saturating_mul(PRUNE_INTERVALS)
            .min(MAX_PRUNE_INTERVAL_MS);
        let is_due = self
            .last_pruning_unix_ms(name)
            .is_none_or(|then| now.unix_ms.abs_diff(then) >= interval_ms);
        let is_pruning =
            |job: &BackupJob| job.repository == name && matches!(job.work, JobWork::Prune { .. });
        let id = self.derived_id(purpose, now.unix_ms);
        if is_due
            && !self.backups.active_jobs().any(is_pruning)
            && self.backups.check_new_job(id, name, None).is_ok()
        {
            let work = JobWork::Prune {
                cluster: self.cluster().unwrap_or_default(),
                delete: None,
                force: false,
            };
            self.backups
                .queue_job(id, name.to_owned(), work, backup.limit, now.unix_ms);
        }
    }

    /// Ends a job and its sessions, and releases its snapshots.
    pub(super) fn end_job(&mut self, id: Uuid, state: JobState, now: Stamp, change: &mut Change) {
        let Some(job) = self.backups.end_job(id, state, now.unix_ms) else {
            return;
        };
        self.end_sessions_of(&job, change);
        self.release_snapshots(job.work.snapshots().to_vec(), now, change);
        if self.keeps_marks() {
            self.backups
                .note_outcome(&job, self.cluster().unwrap_or_default());
        }
        if let JobWork::Restore {
            volume,
            drill: Some(snapshot),
            ..
        } = job.work
        {
            // `status` reports a scratch volume that stays.
            if self.volumes.live(volume).is_ok() {
                let _ = self.delete_volume(volume, change);
            }
            self.release_snapshots([snapshot], now, change);
        }
        change.mark();
    }
}

pub(super) fn short_text(text: &str) -> String {
    let mut text = printable(text);
    text.truncate(text.floor_char_boundary(MAX_BACKUP_TEXT));
    text
}

fn shortened(failure: JobFailure) -> JobFailure {
    JobFailure {
        message: short_text(&failure.message),
        ..failure
    }
}
