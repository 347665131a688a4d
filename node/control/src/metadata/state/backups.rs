//! Backup repositories and schedules. Each command checks everything before it changes anything.
//!
//! | Part | Job |
//! |---|---|
//! | `jobs` | the life of a job |
//! | `standby` | following, demotion and promotion |
//! | `guard` | refuses other uses of the volumes that jobs write |

mod guard;
mod jobs;
mod standby;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use proto::cluster::*;
use proto::convert::check_name;
use proto::id::VolumeId;
use proto::level::FeatureLevel;
use serde::{Deserialize, Serialize};

use super::snapshots::{Stamp, check_group, check_restored};
use super::{Answer, Change, Metadata};
use crate::metadata::command::PlannedMirror;

/// A change of this part of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupCommand {
    /// An administrative request. For a restore, the leader has placed the new volume.
    Change {
        request: BackupRequest,
        placed: Option<(VolumeId, Vec<PlannedMirror>)>,
        now: Stamp,
    },
    Report {
        report: JobReport,
        now: Stamp,
    },
}

impl Metadata {
    #[doc(hidden)]
    pub fn backups(&self) -> &Backups {
        &self.backups
    }

    pub(super) fn apply_backups(&mut self, command: BackupCommand, change: &mut Change) -> Result<Answer, Refusal> {
        let before = self.backups.clone();
        match command {
            BackupCommand::Report { report, now } => self.apply_job_report(report, now, change)?,
            BackupCommand::Change { request, placed, now } => match request {
                BackupRequest::AddRepository { name, location, key_id, gateways } => {
                    self.add_repository(name, location, key_id, gateways)?;
                }
                BackupRequest::RemoveRepository { name } => self.remove_repository(&name, now, change)?,
                BackupRequest::SetSchedule { volumes, repository, limit } => {
                    self.set_backup_schedule(&volumes, repository.as_deref(), limit, now)?;
                }
                BackupRequest::Submit { job, repository, limit, task } => {
                    self.check_new_job(job, &repository, limit)?;
                    let work = self.prepare_work(task, &repository, placed, now, change)?;
                    self.queue_job(job, repository, work, limit, now.unix_ms);
                }
                BackupRequest::Cancel { job } => self.cancel_job(job, now, change)?,
                BackupRequest::Demote { volumes, repository } => self.demote(&volumes, &repository, now, change)?,
                BackupRequest::Promote { volume, applied, promotion, job } => {
                    self.promote(volume, applied, promotion, job, now, change)?;
                }
            },
        }
        change.0 |= self.backups != before;
        Ok(Answer::Done)
    }

    pub(super) fn repository(&self, name: &str) -> Result<&RepositoryInfo, Refusal> {
        check_name("repository name", name)?;
        self.backups.repositories.get(name).ok_or_else(|| Refusal::not_found(ObjectKind::Repository, name))
    }

    fn add_repository(
        &mut self,
        name: String,
        location: String,
        key_id: Option<String>,
        gateways: BTreeSet<String>,
    ) -> Result<(), Refusal> {
        check_name("repository name", &name)?;
        check_text("location", &location)?;
        key_id.iter().try_for_each(|id| check_text("key id", id))?;
        if let Some(unknown) = gateways.iter().find(|gateway| !self.gateways.contains_key(*gateway)) {
            return Err(Refusal::not_found(ObjectKind::Gateway, unknown));
        }
        self.backups.check_repository(&name, &location)?;
        let new = RepositoryInfo { location, key_id: key_id.clone(), ..RepositoryInfo::default() };
        let repository = self.backups.repositories.entry(name.clone()).or_insert(new);
        if repository.key_id != key_id {
            let why = "has another key than before; remove it with `cluster remove-repository`, and add it again";
            return Err(Refusal::invalid(format!("repository {name}"), why));
        }
        repository.gateways.extend(gateways);
        Ok(())
    }

    fn remove_repository(&mut self, name: &str, now: Stamp, change: &mut Change) -> Result<(), Refusal> {
        self.repository(name)?;
        let in_use = |state| Err(Refusal::WrongState { kind: ObjectKind::Repository, name: name.into(), state });
        if let Some(job) = self.backups.active_jobs().find(|job| job.repository == name) {
            return in_use(format!("in use by job {}; wait for it, or run `cluster cancel-job`", short_id(job.id)));
        }
        let needs_it = |volume: &&VolumeInfo| {
            self.backups.standby_of(volume.id).is_some_and(|standby| standby.repository == name)
                || volume.snapshots.restore.as_ref().is_some_and(|restore| restore.backup.repository == name)
        };
        if let Some(volume) = self.volumes.values().find(needs_it) {
            return in_use(format!("the source of volume {}", volume.name));
        }
        let (own, others): (Vec<_>, Vec<_>) =
            self.backups.records.iter().cloned().partition(|it| it.repository == name);
        if let Some(volume) = own.iter().find(|it| it.schedule.is_some()).and_then(|it| self.volumes.get(&it.volume)) {
            return in_use(format!(
                "in the schedule of volume {}; change that with `cluster set-schedule`",
                volume.name
            ));
        }
        self.backups.repositories.remove(name);
        self.backups.records = others;
        self.release_snapshots(own.into_iter().filter_map(|record| Some(record.last?.snapshot)), now, change);
        Ok(())
    }

