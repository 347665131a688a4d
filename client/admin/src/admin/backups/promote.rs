//! Makes a standby group the primary (B10).
//!
//! A gateway first checks and records the promotion in the repository. One raft entry then stops
//! the updates, rolls the group back to its applied backup, and ends its role. Both steps may be
//! repeated.

use std::time::Duration;

use client_backup::convert;
use proto_base::id::{Generation, VolumeId};
use proto_base::text::printable;
use proto_cluster::cluster::*;
use uuid::Uuid;

use super::jobs::{check_room_for_job, step_of};
use super::repositories::Question;
use super::{BackupVolumes, able_gateways};
use crate::admin::exports::plan;
use crate::admin::{
    Admin, Error, ErrorKind, Event, ExportVolume, GatewayRequest, Operation, Result, SnapshotName,
    Warning, state,
};

/// How often a promotion starts again because the standby has moved on, or is busy.
const MAX_ATTEMPTS: usize = 40;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long a follower's error may last before a promotion stops waiting for the newest backup.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a promotion looks for backups that the standby lacks. It goes on without the answer.
const LISTING_TIMEOUT: Duration = Duration::from_secs(10);

/// A request to promote a standby, together with its group.
#[derive(Clone, Debug)]
pub struct PromoteVolume {
    pub volume: String,
    /// Accept the loss of the primary's writes since the applied backup.
    pub force: bool,
    /// `None` leaves the volumes unexported.
    pub gateways: Option<GatewayRequest>,
}

/// The result of a promotion.
#[derive(Clone, Debug)]
pub struct Promoted {
    pub volumes: Vec<String>,
    /// What the named volume holds. `None` if it keeps its own contents, after an unfinished
    /// demotion or as a superseded primary.
    pub backup: Option<AppliedBackup>,
    pub promotion: u64,
    /// The first backup of the new primary.
    pub job: Option<Uuid>,
    /// The volumes' suspended schedule has resumed.
    pub has_schedule: bool,
    /// The snapshot that keeps writes which no backup has.
    pub saved_as: Option<String>,
}

fn is_superseded(backups: &Backups, record: &BackupRecord) -> bool {
    let is_refused = record
        .failure
        .as_ref()
        .is_some_and(|failure| failure.kind == FailureKind::Promoted);
    is_refused && backups.standby_of(record.volume).is_none()
}

/// The record of a former primary whose last backup was refused.
pub(super) fn superseded<'a>(view: &'a ClusterView, name: &str) -> Option<&'a BackupRecord> {
    let id = view.volume_named(name)?.id;
    view.backups
        .records_of(id)
        .find(|record| is_superseded(&view.backups, record))
}

/// The former primaries that share this record's schedule or last backup, including its own volume.
fn superseded_group<'a>(view: &'a ClusterView, record: &BackupRecord) -> Vec<&'a VolumeInfo> {
    let schedule =
        |it: &BackupRecord| Some(view.volume(it.volume)?.snapshots.schedule.as_ref()?.id);
    let last = |it: &BackupRecord| it.last.as_ref().map(|last| last.id);
    let is_member = |it: &&BackupRecord| {
        let is_together = it.volume == record.volume
            || schedule(it).is_some_and(|id| Some(id) == schedule(record))
            || last(it).is_some_and(|id| Some(id) == last(record));
        is_together && it.repository == record.repository && is_superseded(&view.backups, it)
    };
    view.backups
        .records
        .iter()
        .filter(is_member)
        .filter_map(|it| view.volume(it.volume))
        .collect()
}

