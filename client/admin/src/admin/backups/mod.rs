//! Backups, restores and standbys. Gateways do the work, because only they have the repositories'
//! keys (B7).
//!
//! | Part | Job |
//! |---|---|
//! | `name` | `REPOSITORY/VOLUME@ID` |
//! | `lookup` | finds the backup that a name stands for in this cluster |
//! | `repositories` | adds and removes repositories, and asks a gateway about one |
//! | `jobs` | starts, awaits and cancels jobs, and schedules backups |
//! | `dry_run` | says what a request would delete |
//! | `verification`, `locks` | verifies repositories, and sets their schedules; locks backups |
//! | `restore` | creates a volume from a backup |
//! | `standby`, `promote` | following and demotion; promotion |

mod dry_run;
mod jobs;
mod locks;
mod lookup;
mod name;
mod promote;
mod repositories;
mod restore;
mod standby;
mod verification;

use client_backup::convert;
use proto_cluster::cluster::{
    BackupRequest, ClusterStatus, FailureKind, JobFailure, NextStep, ObjectKind, Refusal,
    RepositoryInfo,
};
use proto_cluster::level::FeatureLevel;

pub use self::dry_run::Expiring;
pub use self::jobs::{BackupVolumes, find_job};
pub use self::name::BackupName;
pub use self::promote::{PromoteVolume, Promoted};
pub use self::restore::{RestoreVolume, Restoring};
pub use self::standby::{FollowVolumes, Following};
use super::error::require_level;
use super::{Admin, Error, ErrorKind, Result, state};

impl Admin {
    /// The status of a cluster whose feature level allows backups.
    async fn backup_status(&self) -> Result<ClusterStatus> {
        let status = self.status().await?;
        require_level(&status.view, FeatureLevel::BACKUPS, "a backup")?;
        Ok(status)
    }

    /// The status of a cluster whose feature level allows `feature`, which came with level 5.
    async fn verification_status(&self, feature: &str) -> Result<ClusterStatus> {
        let status = self.status().await?;
        require_level(&status.view, FeatureLevel::BACKUP_VERIFICATION, feature)?;
        Ok(status)
    }

    async fn change_backups(&self, request: BackupRequest) -> Result {
        let changed = self.control.change_backups(&request).await;
        changed
            .map(drop)
            .map_err(|error| Error::of_snapshots(&error))
    }
}

fn repository<'a>(status: &'a ClusterStatus, name: &str) -> Result<&'a RepositoryInfo> {
    proto_cluster::check::check_name("repository name", name)
        .map_err(|bad| ErrorKind::Usage.error(bad.to_string()))?;
    let found = status.view.backups.repositories.get(name);
    found.ok_or_else(|| (&Refusal::not_found(ObjectKind::Repository, name)).into())
}

/// The gateways that have a repository and may be up. There is at least one.
fn able_gateways(status: &ClusterStatus, name: &str) -> Result<Vec<String>> {
    let all = &repository(status, name)?.gateways;
    let up: Vec<String> = all
        .iter()
        .filter(|gateway| state::may_be_up(status, gateway))
        .cloned()
        .collect();
    if !up.is_empty() {
        return Ok(up);
    }
    let error =
        ErrorKind::Unavailable.error(format!("no gateway that has repository {name} is up"));
    Err(error.step(NextStep::AddRepository {
        gateway: all.first().cloned(),
    }))
}

impl From<JobFailure> for Error {
    fn from(failure: JobFailure) -> Self {
        let kind = match failure.kind {
            FailureKind::Unavailable => ErrorKind::Unavailable,
            FailureKind::Denied => ErrorKind::Denied,
            FailureKind::NoSpace => ErrorKind::NoSpace,
            FailureKind::NotFound => ErrorKind::NotFound,
            FailureKind::Damaged => ErrorKind::Damaged,
            FailureKind::NeedsUpgrade => ErrorKind::NeedsUpgrade,
            FailureKind::Promoted | FailureKind::Behind => ErrorKind::WrongState,
            FailureKind::NotDemoted => ErrorKind::NeedsConfirmation,
            FailureKind::Failed => ErrorKind::Failed,
        };
        kind.error(proto_base::text::printable(&failure.message))
    }
}

impl From<client_backup::Error> for Error {
    fn from(error: client_backup::Error) -> Self {
        match error {
            client_backup::Error::Invalid(message) => ErrorKind::Invalid.error(message),
            other => convert::failure(&other).into(),
        }
    }
}