    fn set_backup_schedule(
        &mut self,
        volumes: &[VolumeId],
        repository: Option<&str>,
        limit: Option<u64>,
        now: Stamp,
    ) -> Result<(), Refusal> {
        check_group(volumes)?;
        check_limit(limit)?;
        repository.map(|name| self.repository(name)).transpose()?;
        volumes.iter().try_for_each(|volume| self.live_volume(*volume).map(drop))?;
        let mut standbys = volumes.iter().filter(|volume| self.backups.standby_of(**volume).is_some());
        standbys.try_for_each(|volume| self.check_not_managed(*volume))?;
        for record in self.backups.records.iter_mut().filter(|record| volumes.contains(&record.volume)) {
            if record.schedule.is_some() && Some(record.repository.as_str()) != repository {
                (record.schedule, record.failure) = (None, None);
            }
        }
        for (volume, repository) in volumes.iter().filter_map(|volume| Some((*volume, repository?))) {
            let schedule = &mut self.backup_record(volume, repository).schedule;
            let since_unix_ms = schedule.map_or(now.unix_ms, |known| known.since_unix_ms);
            *schedule = Some(BackupSchedule { since_unix_ms, limit });
        }
        Ok(())
    }

    fn backup_record(&mut self, volume: VolumeId, repository: &str) -> &mut BackupRecord {
        let records = &mut self.backups.records;
        let at =
            records.iter().position(|it| it.volume == volume && it.repository == repository).unwrap_or_else(|| {
                let repository = repository.to_owned();
                records.push(BackupRecord { volume, repository, schedule: None, last: None, failure: None });
                records.len() - 1
            });
        &mut records[at]
    }

    /// Deletes those of the snapshots that are temporary, and that nothing holds any more. A locked one stays.
    fn release_snapshots(&mut self, held: impl IntoIterator<Item = HeldSnapshot>, now: Stamp, change: &mut Change) {
        for HeldSnapshot { volume, name, layer, .. } in held.into_iter().filter(|snapshot| snapshot.is_temporary) {
            let wanted = SnapshotRef { volume, name };
            if self.snapshot(&wanted).is_ok_and(|(found, _)| found.id() == layer) && !self.backups.holds(volume, layer)
            {
                let _ = self.delete_snapshots(&[wanted], now, change);
            }
        }
    }

    /// Forgets the volumes and gateways that a command has removed, and cancels the jobs of those volumes.
    pub(super) fn tidy_backups(&mut self, change: &mut Change) {
        let is_gone = |id: &VolumeId| self.volumes.get(id).is_none_or(VolumeInfo::is_deleted);
        let orphans = self.backups.active_jobs().filter(|job| job.work.volumes().iter().any(is_gone));
        let orphans: Vec<_> = orphans.map(|job| (job.id, job.updated_unix_ms)).collect();
        self.backups.records.retain(|record| !is_gone(&record.volume));
        self.backups.lineages.retain(|volume, _| !is_gone(volume));
        self.backups.standbys.retain_mut(|standby| {
            standby.members.retain(|member| !is_gone(&member.volume));
            !standby.members.is_empty()
        });
        for repository in self.backups.repositories.values_mut() {
            repository.gateways.retain(|gateway| self.gateways.contains_key(gateway));
        }
        for (job, unix_ms) in orphans {
            self.end_job(job, JobState::Cancelled, Stamp { unix_ms, clock_ms: self.clock_ms() }, change);
        }
    }

    /// Cancels every job of a recovered cluster. Lost entries may have ended a restore or promoted a standby, so a job that
    /// resumed could overwrite what hosts have written since.
    pub(super) fn recover_backups(&mut self) {
        let mut change = Change(false);
        for (job, unix_ms) in self.backups.active_jobs().map(|job| (job.id, job.updated_unix_ms)).collect::<Vec<_>>() {
            self.end_job(job, JobState::Cancelled, Stamp { unix_ms, clock_ms: self.clock_ms() }, &mut change);
        }
        for standby in &mut self.backups.standbys {
            standby.base = StandbyBase::Unknown;
            standby.members.iter_mut().for_each(|member| member.target = None);
        }
        self.tidy_backups(&mut change);
    }

    /// Checks this part of a decoded snapshot.
    pub(in crate::metadata) fn check_backups(&self) -> Result<(), String> {
        if !is_default(&self.backups) && self.feature_level < FeatureLevel::BACKUPS {
            return Err(format!("backups need feature level {}", FeatureLevel::BACKUPS));
        }
        let Backups { repositories, jobs, standbys, .. } = &self.backups;
        let follows_nothing = |job: &BackupJob| matches!(&job.work, JobWork::Follow { volumes } if volumes.is_empty());
        if standbys.iter().any(|standby| standby.members.is_empty()) || jobs.iter().any(follows_nothing) {
            return Err("a standby group is empty".into());
        }
        if repositories.len() > MAX_REPOSITORIES || jobs.len() > MAX_ACTIVE_JOBS + MAX_ENDED_JOBS {
            return Err(format!("{} repositories and {} backup jobs", repositories.len(), jobs.len()));
        }
        Ok(())
    }
}

fn check_text(what: &str, text: &str) -> Result<(), Refusal> {
    if text.is_empty() || text.len() > MAX_BACKUP_TEXT || text.chars().any(char::is_control) {
        return Err(Refusal::invalid(
            what,
            format!("must have 1 to {MAX_BACKUP_TEXT} bytes, and no control character"),
        ));
    }
    Ok(())
}

fn check_limit(limit: Option<u64>) -> Result<(), Refusal> {
    if limit.is_some_and(|limit| limit < MIN_JOB_LIMIT) {
        return Err(Refusal::invalid("--limit", format!("is less than {} KiB a second", MIN_JOB_LIMIT >> 10)));
    }
    Ok(())
}
