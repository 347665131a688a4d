//! Finds the backup that a name stands for. A gateway judges by the repository alone, so the
//! cluster's own volumes count here.

use client_backup::abbreviates;
use proto_base::id::ClusterId;
use proto_cluster::cluster::*;

use super::BackupName;
use super::locks::locked;
use super::repositories::Question;
use crate::admin::{Admin, Error, ErrorKind, Event, Operation, Result, Warning};

impl Admin {
    /// The backup of this name. `@latest` is refused if the name fits several volumes, even if one
    /// is this cluster's.
    pub fn find_backup<'a>(&'a self, name: &'a BackupName) -> Operation<'a, ListedBackup> {
        Box::pin(async move {
            let status = self.backup_status().await?;
            let list = self.ask_for(&status, &name.repository, &name.name).await?;
            self.check_namesakes(&list, name)?;
            readable(list, name)
        })
    }

    /// Like [`Self::find_backup`], but prefers this cluster's volume of that name.
    #[doc(hidden)]
    pub fn find_own_backup<'a>(&'a self, name: &'a BackupName) -> Operation<'a, ListedBackup> {
        Box::pin(async move {
            let status = self.backup_status().await?;
            readable(self.look_up(&status, name).await?, name)
        })
    }

    /// The backup to delete, which may be unreadable. `NAME@latest` never stands for another
    /// volume's backup.
    pub(super) async fn find_deletable(&self, name: &BackupName) -> Result<BackupRef> {
        let status = self.backup_status().await?;
        let BackupList {
            mut backups,
            mut unreadable,
            locks,
            ..
        } = self.look_up(&status, name).await?;
        let backup = match backups.pop() {
            Some(found) => {
                check_deletable(&status.view, name, &found)?;
                found.backup
            }
            None => unreadable
                .pop()
                .ok_or_else(|| ErrorKind::NotFound.error(format!("there is no backup {name}")))?,
        };
        match locks
            .get(&backup.id)
            .filter(|until_unix_ms| **until_unix_ms > status.now_unix_ms)
        {
            Some(until_unix_ms) => Err(locked(&backup, *until_unix_ms).step(NextStep::AwaitLock)),
            None => Ok(backup),
        }
    }

    /// Like [`Self::find_own_backup`], with the end of its lock.
    pub(super) async fn find_with_lock(
        &self,
        status: &ClusterStatus,
        name: &BackupName,
    ) -> Result<(ListedBackup, Option<u64>)> {
        let mut list = self.look_up(status, name).await?;
        let locks = std::mem::take(&mut list.locks);
        let found = readable(list, name)?;
        let until_unix_ms = locks.get(&found.backup.id).copied();
        Ok((found, until_unix_ms))
    }

    /// A list of one backup, which may be unreadable.
    async fn look_up(&self, status: &ClusterStatus, name: &BackupName) -> Result<BackupList> {
        let list = self.ask_preferring_own(status, name).await?;
        self.check_namesakes(&list, name)?;
        Ok(list)
    }

    /// Refuses `NAME@latest` if a provisioner has taken over another owner's name, and warns if the
    /// name fits several volumes.
    fn check_namesakes(&self, list: &BackupList, name: &BackupName) -> Result {
        let Some((volume, found)) = name.name.strip_suffix("@latest").zip(list.backups.first())
        else {
            return Ok(());
        };
        if list.namesakes == Namesakes::Unique || is_id_of(volume, found) {
            return Ok(());
        }
        let chosen_id = short_id(found.volume.0);
        if list.namesakes == Namesakes::OtherOwner {
            let cause = format!(
                "volumes of different owners have had the name {volume}, and {chosen_id} is a provisioner's"
            );
            return Err(ErrorKind::Invalid
                .error(cause)
                .next("list the backups, and write a volume's id in place of its name"));
        }
        self.emit(Event::Warning(Warning::SharedName {
            volume: volume.to_owned(),
            chosen_id,
        }));
        Ok(())
    }

