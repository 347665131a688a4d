//! The rows of a list of backups, for the commands and the API.

use client::backup::abbreviates;
use proto::cluster::{BackupJob, BackupRef, FailureKind, JobState, JobWork, ListedBackup};
use serde::Serialize;
use utoipa::ToSchema;

use crate::status::backups::view::Backup;

/// One volume of a backup, with its identity.
#[derive(Serialize, ToSchema)]
#[schema(as = Backup)]
pub struct BackupRow {
    #[serde(flatten)]
    #[schema(inline)]
    pub backup: Backup,
    /// The volume's id. It, or its first 12 digits, can replace the volume's name in the name of a backup.
    pub volume_id: String,
    /// The last verification or restore that this cluster remembers has found damage.
    pub damaged: bool,
}

impl BackupRow {
    /// `jobs` are the cluster's jobs on the backup's repository.
    pub fn new(listed: &ListedBackup, jobs: &[BackupJob]) -> Self {
        let damaged = is_damaged(&listed.backup, jobs);
        Self { backup: Backup::from(listed), volume_id: listed.volume.to_string(), damaged }
    }
}

/// Whether `volume` is the name or the id of the backup's volume.
pub fn is_of_volume(listed: &ListedBackup, volume: &str) -> bool {
    listed.spec.name == volume || abbreviates(volume, listed.volume.0) || abbreviates(volume, listed.lineage.first.0)
}

fn is_damaged(backup: &BackupRef, jobs: &[BackupJob]) -> bool {
    let reads = |job: &&BackupJob| match &job.work {
        JobWork::Verify { backup: read } | JobWork::Restore { backup: read, .. } => read == backup,
        _ => false,
    };
    let has_verdict = |job: &&BackupJob| {
        let has_damage = job.failure.as_ref().is_some_and(|failure| failure.kind == FailureKind::Damaged);
        job.state == JobState::Done || (job.state == JobState::Failed && has_damage)
    };
    let last = jobs.iter().filter(reads).filter(has_verdict).max_by_key(|job| job.updated_unix_ms);
    last.is_some_and(|job| job.state == JobState::Failed)
}
