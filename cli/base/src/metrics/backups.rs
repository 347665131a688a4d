//! The leader's metrics of backups, restores and standbys.

use proto::cluster::{ClusterStatus, VolumeInfo};

use super::page::{Labels, Page, Value};
use crate::status::backups::obstacle;
use crate::status::backups::view::{BackupState, Standby};

pub(super) fn add_volume(page: &mut Page, status: &ClusterStatus, volume: &VolumeInfo) {
    let of_volume = &Labels::default().and("volume", &volume.name);
    for state in BackupState::of_volume(status, volume) {
        let labels = &of_volume.and("repository", &state.repository);
        page.gauge("volume_backup_scheduled", "1 if a schedule backs the volume up there.", labels, state.scheduled);
        page.gauge("volume_backup_late", "1 if the schedule has made no backup for two intervals.", labels, state.late);
        page.gauge("volume_backup_failing", "1 if the last attempt failed.", labels, state.failure.is_some());
        page.gauge("volume_superseded", "1 if another cluster has promoted its copy.", labels, state.superseded);
        if let Some((unix_ms, age_ms)) = state.last_unix_ms.zip(state.age_ms) {
            let help = "When the snapshot of the last good backup was taken.";
            page.gauge("volume_last_backup_timestamp_seconds", help, labels, unix_ms / 1_000);
            page.gauge("volume_backup_age_seconds", "The age of the last good backup.", labels, age_ms / 1_000);
        }
    }
    if let Some(standby) = Standby::of(status, volume) {
        let labels = &of_volume.and("repository", &standby.repository);
        page.gauge(
            "volume_standby_failing",
            "1 if the standby is not being updated.",
            labels,
            standby.failure.is_some(),
        );
        if let Some(lag_ms) = standby.lag_ms {
            let help = "The age of the standby's backup; 0 for the final backup of a demoted primary.";
            page.gauge("volume_standby_lag_seconds", help, labels, lag_ms / 1_000);
        }
    }
    let live = volume.snapshots.restore.as_ref().zip(volume.snapshots.origin);
    let live = live.map(|(restore, origin)| (restore.done_bytes, origin.size, restore.failure.is_some()));
    let job = status.view.backups.restore_of(volume.id);
    let job = job.map(|job| (job.progress.done_bytes, volume.size, obstacle(status, job).is_some()));
    if let Some((done_bytes, total_bytes, is_stalled)) = live.or(job) {
        let done = Value::Real(done_bytes as f64 / total_bytes.max(1) as f64);
        page.gauge("volume_restore_progress_ratio", "The share of the restore that is done.", of_volume, done);
        page.gauge("volume_restore_stalled", "1 if the restore cannot read its backup.", of_volume, is_stalled);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_metric_of_the_backup_alerts_is_served_and_documented() {
        let mut page = Page::new("dev");
        for status in crate::status::backups::tests::examples() {
            add_volume(&mut page, &status, &status.view.volumes[0]);
        }
        let text = page.render();
        let alerts = include_str!("../../../../deploy/monitoring/alerts.yml").split_once("md99-backups").unwrap().1;
        let words = alerts.split("\n\n").next().unwrap().split(['(', ')']);
        let names: Vec<&str> = words.filter(|word| word.starts_with("md99_")).collect();
        assert_eq!(names.len(), 6);
        names.iter().for_each(|name| assert!(text.contains(&format!("\n{name}{{")), "{name} is not in {text}"));
        for name in text.lines().filter_map(|line| line.strip_prefix("# TYPE md99_")?.split(' ').next()) {
            assert!(include_str!("../../../../docs/monitoring.md").contains(&format!("`{name}`")), "{name}");
        }
        assert!(text.lines().any(|line| line.starts_with("md99_volume_backup_age_seconds") && line.ends_with(" 3600")));
    }
}
