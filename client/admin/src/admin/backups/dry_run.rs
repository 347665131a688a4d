//! Says what a request would delete. No job is submitted, so an older gateway cannot take a dry run
//! for the request itself.

use std::collections::BTreeSet;

use client_backup::{BackupId, PrunePlan, PruneQuery};
use proto_base::id::{ClusterId, VolumeId};
use proto_cluster::cluster::retention::{self, BackupRules, Dated};
use proto_cluster::cluster::{BackupList, ClusterStatus, ClusterView, Schedule};

use super::BackupName;
use super::repositories::Question;
use crate::admin::snapshots::group;
use crate::admin::{Admin, Error, Operation, Result};

/// The names of the snapshots and backups that a schedule would delete.
#[derive(Clone, Debug)]
pub struct Expiring {
    pub snapshots: Vec<String>,
    pub backups: Vec<String>,
}

impl Admin {
    /// What [`Self::delete_backup`] would do.
    pub fn plan_backup_deletion<'a>(
        &'a self,
        name: &'a BackupName,
        force: bool,
    ) -> Operation<'a, PrunePlan> {
        Box::pin(async move {
            let backup = self.find_deletable(name).await?;
            let delete = Some((backup.cluster, BackupId(backup.id)));
            self.ask_prune_plan(
                &name.repository,
                PruneQuery {
                    cluster: self.cluster_id,
                    delete,
                    force,
                },
            )
            .await
        })
    }

    /// What [`Self::prune_repository`] would do.
    pub fn plan_pruning<'a>(
        &'a self,
        repository: &'a str,
        cluster: Option<ClusterId>,
    ) -> Operation<'a, PrunePlan> {
        let query = PruneQuery {
            cluster: cluster.unwrap_or(self.cluster_id),
            delete: None,
            force: false,
        };
        Box::pin(self.ask_prune_plan(repository, query))
    }

    /// The scheduled snapshots, and the scheduled backups, that `plan` does not keep beside its
    /// next snapshot. A backup outside `to` is named with its repository.
    pub fn plan_retention<'a>(
        &'a self,
        names: &'a [String],
        plan: Schedule,
        to: Option<&'a str>,
    ) -> Operation<'a, Expiring> {
        Box::pin(async move {
            plan.check().map_err(Error::usage)?;
            let status = self.status().await?;
            let volumes = group(&status, names)?;
            let now = status.now_unix_ms;
            let all = self.list_snapshots(names, false).await?;
            let ids: Vec<VolumeId> = volumes.iter().map(|volume| volume.id).collect();
            let mut backups = Vec::new();
            if let Some(to) = to {
                for repository in affected_repositories(&status.view, &ids, to) {
                    let list = self.list_backups(&repository).await?;
                    let rules = BackupRules {
                        plan,
                        newer_unix_ms: vec![now],
                        is_preview: repository == to,
                    };
                    let prefix = if rules.is_preview {
                        String::new()
                    } else {
                        format!("{repository}/")
                    };
                    let expired = unkept_backups(&status, &repository, &list, &ids, &rules);
                    backups.extend(expired.into_iter().map(|name| format!("{prefix}{name}")));
                }
            }
            let mut snapshots = Vec::new();
            for volume in &volumes {
                let own = all
                    .iter()
                    .filter(|it| it.volume == volume.name && it.scheduled && !it.pending);
                for snapshot in unkept(&plan, now, own.map(|it| (it, it.unix_ms)).collect()) {
                    if snapshot.keep_until_unix_ms.is_none_or(|until| until <= now) {
                        snapshots.push(format!("{}@{}", volume.name, snapshot.name));
                    }
                }
            }
            Ok(Expiring { snapshots, backups })
        })
    }

    async fn ask_prune_plan(&self, repository: &str, query: PruneQuery) -> Result<PrunePlan> {
        let status = self.backup_status().await?;
        Ok(self
            .ask_repository::<PrunePlan>(&status, repository, None, Question::Pruning(query))
            .await??)
    }
}

/// `to`, and the repositories that earlier schedules of the volumes have used.
fn affected_repositories(view: &ClusterView, volumes: &[VolumeId], to: &str) -> BTreeSet<String> {
    let records = view
        .backups
        .records
        .iter()
        .filter(|record| volumes.contains(&record.volume));
    let used = records.filter(|record| record.schedule.is_some() || record.rules.is_some());
    used.map(|record| record.repository.clone())
        .chain([to.to_owned()])
        .collect()
}

/// The names of the unlocked backups that expire if the volumes get these rules.
fn unkept_backups(
    status: &ClusterStatus,
    repository: &str,
    list: &BackupList,
    volumes: &[VolumeId],
    rules: &BackupRules,
) -> Vec<String> {
    let rules_of = |volume: VolumeId| {
        if volumes.contains(&volume) {
            Some(rules.clone())
        } else {
            BackupRules::of(&status.view, repository, volume)
        }
    };
    let mut expired =
        retention::expired_backups_of(volumes, status.view.id, &list.backups, &rules_of);
    expired.retain(|id| {
        list.locks
            .get(id)
            .is_none_or(|until_unix_ms| *until_unix_ms <= status.now_unix_ms)
    });
    list.backups
        .iter()
        .filter(|it| expired.contains(&it.backup.id))
        .map(|it| it.backup.name.clone())
        .collect()
}

/// The items that the rules do not keep once a snapshot is taken now. `items` has their times,
/// oldest first. An item that is only too young to be deleted counts too, because it goes later.
fn unkept<T>(plan: &Schedule, now_unix_ms: u64, items: Vec<(T, u64)>) -> Vec<T> {
    let times = std::iter::once(now_unix_ms).chain(items.iter().rev().map(|item| item.1));
    let dated: Vec<Dated> = times
        .map(|unix_ms| Dated {
            unix_ms,
            age_ms: u64::MAX,
        })
        .collect();
    let kept = retention::kept(plan, &dated);
    items
        .into_iter()
        .zip(kept.into_iter().rev())
        .filter(|(_, is_kept)| !is_kept)
        .map(|(item, _)| item.0)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_snapshot_counts_against_the_new_rules() {
        let plan = Schedule {
            every_ms: 10_000,
            keep_last: 2,
            ..Schedule::default()
        };
        assert_eq!(
            unkept(&plan, 4, vec![("a", 1), ("b", 2), ("c", 3)]),
            ["a", "b"]
        );
    }
}
