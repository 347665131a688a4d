//! Locks backups against deletion (B13). The repository has the locks, so that every cluster sees
//! them.

use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use proto_cluster::wall_clock::utc;

use super::repositories::Question;
use super::{BackupName, repository};
use crate::admin::error::require_level;
use crate::admin::{Admin, Error, ErrorKind, Operation, Result};

/// Refuses a lock before anything has been done for it. An older gateway could no longer open the
/// repository.
pub(super) fn check_lock(status: &ClusterStatus, name: &str, until_unix_ms: u64) -> Result {
    let needed = FeatureLevel::BACKUP_VERIFICATION;
    require_level(&status.view, needed, "locking a backup")?;
    check_lock_time(until_unix_ms, status.now_unix_ms)?;
    let gateways = &repository(status, name)?.gateways;
    for gateway in status
        .gateways
        .iter()
        .filter(|gateway| gateways.contains(&gateway.name))
    {
        if let Some(software) = gateway
            .software
            .as_ref()
            .filter(|software| software.level < needed)
        {
            let cause = format!(
                "a lock needs feature level {needed}, but {} runs {software}",
                gateway.name
            );
            let error = ErrorKind::NeedsUpgrade
                .error(cause)
                .because(RefusalCode::UpgradeNeeded);
            return Err(error.next(format!("upgrade {}", gateway.name)));
        }
    }
    Ok(())
}

pub(super) fn locked(backup: &BackupRef, until_unix_ms: u64) -> Error {
    let error = ErrorKind::WrongState.error(format!(
        "backup {} is locked until {}",
        backup.name,
        utc(until_unix_ms)
    ));
    error.because(RefusalCode::BackupLocked)
}

impl Admin {
    /// Sets or extends the lock of a backup with all its volumes. Returns the backup.
    pub fn lock_backup<'a>(
        &'a self,
        name: &'a BackupName,
        keep_until_unix_ms: u64,
    ) -> Operation<'a, BackupRef> {
        Box::pin(async move {
            let status = self.backup_status().await?;
            check_lock(&status, &name.repository, keep_until_unix_ms)?;
            let (listed, known) = self.find_with_lock(&status, name).await?;
            let backup = listed.backup;
            if let Some(until_unix_ms) =
                known.filter(|until_unix_ms| *until_unix_ms > keep_until_unix_ms)
            {
                let error = locked(&backup, until_unix_ms).and(", and a lock can only be extended");
                return Err(error.step(NextStep::CorrectSetting {
                    setting: RequestSetting::LockEnd,
                }));
            }
            let question = Question::Lock(&backup, keep_until_unix_ms);
            self.ask_repository::<()>(&status, &name.repository, None, question)
                .await??;
            if let Some(volume) = status.view.volume(listed.volume) {
                let message = format!(
                    "locked backup {}/{} until {}",
                    name.repository,
                    backup.name,
                    utc(keep_until_unix_ms)
                );
                // The lock holds even if the cluster cannot list that.
                let _ = self.control.note_command(&volume.name, &message).await;
            }
            Ok(backup)
        })
    }
}
