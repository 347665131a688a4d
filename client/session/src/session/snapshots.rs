//! A session's side of snapshots: brings the volume its catalogues and its origin's sources, and
//! delivers its reports.

use std::sync::Arc;

use client_control::control::{ControlClient, ControlError};
use client_engine::origin::Source;
use client_engine::volume::VolumeCommand;
use proto_base::catalogue::{Catalogue, Report};
use proto_cluster::cluster::{ClusterView, OpenedSession, Refusal};
use tokio::sync::watch;

use super::PROPOSE_RETRY_DELAY;
use super::decide;
use super::lease::Lease;

/// The catalogue with which a session starts. An older one could name a generation that a snapshot
/// has frozen since (S1).
pub(super) async fn first_catalogue(
    control: &ControlClient,
    opened: &OpenedSession,
) -> Result<Option<Arc<Catalogue>>, ControlError> {
    if opened.volume.snapshots.catalogue == 0 {
        return Ok(None);
    }
    Ok(Some(
        control
            .session_catalogue(opened.volume.id, opened.epoch)
            .await?
            .into(),
    ))
}

/// Passes new catalogues and changes of the origin's sources to an open volume.
pub(super) struct SnapshotFollower {
    lease: Lease,
    /// The newest catalogue version that the volume has, or that is being fetched for it.
    version: u64,
    /// Wakes the task that fetches catalogues, which starts with the first change and ends when
    /// this is dropped.
    wanted: Option<watch::Sender<u64>>,
    sources: Vec<Source>,
}

impl SnapshotFollower {
    /// `version` is that of the session's first catalogue.
    pub(super) fn new(lease: &Lease, version: u64) -> Self {
        Self {
            lease: lease.clone(),
            version,
            wanted: None,
            sources: Vec::new(),
        }
    }

    pub(super) fn apply(&mut self, control: &ControlClient, view: &ClusterView) {
        let sources = decide::origin_sources(view, self.lease.volume);
        if sources != self.sources {
            self.sources.clone_from(&sources);
            let _ = self.lease.commands.send(VolumeCommand::Sources(sources));
        }
        let version = decide::catalogue_version(view, self.lease.volume);
        if version > self.version {
            self.version = version;
            let wanted = self.wanted.get_or_insert_with(|| {
                let (sender, receiver) = watch::channel(version);
                tokio::spawn(fetch_catalogues(
                    control.clone(),
                    self.lease.clone(),
                    receiver,
                ));
                sender
            });
            wanted.send_replace(version);
        }
    }
}

/// The leader refuses an ended session, which would otherwise act on changes that are meant for its
/// successor (S3).
async fn fetch_catalogues(control: ControlClient, lease: Lease, mut wanted: watch::Receiver<u64>) {
    let mut fetched = 0;
    let mut logged = false;
    while !lease.commands.is_closed() && wanted.wait_for(|version| *version > fetched).await.is_ok()
    {
        match control.session_catalogue(lease.volume, lease.epoch).await {
            Ok(catalogue) if catalogue.version > fetched => {
                fetched = catalogue.version;
                logged = false;
                let _ = lease
                    .commands
                    .send(VolumeCommand::Catalogue(catalogue.into()));
                continue;
            }
            Err(ControlError::Refused(Refusal::Superseded { .. } | Refusal::NotFound { .. })) => {
                return;
            }
            Err(error) if !logged => {
                tracing::warn!(volume = %lease.volume, %error, "catalogue not read yet");
                logged = true;
            }
            _ => {}
        }
        tokio::time::sleep(PROPOSE_RETRY_DELAY).await;
    }
}

/// Repeats a report until the cluster has answered it or the session has ended, and passes the
/// answer to the volume. Each report has its own task, because one that waits for the volume's
/// group must not delay the others (S4).
///
/// The report is repeated across a change of leader. The volume gets the command to switch or to
/// resume only once the cluster has accepted the report. A crash of the gateway ends the session,
/// which cancels the pending snapshot (S3).
pub(super) async fn deliver(control: ControlClient, lease: Lease, report: Report) {
    let volume = lease.volume;
    let mut logged = false;
    loop {
        match control
            .report_snapshot(volume, lease.epoch, report.clone())
            .await
        {
            Ok(()) => {
                if let Some(command) = decide::report_answer(&report) {
                    let _ = lease.commands.send(command);
                }
                return;
            }
            Err(error) if error.refusal().is_some_and(decide::ends_report) => {
                return tracing::debug!(%volume, ?report, %error, "snapshot report refused");
            }
            Err(_) if lease.commands.is_closed() => return,
            Err(error) if !logged => {
                tracing::warn!(%volume, ?report, %error, "snapshot report not delivered yet");
                logged = true;
            }
            Err(_) => {}
        }
        tokio::time::sleep(PROPOSE_RETRY_DELAY).await;
    }
}
