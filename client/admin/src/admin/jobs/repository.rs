//! The progress of work on a backup repository, in words.

use proto_base::size;
use proto_base::text::printable;
use proto_cluster::cluster::{
    BackupJob, ClusterStatus, ClusterView, GatewayStatus, JobState, JobWork, VolumeInfo, short_id,
};
use proto_cluster::level::FeatureLevel;

use crate::admin::state;

fn percent(done_bytes: u64, total_bytes: u64) -> String {
    let percent = u128::from(done_bytes) * 100 / u128::from(total_bytes.max(1));
    format!("{}% of {}", percent.min(100), size::show(total_bytes))
}

/// Why an active job makes no progress, unless it only waits for its turn.
pub fn job_obstacle(status: &ClusterStatus, job: &BackupJob) -> Option<String> {
    let gateways = &status
        .view
        .backups
        .repositories
        .get(&job.repository)?
        .gateways;
    let awaits_gateways = status.leader_since_unix_ms.is_some() && state::is_new(status);
    if !status.stale && !awaits_gateways && !gateways.iter().any(|name| state::is_up(status, name))
    {
        return Some(format!(
            "no gateway that has repository {} is up",
            job.repository
        ));
    }
    let needed = job.work.needed_level();
    let is_able = |gateway: &GatewayStatus| {
        gateways.contains(&gateway.name)
            && state::may_be_up(status, &gateway.name)
            && gateway
                .software
                .as_ref()
                .is_none_or(|software| software.level >= needed)
    };
    if needed > FeatureLevel::BACKUPS
        && !status.stale
        && !awaits_gateways
        && !status.gateways.iter().any(is_able)
    {
        return Some(format!(
            "no running gateway that has repository {} supports feature level {needed}",
            job.repository
        ));
    }
    job.failure
        .as_ref()
        .map(|failure| printable(&failure.message))
}

/// The active update of a standby whose replicas are moving for a resize.
pub(super) fn update_with_resize<'a>(
    view: &'a ClusterView,
    volume: &VolumeInfo,
) -> Option<&'a BackupJob> {
    let standby = view.backups.standby_of(volume.id)?;
    if volume.resize.wanted.is_none() || standby.target().is_none() {
        return None;
    }
    view.backups.writer_of(volume.id)
}

/// Names the resize of a standby that the job is updating. The job's own figures stand still
/// meanwhile.
pub(in crate::admin) fn growth_words(view: &ClusterView, job: &BackupJob) -> Option<String> {
    let targets = job.work.targets();
    let growing = targets
        .iter()
        .filter_map(|id| view.volume(*id))
        .find(|volume| update_with_resize(view, volume).is_some())?;
    Some(format!(
        "job resize:{} is moving replicas so that the standby can grow",
        growing.name
    ))
}

/// A job's progress or result in words.
pub fn job_words(status: &ClusterStatus, job: &BackupJob) -> String {
    let backups = &status.view.backups;
    let progress = job.progress;
    let verb = if matches!(job.work, JobWork::Prune { .. }) {
        "freed"
    } else {
        "transferred"
    };
    let moved = format!("{} {verb}", size::show(progress.transferred_bytes));
    let standby = job
        .work
        .targets()
        .first()
        .and_then(|volume| backups.standby_of(*volume));
    match (
        job.state,
        job_obstacle(status, job),
        backups.predecessor(job),
    ) {
        (JobState::Done, ..) => job
            .warning
            .iter()
            .fold(moved, |text, it| format!("{text}; {}", printable(it))),
        (JobState::Failed, ..) => job
            .failure
            .as_ref()
            .map(|it| printable(&it.message))
            .unwrap_or_default(),
        (JobState::Cancelled, ..) => "it was cancelled".to_owned(),
        (_, Some(cause), _) => format!("retrying: {cause}"),
        (_, _, Some(earlier)) => format!("waiting for job {}", short_id(earlier.id)),
        (JobState::Waiting, ..) => "waiting for its turn".to_owned(),
        _ if standby.is_some_and(|standby| standby.target().is_none()) => {
            "waiting for the next backup".to_owned()
        }
        _ => match growth_words(&status.view, job) {
            Some(words) => words,
            None if progress.total_bytes == 0 => "starting".to_owned(),
            None => format!(
                "{}; {moved}",
                percent(progress.done_bytes, progress.total_bytes)
            ),
        },
    }
}

/// The progress of the volume's restore in words, if one is running.
pub fn restore_words(status: &ClusterStatus, volume: &VolumeInfo) -> Option<String> {
    if let Some((restore, origin)) = volume
        .snapshots
        .restore
        .as_ref()
        .zip(volume.snapshots.origin)
    {
        let backup = &restore.backup;
        let done = percent(restore.done_bytes, origin.size);
        return Some(format!(
            "live restore from {}/{} ({done})",
            backup.repository, backup.name
        ));
    }
    let job = status.view.backups.restore_of(volume.id)?;
    let done = percent(job.progress.done_bytes, volume.size);
    let what = if job.work.drill().is_some() {
        "restore drill"
    } else {
        "restore"
    };
    Some(format!(
        "{what} from {}/{} ({done})",
        job.repository,
        job.work.backup()?.name
    ))
}
