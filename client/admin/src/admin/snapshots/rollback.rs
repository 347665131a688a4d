//! Returns a volume to a snapshot (S10).
//!
//! The volume must be closed for that, and for renaming. A claim makes its gateways close it, and
//! leaves the export in place. The leader drops the claim of a silent client, so the gateways get
//! the volume back even if this process dies.

use std::time::Duration;

use client_control::control::ControlError;
use client_session::client_name;
use futures::future::BoxFuture;
use proto_cluster::cluster::{ClusterStatus, NextStep, Refusal, VolumeInfo};

use super::caretakers::{Caretakers, check_owner};
use super::{Located, NewName, SnapshotName};
use crate::admin::gateways::GONE_AFTER;
use crate::admin::state::{self, Owner};
use crate::admin::{Admin, Change, Error, ErrorKind, Operation, Result, Step};

/// Timeout for the gateway to close the volume, or for its lease to expire.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(40);
/// Timeout for one renewal of the claim.
const RENEW_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(30);

/// Sends a request that the members refuse while the volume is open.
type ClosedRequest<'a> =
    dyn Fn() -> BoxFuture<'a, std::result::Result<VolumeInfo, ControlError>> + Sync + 'a;

impl Admin {
    /// Returns a volume that no initiator uses to a snapshot. Its current state becomes the
    /// snapshot `save_as`, whose name is returned. Newer snapshots remain.
    pub fn rollback_volume<'a>(
        &'a self,
        target: &'a SnapshotName,
        save_as: &'a NewName,
    ) -> Operation<'a, String> {
        Box::pin(async move {
            let found = self.locate(target).await?;
            let saved = save_as.choose(&[(&target.volume, found.catalogue.clone())])?;
            let mut caretakers = Caretakers::new(self, vec![found.volume.id]);
            let result = self.roll_back(&found, &saved, &mut caretakers).await;
            caretakers.close().await;
            result.map_err(|error| error.while_doing(&format!("rolling back to {target}")))?;
            Ok(saved)
        })
    }

    async fn roll_back(
        &self,
        found: &Located,
        saved: &str,
        caretakers: &mut Caretakers<'_>,
    ) -> Result {
        // The members refuse this too, but only after the volume has been closed.
        found.check_intact()?;
        found.volume.check_unprotected()?;
        let volume = &found.volume;
        let request = || {
            Box::pin(
                self.control
                    .rollback_volume(found.reference(), saved.to_owned()),
            ) as _
        };
        self.while_closed(&found.status, volume, &request).await?;
        let done = format!(
            "; the rollback itself is done, and the previous state is {}@{saved}",
            volume.name
        );
        let status = caretakers
            .wait_idle()
            .await
            .map_err(|error| error.and(&done))?;
        let owner = status
            .view
            .volume(volume.id)
            .and_then(|current| current.export.as_deref());
        if let Some(gateway) = owner.filter(|gateway| state::is_up(&status, gateway)) {
            let served = self
                .wait_applied(Change::Exported {
                    volume: &volume.name,
                    gateway,
                })
                .await;
            served.map_err(|error| error.and(&done))?;
        }
        Ok(())
    }

    /// Has the gateways close a volume that no initiator uses, sends `request`, and returns the
    /// volume to them.
    pub(in crate::admin) async fn while_closed(
        &self,
        status: &ClusterStatus,
        volume: &VolumeInfo,
        request: &ClosedRequest<'_>,
    ) -> Result {
        // The initiators of a gateway that is down still have their caches, and will log in again.
        check_owner(status, volume)?;
        let mut caretakers = Caretakers::new(self, vec![volume.id]);
        let idle = caretakers.wait_idle().await;
        caretakers.close().await;
        idle?;
        self.check_unused(volume).await?;
        // That check waits until a gateway that has just died counts as down.
        let latest = self.volume_status(&volume.id.to_string()).await?;
        check_owner(&latest, latest.view.volume(volume.id).unwrap_or(volume))?;
        let client = client_name();
        let result = self.send_claimed(volume, request, &client).await;
        // If this fails, the leader drops the claim after one lease period.
        let _ = self.control.drop_claim(volume.id, &client).await;
        result
    }

    async fn send_claimed(
        &self,
        volume: &VolumeInfo,
        request: &ClosedRequest<'_>,
        client: &str,
    ) -> Result {
        let id = volume.id;
        let name = &volume.name;
        let mut poller = self.poller().every(POLL_INTERVAL);
        loop {
            let status = poller.status().await?;
            let volume = status.view.volume(id).filter(|volume| !volume.is_deleted());
            let volume =
                volume.ok_or_else(|| ErrorKind::Interrupted.error("the volume was deleted"))?;
            if volume.lifecycle.claim.as_deref() == Some(client) {
                let _ = self
                    .control
                    .with_token(None)
                    .renew_leases(client, Vec::new(), RENEW_TIMEOUT)
                    .await;
            } else {
                self.control
                    .claim_volume(id, client)
                    .await
                    .map_err(|error| Error::of_snapshots(&error))?;
            }
            let owner = if volume.is_in_maintenance() {
                None
            } else {
                volume.session.owner()
            };
            if poller.waited() > CLOSE_TIMEOUT {
                let session = state::owner_words(&status, volume);
                let error = ErrorKind::TimedOut.error(format!(
                    "volume {name} is unchanged, because it is still {session}"
                ));
                return Err(error.step(NextStep::Retry));
            }
            if let Some(owner) = owner {
                if poller.waited() > GONE_AFTER
                    && matches!(state::owner(&status, volume), Owner::Silent(_))
                {
                    // This also ends the claim. The next iteration renews it, and retries a
                    // failure.
                    let _ = self.end_session(volume, client).await;
                }
                poller.progress.report_volume(
                    name,
                    Step::Closing {
                        gateway: owner.to_owned(),
                    },
                );
                continue;
            }
            match request().await {
                Ok(_) => return Ok(()),
                // A gateway opened the volume just before the claim, or a superseded one may still
                // have its lease (S10).
                Err(error) if matches!(error.refusal(), Some(Refusal::InUse { .. })) => {}
                Err(error) => return Err(Error::of_snapshots(&error)),
            }
        }
    }
}
