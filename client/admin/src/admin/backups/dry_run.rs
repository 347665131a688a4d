//! Says what a request would delete. No job is submitted, so an older gateway cannot take a dry run for the request itself.

use client_backup::{BackupId, PrunePlan, PruneQuery};
use proto::cluster::retention::{self, Dated};
use proto::cluster::{ListedBackup, Schedule};
use proto::id::ClusterId;

use super::BackupName;
use super::repositories::Question;
use crate::admin::snapshots::group;
use crate::admin::{Admin, Error, Operation, Result};

#[doc(hidden)]
impl Admin {
    /// What [`Self::delete_backup`] would do.
    pub fn plan_backup_deletion<'a>(&'a self, name: &'a BackupName, force: bool) -> Operation<'a, PrunePlan> {
        Box::pin(async move {
            let backup = self.find_deletable(name).await?;
            let delete = Some((backup.cluster, BackupId(backup.id)));
            self.ask_prune_plan(&name.repository, PruneQuery { cluster: self.cluster_id, delete, force }).await
        })
    }

    /// What [`Self::prune_repository`] would do.
    pub fn plan_pruning<'a>(&'a self, repository: &'a str, cluster: Option<ClusterId>) -> Operation<'a, PrunePlan> {
        let query = PruneQuery { cluster: cluster.unwrap_or(self.cluster_id), delete: None, force: false };
        Box::pin(self.ask_prune_plan(repository, query))
    }

    /// The scheduled snapshots, and the scheduled backups in `to`, that `plan` does not keep beside its next snapshot.
    pub fn plan_retention<'a>(
        &'a self,
        names: &'a [String],
        plan: Schedule,
        to: Option<&'a str>,
    ) -> Operation<'a, (Vec<String>, Vec<String>)> {
        Box::pin(async move {
            plan.check().map_err(Error::usage)?;
            let status = self.status().await?;
            let (volumes, now) = (group(&status, names)?, status.now_unix_ms);
            let all = self.list_snapshots(names, false).await?;
            let listed = match to {
                Some(repository) => self.list_backups(repository).await?.backups,
                None => Vec::new(),
            };
            // A schedule deletes only the backups of exactly its group.
            let is_member = |it: &ListedBackup| volumes.iter().any(|volume| volume.id == it.volume);
            let is_own = |backup: &&[ListedBackup]| {
                let is_scheduled = backup[0].scheduled && backup[0].backup.cluster == status.view.id;
                is_scheduled && backup.len() == volumes.len() && backup.iter().all(is_member)
            };
            let own = listed.chunk_by(|a, b| a.backup.id == b.backup.id).filter(is_own);
            let expired = unkept(&plan, now, own.map(|backup| (backup, backup[0].unix_ms)).collect());
            let backups: Vec<String> = expired.into_iter().flatten().map(|it| it.backup.name.clone()).collect();
            let mut snapshots = Vec::new();
            for volume in &volumes {
                let own = all.iter().filter(|it| it.volume == volume.name && it.scheduled && !it.pending);
                for snapshot in unkept(&plan, now, own.map(|it| (it, it.unix_ms)).collect()) {
                    if snapshot.keep_until_unix_ms.is_none_or(|until| until <= now) {
                        snapshots.push(format!("{}@{}", volume.name, snapshot.name));
                    }
                }
            }
            Ok((snapshots, backups))
        })
    }

    async fn ask_prune_plan(&self, repository: &str, query: PruneQuery) -> Result<PrunePlan> {
        let status = self.backup_status().await?;
        Ok(self.ask_repository::<PrunePlan>(&status, repository, None, Question::Pruning(query)).await??)
    }
}

/// The items that the rules do not keep once a snapshot is taken now. `items` has their times, oldest first. An item that is
/// only too young to be deleted counts too, because it goes later.
fn unkept<T>(plan: &Schedule, now_unix_ms: u64, items: Vec<(T, u64)>) -> Vec<T> {
    let times = std::iter::once(now_unix_ms).chain(items.iter().rev().map(|item| item.1));
    let dated: Vec<Dated> = times.map(|unix_ms| Dated { unix_ms, age_ms: u64::MAX }).collect();
    let kept = retention::kept(plan, &dated);
    items.into_iter().zip(kept.into_iter().rev()).filter(|(_, is_kept)| !is_kept).map(|(item, _)| item.0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_snapshot_counts_against_the_new_rules() {
        let plan = Schedule { every_ms: 10_000, keep_last: 2, ..Schedule::default() };
        assert_eq!(unkept(&plan, 4, vec![("a", 1), ("b", 2), ("c", 3)]), ["a", "b"]);
    }
}
