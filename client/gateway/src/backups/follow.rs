//! The job that keeps a standby group up to date (B9).
//!
//! ```text
//! poll ─► record the target ─► grow ─► write what differs ─► snapshot the group ─► record it as applied
//! ```
//!
//! Each step may be repeated. Raft knows the target before the first write, so a promotion knows
//! when to roll back.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use client_backup::{Base, Error, Listing, Reader, Reply, Repository, convert};
use proto_cluster::cluster::*;
use tokio::time::{sleep, timeout};

use super::attempt::{Attempt, Outcome};
use super::growth::grow;
use super::volumes::{self, Contents, Filler, classify};
use super::work::open_reader;

/// The time between two listings of the repository.
const POLL_INTERVAL: Duration = Duration::from_secs(15);
/// How often, and how long, the job asks whether the cluster has completed a snapshot.
const WAIT_INTERVAL: Duration = Duration::from_millis(100);
const WAIT_ATTEMPTS: u32 = 600;

/// Returns only with an error. `is_stuck` says that the last update met a missing or damaged
/// backup.
pub(super) fn follow(attempt: &Attempt, mut is_stuck: bool) -> Reply<'_, Outcome> {
    Box::pin(async move {
        let repository = attempt.repository().await?;
        let mut asked = attempt.context.asked.clone();
        loop {
            asked.mark_unchanged();
            let listing = repository.list().await?;
            // An outdated view delays an update by one interval at most, and spares the leader a
            // request.
            let view = attempt.context.views.borrow();
            if targets(attempt, &view, &listing, is_stuck).is_some() {
                attempt.clear_stall();
                let _turn = attempt.context.updates.acquire().await;
                is_stuck &= !update(attempt, &repository, &listing, is_stuck).await?;
                attempt.clear_failure();
                // The view follows the update shortly.
                sleep(WAIT_INTERVAL).await;
            } else {
                match stall(attempt, &view, &listing) {
                    Some(cause) => attempt.set_stall(cause),
                    None => attempt.clear_failure(),
                }
                let _ = timeout(POLL_INTERVAL, asked.changed()).await;
            }
        }
    })
}

/// The group, and the backup that each member is to apply. An unfinished update is completed first,
/// because a change of target means comparing every segment.
fn targets(
    attempt: &Attempt,
    view: &ClusterView,
    listing: &Listing,
    is_stuck: bool,
) -> Option<(Standby, Vec<BackupRef>)> {
    let standby = view
        .backups
        .standby_of(*attempt.job.work.targets().first()?)?;
    let unfinished: Option<Vec<BackupRef>> = standby
        .members
        .iter()
        .map(|member| member.target.clone())
        .collect();
    let next = listing.next_for(&convert::group(
        standby,
        &convert::lineages(&view.backups, standby),
    ));
    let next = next.map(|(backup, positions)| {
        positions
            .iter()
            .map(|at| convert::listed(&backup, *at).backup)
            .collect()
    });
    let targets = if is_stuck {
        next.or(unfinished)
    } else {
        unfinished.or(next)
    };
    Some((standby.clone(), targets?))
}

/// Why the group is not up to date although it has no target.
fn stall(attempt: &Attempt, view: &ClusterView, listing: &Listing) -> Option<String> {
    let standby = view
        .backups
        .standby_of(*attempt.job.work.targets().first()?)?;
    let lineages = convert::lineages(&view.backups, standby);
    let now_unix_ms = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis() as u64;
    // `status` applies a threshold that the user has set.
    let derived = if standby.max_lag_ms.is_none() {
        lineages.first()
    } else {
        None
    };
    listing
        .stall(standby, &lineages)
        .or_else(|| listing.overdue(*derived?, now_unix_ms))
}

/// Returns whether there was a backup to apply.
async fn update(
    attempt: &Attempt,
    repository: &Repository,
    listing: &Listing,
    is_stuck: bool,
) -> Result<bool, Error> {
    let Some((standby, targets)) = targets(attempt, &attempt.read().await?.0, listing, is_stuck)
    else {
        return Ok(false);
    };
    attempt.report(JobStep::Update(targets.clone())).await?;
    let mut readers = Vec::new();
    for (member, target) in standby.members.iter().zip(&targets) {
        readers.push(open_reader(repository, target, member.volume.0).await?);
    }
    let (view, checkpoint) = attempt.read().await?;
    let standby = view
        .backups
        .standby_of(standby.members[0].volume)
        .ok_or(Error::Superseded)?;
    let filler = Filler::new(attempt, checkpoint);
    let mut sessions = Vec::new();
    for (position, (member, reader)) in standby.members.iter().zip(&readers).enumerate() {
        let volume = volumes::find(&view, member.volume)?;
        if volume.size < reader.size() {
            grow(attempt, volume.id, reader.size()).await?;
        }
        // A forced recovery may have lost blocks of the head too.
        let base = if is_stuck || volume.snapshots.damaged > 0 {
            StandbyBase::Unknown
        } else {
            standby.base
        };
        let applied = if base == StandbyBase::Applied {
            member.applied.as_ref()
        } else {
            None
        };
        let old = open_base(repository, member, applied).await?;
        let session = attempt
            .client()
            .open_raw(&volume.name)
            .await
            .map_err(classify)?;
        let contents = Contents(&session);
        let base = match &old {
            Some(old) => Base::Backup(old),
            None if base == StandbyBase::Zeroes => Base::Zeroes,
            None => Base::Unknown(&contents),
        };
        filler.fill(position, &session, reader, base).await?;
        sessions.push(session);
    }
    // These sessions seal the snapshots.
    attempt.report(JobStep::Snapshot).await?;
    let members = standby.volumes();
    let is_sealed = |view: &ClusterView| {
        members.iter().all(|id| {
            view.volume(*id)
                .is_none_or(|it| it.snapshots.pending.is_none())
        })
    };
    wait(attempt, "taking its snapshot", &is_sealed).await?;
    let applied = readers
        .iter()
        .zip(&targets)
        .map(|(reader, target)| convert::listed(reader.backup(), target.index));
    let applied = JobStep::Applied(applied.collect());
    attempt.report(applied).await?;
    for session in sessions {
        // Everything is durable, and a promotion may have ended the session already.
        let _ = session.close().await;
    }
    Ok(true)
}

/// The applied backup, unless the repository no longer has it.
async fn open_base(
    repository: &Repository,
    member: &StandbyVolume,
    applied: Option<&AppliedBackup>,
) -> Result<Option<Reader>, Error> {
    let Some(applied) = applied else {
        return Ok(None);
    };
    match open_reader(repository, &applied.backup, member.volume.0).await {
        Err(error) if error.is_transient() => Err(error),
        opened => Ok(opened.ok()),
    }
}

async fn wait(
    attempt: &Attempt,
    doing: &str,
    is_done: &(dyn Fn(&ClusterView) -> bool + Sync),
) -> Result<(), Error> {
    for _ in 0..WAIT_ATTEMPTS {
        if is_done(&attempt.read().await?.0) {
            return Ok(());
        }
        sleep(WAIT_INTERVAL).await;
    }
    Err(Error::transient(format!(
        "the standby is still {doing}; the cluster's status says why"
    )))
}
