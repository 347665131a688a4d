//! What `status` says about a volume that a program has open through the client library, or has
//! left half imported.

use proto_cluster::cluster::{ClusterView, ReasonCode, VolumeInfo};

use super::finding::Impact;
use super::health::Health;
use super::report::Report;

pub(super) fn add_volume(view: &ClusterView, volume: &VolumeInfo, report: &mut Report) {
    // The job that writes to it has its own findings.
    if view.backups.writer_of(volume.id).is_some() || view.backups.standby_of(volume.id).is_some() {
        return;
    }
    let name = &volume.name;
    let wait =
        format!("wait for that program to end; `cluster show-volume {name}` shows the state");
    // An import borrows its volume, and the leader ends the loan to a program that has stopped.
    let (health, code, state, cause, next) = match (volume.borrower(), volume.is_incomplete()) {
        (Some(client), true) => (
            Health::Healthy,
            ReasonCode::VolumeBorrowed,
            "is being imported",
            format!("{client} writes to it"),
            wait,
        ),
        (Some(client), false) if volume.export.is_some() => (
            Health::Healthy,
            ReasonCode::VolumeBorrowed,
            "is not served",
            format!("{client} has borrowed it"),
            wait,
        ),
        (None, true)
            if view
                .backups
                .jobs
                .iter()
                .any(|job| job.work.targets().contains(&volume.id)) =>
        {
            (
                Health::Degraded,
                ReasonCode::ImportIncomplete,
                "is not served",
                "its restore did not finish".to_owned(),
                format!(
                    "`cluster list-jobs` shows why; run `cluster delete-volume {name}`, and restore it again"
                ),
            )
        }
        (None, true) => (
            if volume.export.is_some() {
                Health::Waiting
            } else {
                Health::Degraded
            },
            ReasonCode::ImportIncomplete,
            "is not served",
            "it holds an unfinished import or restore".to_owned(),
            format!(
                "repeat `cluster import-image FILE {name}`, delete the volume, or serve it as it is with \
                 `cluster export-volume {name} --force`"
            ),
        ),
        _ => return,
    };
    report
        .problem(health, code, cause, next)
        .affecting(name, Impact::state(state));
}