    async fn ask_preferring_own(
        &self,
        status: &ClusterStatus,
        name: &BackupName,
    ) -> Result<BackupList> {
        let backups = &status.view.backups;
        let repository = name.repository.as_str();
        let named = self.ask_for(status, repository, &name.name).await;
        let own = name
            .name
            .strip_suffix("@latest")
            .and_then(|volume| status.view.volume_named(volume));
        let Some(own) = own.filter(|own| backups.standby_of(own.id).is_none()) else {
            return named;
        };
        let is_own =
            |list: &BackupList| list.backups.iter().any(|found| is_of(backups, own, found));
        match &named {
            Ok(list) if is_own(list) => return named,
            Err(error) if error.kind != ErrorKind::Invalid => return named,
            _ => {}
        }
        let by_id = format!("{}@latest", backups.lineage(own.id).first);
        match self.ask_for(status, repository, &by_id).await {
            Ok(list) if is_own(&list) => return Ok(list),
            Err(error) if error.kind != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let other = named?;
        if backups
            .records_of(own.id)
            .any(|record| record.repository == repository && record.last.is_some())
        {
            let cause = format!(
                "{name} is another volume's backup, and no backup of volume {} was found",
                own.name
            );
            return Err(ErrorKind::WrongState
                .error(cause)
                .next("list the backups, and name one by its id"));
        }
        Ok(other)
    }

    async fn ask_for(
        &self,
        status: &ClusterStatus,
        repository: &str,
        name: &str,
    ) -> Result<BackupList> {
        let answer = self
            .ask_repository::<BackupList>(status, repository, None, Question::List(Some(name)))
            .await?;
        answer.map_err(unresolved)
    }

    /// The cluster in a repository whose id is `id`, or begins with it.
    pub fn find_backup_cluster<'a>(
        &'a self,
        repository: &'a str,
        id: &'a str,
    ) -> Operation<'a, ClusterId> {
        Box::pin(async move {
            let whole = id.parse::<ClusterId>().ok();
            if whole == Some(self.cluster_id) {
                return Ok(self.cluster_id);
            }
            let status = self.backup_status().await?;
            match self
                .ask_repository::<ClusterId>(&status, repository, None, Question::Cluster(id))
                .await
            {
                Ok(answer) => answer.map_err(unresolved),
                // An older gateway cannot check the id.
                Err(error) if error.kind == ErrorKind::NeedsUpgrade => whole.ok_or(error),
                Err(error) => Err(error),
            }
        })
    }
}

/// A gateway's failure has no kind for a name that cannot be resolved.
fn unresolved(failure: JobFailure) -> Error {
    match failure.kind {
        FailureKind::Failed => Error {
            kind: ErrorKind::Invalid,
            ..Error::from(failure)
        },
        _ => Error::from(failure),
    }
}

fn readable(mut list: BackupList, name: &BackupName) -> Result<ListedBackup> {
    list.backups.pop().ok_or_else(|| {
        let error = ErrorKind::Damaged.error(format!(
            "backup {name} is deleted, or its marker is damaged"
        ));
        error.step(NextStep::DeleteBackup)
    })
}

fn is_of(backups: &Backups, volume: &VolumeInfo, found: &ListedBackup) -> bool {
    found.volume == volume.id || found.lineage.first == backups.lineage(volume.id).first
}

fn is_id_of(text: &str, found: &ListedBackup) -> bool {
    abbreviates(text, found.volume.0) || abbreviates(text, found.lineage.first.0)
}

fn check_deletable(view: &ClusterView, name: &BackupName, found: &ListedBackup) -> Result {
    let Some(volume) = name.name.strip_suffix("@latest") else {
        return Ok(());
    };
    if is_id_of(volume, found) {
        return Ok(());
    }
    let owner = if found.backup.cluster != view.id {
        format!("another cluster, {}", found.backup.cluster)
    } else if view
        .volume_named(volume)
        .is_some_and(|own| !is_of(&view.backups, own, found))
    {
        format!(
            "an earlier volume of that name, {}",
            short_id(found.volume.0)
        )
    } else {
        return Ok(());
    };
    let error = ErrorKind::NeedsConfirmation.error(format!("backup {name} belongs to {owner}"));
    Err(error.next(format!(
        "to delete it, name it by its id: {}/{}",
        name.repository, found.backup.name
    )))
}
