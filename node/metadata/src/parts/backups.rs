//! Backup repositories, the record of each volume's backups, and standby groups. `jobs` has the
//! queue of jobs, and `verification` what they find.

mod jobs;
mod verification;

use std::collections::BTreeSet;
use std::ops::Deref;

use proto_base::id::VolumeId;
use proto_cluster::check::check_name;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;

pub(crate) use self::jobs::job_is;
use super::{Change, Gateways, Volumes};
use crate::snapshot::BadSnapshot;

/// Answers the queries of [`Backups`], and changes only through its own methods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BackupState {
    state: Backups,
}

impl Deref for BackupState {
    type Target = Backups;

    fn deref(&self) -> &Backups {
        &self.state
    }
}

impl BackupState {
    pub(crate) fn restore(state: Backups) -> Self {
        Self { state }
    }

    pub(crate) fn repository(&self, name: &str) -> Result<&RepositoryInfo, Refused> {
        check_name("repository name", name)?;
        self.state
            .repositories
            .get(name)
            .ok_or_else(|| Refused::not_found(ObjectKind::Repository, name))
    }

    pub(crate) fn add_repository(
        &mut self,
        name: String,
        location: String,
        key_id: Option<String>,
        gateways: BTreeSet<String>,
        registered: &Gateways,
    ) -> Result<(), Refused> {
        check_name("repository name", &name)?;
        check_text("location", &location)?;
        key_id.iter().try_for_each(|id| check_text("key id", id))?;
        registered.require(&gateways)?;
        self.state.check_repository(&name, &location)?;
        let new = RepositoryInfo {
            location,
            key_id: key_id.clone(),
            ..RepositoryInfo::default()
        };
        let repository = self.state.repositories.entry(name.clone()).or_insert(new);
        if repository.key_id != key_id {
            return Err(Conflict::RepositoryKeyChanged { repository: name }.into());
        }
        repository.gateways.extend(gateways);
        Ok(())
    }

    /// Changes a repository's location, and supersedes the attempts at the old one (B2). Returns
    /// their jobs as they were.
    pub(crate) fn move_repository(
        &mut self,
        name: &str,
        location: String,
        gateways: BTreeSet<String>,
        registered: &Gateways,
    ) -> Result<Vec<BackupJob>, Refused> {
        self.repository(name)?;
        check_text("location", &location)?;
        registered.require(&gateways)?;
        self.state.check_move(name, &location)?;
        if let Some(repository) = self.state.repositories.get_mut(name) {
            repository.location = location;
            repository.gateways = gateways;
        }
        let mut superseded = Vec::new();
        for job in &mut self.state.jobs {
            if job.repository == name && job.state == JobState::Running {
                superseded.push(job.clone());
                job.state = JobState::Waiting;
                job.epoch = job.epoch.saturating_add(1);
                job.gateway = None;
            }
        }
        Ok(superseded)
    }

    /// Removes a repository that nothing but its verification schedule uses. Returns the snapshots
    /// that its records held.
    pub(crate) fn remove_repository(
        &mut self,
        name: &str,
        volumes: &Volumes,
    ) -> Result<Vec<HeldSnapshot>, Refused> {
        self.repository(name)?;
        let needed = |state| Refused::Repository {
            name: name.to_owned(),
            state,
        };
        let is_routine =
            |job: &BackupJob| job.work.is_scheduled_round() || job.work.drill().is_some();
        if let Some(job) = self
            .state
            .active_jobs()
            .find(|job| job.repository == name && !is_routine(job))
        {
            return Err(needed(RepositoryIs::UsedByJob { job: job.id }));
        }
        let needs_it = |volume: &&VolumeInfo| {
            self.state
                .standby_of(volume.id)
                .is_some_and(|standby| standby.repository == name)
                || volume
                    .snapshots
                    .restore
                    .as_ref()
                    .is_some_and(|restore| restore.backup.repository == name)
        };
        if let Some(volume) = volumes.iter().find(needs_it) {
            return Err(needed(RepositoryIs::Source {
                volume: volume.name.clone(),
            }));
        }
        let (own, others): (Vec<_>, Vec<_>) = self
            .state
            .records
            .iter()
            .cloned()
            .partition(|it| it.repository == name);
        if let Some(volume) = own
            .iter()
            .find(|it| it.schedule.is_some())
            .and_then(|it| volumes.get(&it.volume))
        {
            return Err(needed(RepositoryIs::Scheduled {
                volume: volume.name.clone(),
            }));
        }
        self.state.repositories.remove(name);
        self.state.records = others;
        Ok(own
            .into_iter()
            .filter_map(|record| Some(record.last?.snapshot))
            .collect())
    }