/// Asks for a claim for former primaries. Each is described as a standby that holds its own
/// contents.
fn claim_query(
    view: &ClusterView,
    repository: &str,
    volumes: &[&VolumeInfo],
    list: &BackupList,
) -> PromotionQuery {
    let mut members = Vec::new();
    let mut lineages = Vec::new();
    for volume in volumes {
        let id = volume.id;
        let layer = Generation(0);
        // A recovery from replicas forgets lineages.
        let published = list
            .backups
            .iter()
            .rfind(|it| it.volume == id)
            .map(|it| it.lineage);
        let lineage = view
            .backups
            .lineages
            .get(&id)
            .copied()
            .or(published)
            .unwrap_or(view.backups.lineage(id));
        let applied = AppliedBackup {
            backup: BackupRef {
                cluster: view.id,
                id: Uuid::nil(),
                index: members.len(),
                name: volume.name.clone(),
            },
            promotion: lineage.promotion,
            primary: (id, layer),
            is_final: false,
            unix_ms: 0,
            snapshot: HeldSnapshot {
                volume: id,
                name: String::new(),
                layer,
                size: volume.size,
                unix_ms: 0,
                is_temporary: false,
            },
        };
        members.push(StandbyVolume {
            volume: id,
            source: volume.name.clone(),
            applied: Some(applied),
            target: None,
        });
        lineages.push(lineage.first);
    }
    let standby = Standby {
        repository: repository.to_owned(),
        members,
        is_demoting: false,
        base: StandbyBase::Applied,
        schedule: None,
        schedule_limit: None,
        max_lag_ms: None,
    };
    PromotionQuery {
        standby,
        lineages,
        force: true,
        must_be_current: false,
    }
}

/// A promotion that raft has recorded.
struct CommittedPromotion {
    /// The volume that the request names.
    id: VolumeId,
    /// Its group before the promotion.
    standby: Standby,
    /// The group's promotion counter.
    promotion: u64,
    /// The new primary's first job.
    job: Uuid,
}

impl Admin {
    /// Makes a superseded group the primary again, while it stays in use. Only the repository
    /// records that, and each backup job finds the new counter there.
    async fn reinstate(
        &self,
        status: &ClusterStatus,
        record: &BackupRecord,
        force: bool,
    ) -> Result<Promoted> {
        if !force {
            let error = ErrorKind::NeedsConfirmation.error("another copy has been promoted");
            return Err(error.next(
                "follow that copy; if it is gone, force the promotion, which stops its backups",
            ));
        }
        let view = &status.view;
        let repository = &record.repository;
        let group = superseded_group(view, record);
        check_room_for_job(&view.backups)?;
        let list = self.list_backups(repository).await?;
        let query = claim_query(view, repository, &group, &list);
        let promotion = self
            .ask_repository::<u64>(status, repository, None, Question::Promotion(&query))
            .await??;
        let volumes: Vec<String> = group.iter().map(|volume| volume.name.clone()).collect();
        let limit = record.schedule.and_then(|schedule| schedule.limit);
        let request = BackupVolumes {
            volumes: volumes.clone(),
            repository: repository.clone(),
            snapshot: None,
            limit,
        };
        let job = Some(self.backup_volumes(request).await?);
        Ok(Promoted {
            volumes,
            backup: None,
            promotion,
            job,
            has_schedule: record.schedule.is_some(),
            saved_as: None,
        })
    }

