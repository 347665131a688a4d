//! The verbs for repositories, backups and standbys. Gateways do the work; these only ask for it
//! and watch.

pub(crate) mod drill;
mod jobs;
mod list;
mod repositories;
mod restore;
mod standby;
mod verification;

use std::path::Path;

use clap::Subcommand;

use crate::config::Cluster;
use crate::failure::Outcome;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create or open a backup repository, and give its key and credentials to this host's gateways
    AddRepository(Box<repositories::AddArgs>),
    /// List backup repositories
    ListRepositories(repositories::ListArgs),
    /// Show one repository: its verification, and each volume's last backup
    ShowRepository(repositories::ShowArgs),
    /// Change a repository's location, after comparing the copy with the original
    MoveRepository(Box<repositories::MoveArgs>),
    /// Forget a repository; its backups stay in the store
    RemoveRepository(repositories::RemoveArgs),
    /// Back up a volume while it is in use, or several at one moment
    BackupVolume(jobs::BackupArgs),
    /// List the backups in a repository
    ListBackups(Box<list::ListArgs>),
    /// Show one backup: its origin, its size and its lock
    ShowBackup(list::ShowArgs),
    /// Create a volume from a backup, and export it
    RestoreVolume(restore::RestoreArgs),
    /// Download and check a backup; exit 1 if it is damaged
    VerifyBackup(jobs::VerifyArgs),
    /// Check the backups that this cluster has made or depends on; exit 1 if any is damaged
    VerifyRepository(verification::VerifyArgs),
    /// Show or change when a repository is verified, and when restores are rehearsed
    SetVerification(verification::SetArgs),
    /// Keep a backup from being deleted until a given time
    LockBackup(jobs::LockArgs),
    /// Delete a backup, and free its space
    DeleteBackup(jobs::DeleteArgs),
    /// Delete expired backups, and free the space of deleted backups and abandoned jobs
    PruneRepository(jobs::PruneArgs),
    /// Keep a standby volume equal to the newest backup of another cluster's volume
    FollowVolume(standby::FollowArgs),
    /// Set the lag above which a standby degrades the cluster
    SetStandby(standby::SetArgs),
    /// Close a volume, publish its final backup, and make it a standby
    DemoteVolume(standby::DemoteArgs),
    /// Make a standby and its group the primary, and export them
    PromoteVolume(standby::PromoteArgs),
}

pub(crate) async fn run(config: Option<&Path>, verb: Verb) -> Outcome {
    let cluster = || Cluster::find(config);
    match verb {
        Verb::AddRepository(args) => repositories::add(&cluster()?, *args).await,
        Verb::ListRepositories(args) => repositories::list(&cluster()?.admin(), args).await,
        Verb::ShowRepository(args) => repositories::show(&cluster()?.admin(), args).await,
        Verb::MoveRepository(args) => repositories::relocate(&cluster()?, *args).await,
        Verb::RemoveRepository(args) => repositories::remove(&cluster()?.admin(), args).await,
        Verb::BackupVolume(args) => jobs::backup(&cluster()?.admin(), args).await,
        Verb::ListBackups(args) => list::run(config, *args).await,
        Verb::ShowBackup(args) => list::show(&cluster()?.admin(), args).await,
        Verb::RestoreVolume(args) => restore::run(&cluster()?, args).await,
        Verb::VerifyBackup(args) => jobs::verify(&cluster()?.admin(), args).await,
        Verb::VerifyRepository(args) => verification::verify(&cluster()?.admin(), args).await,
        Verb::SetVerification(args) => verification::set(&cluster()?.admin(), args).await,
        Verb::LockBackup(args) => jobs::lock(&cluster()?.admin(), args).await,
        Verb::DeleteBackup(args) => jobs::delete(&cluster()?.admin(), args).await,
        Verb::PruneRepository(args) => jobs::prune(&cluster()?.admin(), args).await,
        Verb::FollowVolume(args) => standby::follow(&cluster()?.admin(), args).await,
        Verb::SetStandby(args) => standby::set(&cluster()?.admin(), args).await,
        Verb::DemoteVolume(args) => standby::demote(&cluster()?.admin(), args).await,
        Verb::PromoteVolume(args) => standby::promote(&cluster()?.admin(), args).await,
    }
}
