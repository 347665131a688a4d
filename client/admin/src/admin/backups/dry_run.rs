//! Says what a request would delete. No job is submitted, so an older gateway cannot take a dry run for the request itself.

use client_backup::{BackupId, PrunePlan, PruneQuery};
use proto::id::ClusterId;

use super::BackupName;
use super::repositories::Question;
use crate::admin::{Admin, Operation, Result};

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

    async fn ask_prune_plan(&self, repository: &str, query: PruneQuery) -> Result<PrunePlan> {
        let status = self.backup_status().await?;
        Ok(self.ask_repository::<PrunePlan>(&status, repository, None, Question::Pruning(query)).await??)
    }
}
