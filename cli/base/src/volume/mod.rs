//! The operations on volumes that several commands share, with their progress on the terminal.

pub mod access;

pub use client_admin::admin::POLL_INTERVAL;

use client_admin::admin::{Change, NewName, state};
use client_iscsi::iscsi::iqn;
use jiff::Timestamp;
use proto_base::id::VolumeId;
use proto_cluster::cluster::{ClusterStatus, ClusterView, Schedule, VolumeInfo, VolumeSpec};

use crate::config::Cluster;
use crate::daemon::StopSignals;
use crate::failure::{ErrorKind, Outcome};
use crate::status::shares::mount_command;

/// The URL of a volume in a cluster with the default IQN prefix.
pub fn url(portal: &str, volume: &str) -> String {
    target_url(portal, &iqn(volume))
}

/// The URL of a target's LUN 0, as libiscsi and qemu expect it.
pub fn target_url(portal: &str, iqn: &str) -> String {
    format!("iscsi://{portal}/{iqn}/0")
}

pub fn find<'a>(status: &'a ClusterStatus, name: &str) -> Outcome<&'a VolumeInfo> {
    Ok(state::volume(status, name)?)
}

/// Refuses to use a share as a disk.
pub fn check_not_share(view: &ClusterView, volume: &VolumeInfo) -> Outcome {
    if volume.share().is_none() {
        return Ok(());
    }
    let name = &volume.name;
    let command =
        mount_command(view, volume).unwrap_or_else(|| format!("cluster export-volume {name}"));
    Err(ErrorKind::WrongState
        .error(format!(
            "volume {name} is a share, so no initiator may log in to it"
        ))
        .next(format!(
            "run `{command}`, or make it a disk with `cluster unshare-volume {name}`"
        ))
        .into())
}

/// A snapshot schedule in words.
pub fn schedule_words(schedule: &Schedule) -> String {
    let Schedule {
        every_ms,
        keep_last,
        keep_hourly,
        keep_daily,
        keep_weekly,
        when_full,
    } = *schedule;
    let rules = [
        (keep_last, "newest"),
        (keep_hourly, "hourly"),
        (keep_daily, "daily"),
        (keep_weekly, "weekly"),
    ];
    let kept: Vec<_> = rules
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, rule)| format!("{count} {rule}"))
        .collect();
    let every = state::span(std::time::Duration::from_millis(every_ms));
    format!(
        "every {every}; keep {}; when full, {when_full}",
        kept.join(", ")
    )
}

/// The given snapshot name, or else `prefix` with the date and time.
pub fn name_or_dated(given: Option<String>, prefix: &str) -> NewName {
    let dated = || {
        NewName::Suggested(format!(
            "{prefix}-{}",
            Timestamp::now().strftime("%Y%m%d-%H%M%S")
        ))
    };
    given.map_or_else(dated, NewName::Exact)
}

/// Creates a volume, and waits until its replicas exist and any export is served. A partly created
/// volume is removed if a node fails or a signal arrives.
///
/// # Errors
/// If the cluster refuses the volume, a node fails, or a signal arrives.
pub async fn make(cluster: &Cluster, spec: VolumeSpec) -> Outcome {
    let mut stop = StopSignals::catch()?;
    Ok(cluster
        .admin()
        .create_volume(spec, Box::pin(async move { stop.next().await }))
        .await?)
}

/// Unexports a volume, and waits until it is closed.
pub async fn close(cluster: &Cluster, volume: &VolumeInfo) -> Outcome {
    cluster.admin().unexport_volume(volume).await?;
    Ok(())
}

/// The initiators that are logged in to a volume.
pub async fn initiators(cluster: &Cluster, volume: &VolumeInfo) -> Outcome<Vec<String>> {
    Ok(cluster.admin().initiators(volume).await?)
}

pub async fn wait_served(cluster: &Cluster, volume: &str, gateway: &str) -> Outcome {
    wait(cluster, Change::Exported { volume, gateway }).await
}

pub(crate) async fn wait_closed(cluster: &Cluster, volume: &VolumeInfo) -> Outcome {
    wait(cluster, Change::Unexported(volume)).await
}

pub async fn wait_freed(cluster: &Cluster, deleted: VolumeId) -> Outcome {
    wait(cluster, Change::Deleted(deleted)).await
}

async fn wait(cluster: &Cluster, change: Change<'_>) -> Outcome {
    cluster.admin().wait_applied(change).await?;
    Ok(())
}