    /// Sends the volumes' scheduled snapshots to this repository and to no other.
    pub(crate) fn set_schedule(
        &mut self,
        volumes: &[VolumeId],
        repository: Option<&str>,
        limit: Option<u64>,
        unix_ms: u64,
    ) {
        for record in self
            .state
            .records
            .iter_mut()
            .filter(|record| volumes.contains(&record.volume))
        {
            if record.schedule.is_some() && Some(record.repository.as_str()) != repository {
                record.schedule = None;
                record.failure = None;
            }
        }
        for (volume, repository) in volumes
            .iter()
            .filter_map(|volume| Some((*volume, repository?)))
        {
            let schedule = &mut self.record(volume, repository).schedule;
            let since_unix_ms = schedule.map_or(unix_ms, |known| known.since_unix_ms);
            *schedule = Some(BackupSchedule {
                since_unix_ms,
                limit,
            });
        }
    }

    /// Ends the scheduled backups of volumes that take no more scheduled snapshots. Their last
    /// failure stays.
    pub(crate) fn clear_schedules(&mut self, volumes: &[VolumeId], change: &mut Change) {
        for record in self
            .state
            .records
            .iter_mut()
            .filter(|it| volumes.contains(&it.volume))
        {
            change.set(&mut record.schedule, None);
        }
    }

    fn record(&mut self, volume: VolumeId, repository: &str) -> &mut BackupRecord {
        let records = &mut self.state.records;
        let at = records
            .iter()
            .position(|it| it.volume == volume && it.repository == repository)
            .unwrap_or_else(|| {
                records.push(BackupRecord::new(volume, repository.to_owned()));
                records.len() - 1
            });
        &mut records[at]
    }

    pub(crate) fn record_mut(
        &mut self,
        volume: VolumeId,
        repository: &str,
    ) -> Option<&mut BackupRecord> {
        self.state
            .records
            .iter_mut()
            .find(|it| it.volume == volume && it.repository == repository)
    }

    /// Adds a standby group. Its volumes are no longer backed up, so their failures are cleared.
    pub(crate) fn add_standby(&mut self, standby: Standby) {
        for record in self
            .state
            .records
            .iter_mut()
            .filter(|record| standby.member(record.volume).is_some())
        {
            record.failure = None;
        }
        self.state.standbys.push(standby);
    }

    /// The group that has this volume.
    pub(crate) fn standby_mut(&mut self, volume: VolumeId) -> Option<&mut Standby> {
        self.state
            .standbys
            .iter_mut()
            .find(|standby| standby.member(volume).is_some())
    }

    /// Dissolves the group that has this volume.
    pub(crate) fn remove_standby(&mut self, volume: VolumeId) {
        self.state
            .standbys
            .retain(|standby| standby.member(volume).is_none());
    }

    /// Marks the contents of every standby as unknown, and abandons its update.
    pub(crate) fn forget_standby_bases(&mut self) {
        for standby in &mut self.state.standbys {
            standby.base = StandbyBase::Unknown;
            for member in standby.members.iter_mut() {
                member.target = None;
            }
        }
    }

    pub(crate) fn set_lineage(&mut self, volume: VolumeId, lineage: Lineage) {
        self.state.lineages.insert(volume, lineage);
    }

    /// Forgets the volumes that are gone, and the gateways that are no longer registered. Jobs
    /// stay.
    pub(crate) fn forget(&mut self, is_gone: impl Fn(&VolumeId) -> bool, gateways: &Gateways) {
        self.state.records.retain(|record| !is_gone(&record.volume));
        self.state.lineages.retain(|volume, _| !is_gone(volume));
        self.state.standbys.retain_mut(|standby| {
            standby.members.retain(|member| !is_gone(&member.volume));
            !standby.members.is_empty()
        });
        for repository in self.state.repositories.values_mut() {
            repository
                .gateways
                .retain(|gateway| gateways.contains(gateway));
        }
    }

    /// Checks this part of a decoded snapshot.
    pub(crate) fn check(&self, level: FeatureLevel) -> Result<(), BadSnapshot> {
        let needed = self.state.needed_level();
        if level < needed {
            return Err(BadSnapshot::senseless(format!(
                "backups need feature level {needed}"
            )));
        }
        let Backups {
            repositories,
            jobs,
            standbys,
            ..
        } = &self.state;
        let follows_nothing = |job: &BackupJob| matches!(&job.work, JobWork::Follow { volumes } if volumes.is_empty());
        if standbys.iter().any(|standby| standby.members.is_empty())
            || jobs.iter().any(follows_nothing)
        {
            return Err(BadSnapshot::senseless("a standby group is empty"));
        }
        if repositories.len() > MAX_REPOSITORIES || jobs.len() > MAX_ACTIVE_JOBS + MAX_ENDED_JOBS {
            return Err(BadSnapshot::senseless(format!(
                "{} repositories and {} backup jobs",
                repositories.len(),
                jobs.len()
            )));
        }
        Ok(())
    }
}

pub(crate) fn check_text(field: &'static str, text: &str) -> Result<(), Refused> {
    if text.is_empty() || text.len() > MAX_BACKUP_TEXT || text.chars().any(char::is_control) {
        return Err(BadValue::BackupText { field }.into());
    }
    Ok(())
}

pub(crate) fn check_limit(limit: Option<u64>) -> Result<(), Refused> {
    if limit.is_some_and(|limit| limit < MIN_JOB_LIMIT) {
        return Err(BadValue::JobLimit.into());
    }
    Ok(())
}
