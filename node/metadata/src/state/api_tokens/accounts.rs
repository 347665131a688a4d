//! Keeps the accounts of the provisioners' volumes up to date with the commands that take effect.

use std::collections::BTreeMap;

use proto_base::id::{ReplicaId, VolumeId};
use proto_cluster::cluster::*;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::ApiTokenCommand;
use crate::state::backups::BackupCommand;
use crate::state::snapshots::SnapshotCommand;
use crate::state::{Answer, Change};
use crate::{Command, Metadata};

/// A node's measurement of a snapshot area.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AreaReport {
    pub volume: VolumeId,
    /// The mirror's position in the stripe.
    pub mirror: u32,
    pub area: MeasuredArea,
}

/// What a command means for the accounts, if it takes effect.
enum Effect {
    Renamed(VolumeId),
    Given {
        volume: VolumeId,
        had_owner: bool,
    },
    AdminBackups(Vec<VolumeId>),
    JobDone {
        job: Uuid,
        uploaded_bytes: u64,
        has_expired: bool,
    },
}

impl Metadata {
    /// Executes the command of a log entry, and updates the accounts.
    pub(in crate::state) fn execute_and_account(
        &mut self,
        term: u64,
        command: Command,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        let effect = if self.has_tenant_limits() {
            self.effect_of(&command)
        } else {
            None
        };
        let answer = self.execute(term, command, change)?;
        let last_event = self.events.last_seq();
        match effect {
            Some(Effect::Renamed(volume)) if change.is_marked() => {
                self.api_tokens
                    .update_account(volume, change, &|account| account.events_after = last_event);
            }
            Some(Effect::Given { volume, had_owner }) => {
                let has_backups = self
                    .backups
                    .records_of(volume)
                    .any(|it| it.schedule.is_some() || it.last.is_some());
                self.api_tokens.update_account(volume, change, &|account| {
                    account.events_after = last_event;
                    account.has_admin_backups |= has_backups && !had_owner;
                });
            }
            Some(Effect::AdminBackups(volumes)) => {
                for volume in volumes {
                    self.api_tokens.update_account(volume, change, &|account| {
                        account.has_admin_backups = true
                    });
                }
            }
            Some(Effect::JobDone {
                job,
                uploaded_bytes,
                has_expired,
            }) => {
                self.charge_backup(job, uploaded_bytes, has_expired, change);
            }
            Some(Effect::Renamed(_)) | None => {}
        }
        Ok(answer)
    }

    fn effect_of(&self, command: &Command) -> Option<Effect> {
        match command {
            Command::RenameVolume { volume, .. } => Some(Effect::Renamed(*volume)),
            Command::Snapshots(SnapshotCommand::Change {
                request: SnapshotRequest::Trash(TrashRequest::Undelete { volume, .. }),
                ..
            }) => Some(Effect::Renamed(*volume)),
            Command::ApiTokens(ApiTokenCommand::Provision { command, .. }) => match **command {
                Command::RenameVolume { volume, .. } => Some(Effect::Renamed(volume)),
                _ => None,
            },
            Command::ApiTokens(ApiTokenCommand::Change {
                request: ApiTokenRequest::Give { volume, name },
                ..
            }) => {
                let owner = self
                    .api_tokens
                    .iter()
                    .find(|token| token.volumes.contains(volume))
                    .map(|it| &it.name);
                (owner != name.as_ref()).then_some(Effect::Given {
                    volume: *volume,
                    had_owner: owner.is_some(),
                })
            }
            Command::Backups(BackupCommand::Change {
                request:
                    BackupRequest::SetSchedule {
                        volumes,
                        repository: Some(_),
                        ..
                    },
                ..
            }) => Some(Effect::AdminBackups(volumes.clone())),
            Command::Backups(BackupCommand::Report {
                report:
                    JobReport {
                        job,
                        step:
                            JobStep::Done {
                                progress,
                                has_expired,
                                ..
                            },
                        ..
                    },
                ..
            }) => Some(Effect::JobDone {
                job: *job,
                uploaded_bytes: progress.transferred_bytes,
                has_expired: *has_expired,
            }),
            _ => None,
        }
    }