    /// Waits for the newest backup, promotes the volume's group, and exports it. A superseded
    /// primary keeps its contents and its export.
    pub fn promote_volume(&self, request: PromoteVolume) -> Operation<'_, Promoted> {
        Box::pin(async move {
            let attempt = format!("promoting {}", request.volume);
            let status = self
                .backup_status()
                .await
                .map_err(|it| it.while_doing(&attempt))?;
            if let Some(record) = superseded(&status.view, &request.volume) {
                return self
                    .reinstate(&status, record, request.force)
                    .await
                    .map_err(|it| it.while_doing(&attempt));
            }
            self.check_promotion(&status, &request)
                .await
                .map_err(|it| it.while_doing(&attempt))?;
            let CommittedPromotion {
                id,
                standby,
                promotion,
                job,
            } = self
                .commit_promotion(&request)
                .await
                .map_err(|it| it.while_doing(&attempt))?;
            let finished = self
                .finish_promotion(&request, id, &standby, promotion, job)
                .await;
            finished.map_err(|error| {
                error
                    .while_doing(&attempt)
                    .and("; the promotion itself is done")
            })
        })
    }

    /// Refuses what can be foreseen, because the claim in the repository stops the primary's
    /// backups for good.
    async fn check_promotion(&self, status: &ClusterStatus, request: &PromoteVolume) -> Result {
        let id = state::volume(status, &request.volume)?.id;
        let backups = &status.view.backups;
        let Some(standby) = backups.standby_of(id) else {
            return Ok(());
        };
        check_room_for_job(backups)?;
        for member in &standby.members {
            let Some(volume) = status.view.volume(member.volume) else {
                continue;
            };
            if let Some(applied) = member.applied.as_ref()
                && volume.snapshots.damaged > 0
            {
                self.check_intact(&SnapshotName {
                    volume: volume.name.clone(),
                    name: applied.snapshot.name.clone(),
                })
                .await?;
            }
            if let Some(gateways) = request.gateways.clone() {
                let status = self.status_with_gateways().await?;
                let host = self.caller_host(&status.view).await;
                let export = ExportVolume {
                    gateways,
                    accept_incomplete: true,
                    ..ExportVolume::default()
                };
                plan(&status, &host, volume, &export)?;
            }
        }
        Ok(())
    }

    async fn commit_promotion(&self, request: &PromoteVolume) -> Result<CommittedPromotion> {
        let mut must_be_current = true;
        let mut last_error = ErrorKind::TimedOut
            .error("the primary keeps publishing backups")
            .next("demote it first");
        for _ in 0..MAX_ATTEMPTS {
            let status = self.backup_status().await?;
            let id = state::volume(&status, &request.volume)?.id;
            let backups = &status.view.backups;
            let standby = backups
                .standby_of(id)
                .ok_or_else(|| ErrorKind::WrongState.error("it is not a standby"))?;
            let promotion = if standby.is_demoting && request.force {
                backups.lineage(id).promotion
            } else if standby.is_demoting {
                let error = ErrorKind::NeedsConfirmation.error("its demotion is unfinished");
                return Err(error.step(NextStep::FinishDemotion {
                    volume: request.volume.clone(),
                }));
            } else {
                must_be_current &= backups.writer_of(id).is_some();
                let lineages = convert::lineages(backups, standby);
                let query = PromotionQuery {
                    standby: standby.clone(),
                    lineages,
                    force: request.force,
                    must_be_current,
                };
                match self.record_promotion(&status, &query).await? {
                    Ok(promotion) => promotion,
                    Err(behind) => {
                        match self.catch_up(id, standby.applied()).await {
                            Ok(()) => {}
                            Err(error) if !request.force || !must_be_current => {
                                return Err(behind.and(&format!(" ({})", error.message)));
                            }
                            Err(error) => {
                                self.warn_forced(&request.volume, error);
                                must_be_current = false;
                            }
                        }
                        continue;
                    }
                }
            };
            let applied = standby.applied().map(|applied| applied.backup.id);
            let job = Uuid::new_v4();
            match self
                .change_backups(BackupRequest::Promote {
                    volume: id,
                    applied,
                    promotion,
                    job,
                })
                .await
            {
                Ok(()) => {
                    return Ok(CommittedPromotion {
                        id,
                        standby: standby.clone(),
                        promotion,
                        job,
                    });
                }
                Err(error) if error.kind == ErrorKind::WrongState => last_error = error,
                Err(error) => return Err(error),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Err(last_error)
    }

    /// The new counter. The inner error says that the standby must apply a backup first.
    async fn record_promotion(
        &self,
        status: &ClusterStatus,
        query: &PromotionQuery,
    ) -> Result<Result<u64>> {
        let standby = &query.standby;
        let volume = query.standby.members[0].volume;
        // The request also wakes that gateway's follower.
        let follower = status
            .view
            .backups
            .writer_of(volume)
            .and_then(|job| job.gateway.as_deref());
        let error = match self
            .ask_repository(
                status,
                &standby.repository,
                follower,
                Question::Promotion(query),
            )
            .await
        {
            Ok(Ok(promotion)) => {
                if let Some(cause) = self.newer_data(status, query).await {
                    let volume = status.view.volume_names(&[volume]);
                    self.emit(Event::Warning(Warning::PromotedWithoutUpdate {
                        volume,
                        cause,
                    }));
                }
                return Ok(Ok(promotion));
            }
            Ok(Err(failure)) if failure.kind == FailureKind::Behind => {
                return Ok(Err(failure.into()));
            }
            Ok(Err(failure)) => failure.into(),
            Err(error) => error,
        };
        if !query.force {
            return Err(error);
        }
        let promotion = client_backup::forced_promotion(&convert::group(standby, &query.lineages))?;
        self.warn_forced(&status.view.volume_names(&[volume]), error);
        Ok(Ok(promotion))
    }

    /// Says why the standby holds old data. The follower's report may be one poll old, so the
    /// repository is asked first.
    async fn newer_data(&self, status: &ClusterStatus, query: &PromotionQuery) -> Option<String> {
        let standby = &query.standby;
        let listed =
            tokio::time::timeout(LISTING_TIMEOUT, self.list_backups(&standby.repository)).await;
        if let Ok(Ok(list)) = listed
            && let Some(cause) =
                client_backup::ignored_backup(standby, &query.lineages, &list.backups)
        {
            return Some(format!("it serves old data, because {}", printable(&cause)));
        }
        let failure = status
            .view
            .backups
            .writer_of(standby.members[0].volume)?
            .failure
            .as_ref()?;
        (query.force && failure.kind == FailureKind::Behind).then(|| printable(&failure.message))
    }

    fn warn_forced(&self, volume: &str, error: Error) {
        self.emit(Event::Warning(Warning::PromotedWithoutUpdate {
            volume: volume.into(),
            cause: error.message,
        }));
    }

    /// Waits until the standby has applied another backup than `known`. Fails if its follower
    /// cannot.
    async fn catch_up(&self, volume: VolumeId, known: Option<&AppliedBackup>) -> Result {
        let mut poller = self.poller();
        let mut last_healthy = Duration::ZERO;
        loop {
            let status = poller.status().await?;
            let backups = &status.view.backups;
            let Some(standby) = backups
                .standby_of(volume)
                .filter(|standby| standby.applied() == known)
            else {
                return Ok(());
            };
            let Some(job) = backups.writer_of(volume) else {
                return Err(ErrorKind::WrongState
                    .error("it is not being updated; follow its primary again"));
            };
            let health = able_gateways(&status, &job.repository)
                .and(job.failure.clone().map_or(Ok(()), |it| Err(it.into())));
            let is_overdue = poller.waited() > last_healthy + FAILURE_TIMEOUT;
            match health {
                Err(error) if is_overdue => return Err(error),
                // The newer backup may have been deleted, or lack a member of the group.
                Ok(()) if is_overdue && standby.target().is_none() => {
                    return Err(
                        ErrorKind::WrongState.error("no newer backup has all volumes of the group")
                    );
                }
                Ok(()) if standby.target().is_some() || job.state == JobState::Waiting => {
                    last_healthy = poller.waited()
                }
                _ => {}
            }
            poller
                .progress
                .report(status.view.job_title(job), step_of(&status, job));
        }
    }

    async fn finish_promotion(
        &self,
        request: &PromoteVolume,
        id: VolumeId,
        standby: &Standby,
        promotion: u64,
        job: Uuid,
    ) -> Result<Promoted> {
        let view = self.status().await?.view;
        let volumes: Vec<String> = standby
            .volumes()
            .into_iter()
            .filter_map(|id| Some(view.volume(id)?.name.clone()))
            .collect();
        let backup = standby.member(id).and_then(|member| member.applied.clone());
        let is_rolled_back = backup.is_some()
            && (standby.base != StandbyBase::Applied || standby.target().is_some());
        let mut saved_as = is_rolled_back.then(|| before_promotion(job));
        for volume in &volumes {
            let Some(gateways) = request.gateways.clone() else {
                break;
            };
            self.export_volume(ExportVolume {
                volume: volume.clone(),
                gateways,
                ..ExportVolume::default()
            })
            .await?;
        }
        // A part of an update is worth nothing.
        if let Some(name) = saved_as.take_if(|_| standby.target().is_some()) {
            for volume in &volumes {
                self.delete_snapshot(&SnapshotName {
                    volume: volume.clone(),
                    name: name.clone(),
                })
                .await?;
            }
        }
        let mut job = Some(job);
        if backup.is_none() {
            // The final backup may have been published. A newer one keeps a standby from taking it
            // for the last.
            let request = BackupVolumes {
                volumes: volumes.clone(),
                repository: standby.repository.clone(),
                snapshot: None,
                limit: standby.schedule_limit,
            };
            job = self.backup_volumes(request).await.ok();
        }
        Ok(Promoted {
            volumes,
            backup,
            promotion,
            job,
            has_schedule: standby.schedule.is_some(),
            saved_as,
        })
    }
}
