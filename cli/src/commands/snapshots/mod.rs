//! The verbs for snapshots and their schedules. The verbs for clones are with the other volume
//! verbs.

mod create;
mod list;
mod retention;
mod rollback;
mod schedules;

use std::path::{Path, PathBuf};

use clap::Subcommand;

use crate::config::Cluster;
use crate::failure::Outcome;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Take a snapshot of a volume, or of several at one moment
    CreateSnapshot(create::CreateArgs),
    /// List snapshots, with the space that deleting each would free
    ListSnapshots(list::ListArgs),
    /// Show one snapshot: its space, its lock and its clones
    ShowSnapshot(list::ShowArgs),
    /// Delete a snapshot
    DeleteSnapshot(retention::DeleteArgs),
    /// Keep a snapshot and its volume from being deleted until a time; a lock can only be extended
    LockSnapshot(retention::LockArgs),
    /// Return a volume to a snapshot, and keep its current state as another snapshot
    RollbackVolume(rollback::RollbackArgs),
    /// Take snapshots at an interval, and delete the old ones
    SetSchedule(retention::ScheduleArgs),
    /// List the volumes' schedules, with their last and next snapshots
    ListSchedules(schedules::ListArgs),
    /// Freeze file systems for `create-snapshot` until standard input closes
    #[command(hide = true)]
    FreezeGuard { mount_points: Vec<PathBuf> },
}

/// Runs one of these verbs.
pub async fn run(config: Option<&Path>, verb: Verb) -> Outcome {
    let cluster = || Cluster::find(config);
    match verb {
        Verb::CreateSnapshot(args) => create::run(&cluster()?, args).await,
        Verb::ListSnapshots(args) => list::run(&cluster()?.admin(), args).await,
        Verb::ShowSnapshot(args) => list::show(&cluster()?.admin(), args).await,
        Verb::DeleteSnapshot(args) => retention::delete(&cluster()?.admin(), args).await,
        Verb::LockSnapshot(args) => retention::lock(&cluster()?.admin(), args).await,
        Verb::RollbackVolume(args) => rollback::run(&cluster()?.admin(), args).await,
        Verb::SetSchedule(args) => retention::schedule(&cluster()?.admin(), args).await,
        Verb::ListSchedules(args) => schedules::list(&cluster()?, args).await,
        Verb::FreezeGuard { mount_points } => cli_connect::freeze::guard(mount_points).await,
    }
}