    /// Divides a scheduled backup's upload among its volumes. The cluster does not learn what an
    /// expiry frees, so an expiry only caps a volume's charge at a full backup for each one that
    /// the rules keep.
    fn charge_backup(
        &mut self,
        job: Uuid,
        uploaded_bytes: u64,
        has_expired: bool,
        change: &mut Change,
    ) {
        let Some(JobWork::Backup {
            snapshots,
            scheduled: true,
            ..
        }) = self.backups.job(job).map(|job| &job.work)
        else {
            return;
        };
        let group_bytes: u128 = snapshots
            .iter()
            .map(|snapshot| u128::from(snapshot.size))
            .sum();
        for snapshot in snapshots {
            let part = (u128::from(uploaded_bytes) * u128::from(snapshot.size) / group_bytes.max(1))
                as u64;
            let schedule = self
                .volumes
                .get(&snapshot.volume)
                .and_then(|volume| volume.snapshots.schedule.as_ref());
            let most = match schedule {
                Some(schedule) if has_expired => {
                    let Schedule {
                        keep_last,
                        keep_hourly,
                        keep_daily,
                        keep_weekly,
                        ..
                    } = schedule.plan;
                    let kept: u64 = [keep_last, keep_hourly, keep_daily, keep_weekly]
                        .into_iter()
                        .map(u64::from)
                        .sum();
                    snapshot.size.saturating_mul(kept + 1)
                }
                _ => u64::MAX,
            };
            self.api_tokens
                .update_account(snapshot.volume, change, &|account| {
                    if !account.has_admin_backups {
                        account.backup_bytes = account.backup_bytes.saturating_add(part).min(most);
                    }
                });
        }
    }

    /// Ignores a report about a mirror or a version of the catalogue that does not exist.
    pub(super) fn record_areas(&mut self, reports: Vec<AreaReport>, change: &mut Change) {
        for AreaReport {
            volume,
            mirror,
            area,
        } in reports
        {
            let fits = |it: &VolumeInfo| {
                (mirror as usize) < it.stripes() && area.catalogue <= it.snapshots.catalogue
            };
            if self.volumes.get(&volume).is_some_and(fits) {
                self.api_tokens.update_account(volume, change, &|account| {
                    account.areas.insert(mirror, area);
                });
            }
        }
    }
}

/// What a node with these areas has to report. Only a mirror's first in-sync replica reports, so
/// that replicas in different kinds of pools do not overwrite each other. Growth without a new
/// catalogue is already charged, and is not reported.
pub fn due_area_reports(
    view: &ClusterView,
    area_bytes: &BTreeMap<ReplicaId, u64>,
) -> Vec<AreaReport> {
    let mut reports = Vec::new();
    for volume in view
        .volumes
        .iter()
        .filter(|it| it.snapshots.layers > 0 && it.snapshots.pending.is_none())
    {
        let Some(owner) = view
            .security
            .api_tokens
            .iter()
            .find(|token| token.volumes.contains(&volume.id))
        else {
            continue;
        };
        let catalogue = volume.snapshots.catalogue;
        for (position, mirror) in (0u32..).zip(&volume.mirrors) {
            let Some(&bytes) = mirror
                .in_sync
                .members
                .first()
                .and_then(|first| area_bytes.get(first))
            else {
                continue;
            };
            let known = owner
                .tenancy
                .accounts
                .get(&volume.id)
                .and_then(|account| account.areas.get(&position));
            if known.is_none_or(|known| known.catalogue != catalogue || bytes < known.bytes) {
                reports.push(AreaReport {
                    volume: volume.id,
                    mirror: position,
                    area: MeasuredArea { bytes, catalogue },
                });
            }
        }
    }
    reports
}
