//! Waits for a share's server, and for the report of its partner's host.

use std::time::Duration;

use futures::future::BoxFuture;
use proto_base::id::VolumeId;
use proto_cluster::cluster::*;
use tokio::time::Instant;

use super::{ShareState, is_host_unready, ready_share_partner, share_state};
use crate::admin::volumes::unless;
use crate::admin::{Admin, Error, ErrorKind, Operation, Result, Step};

/// How long a server may keep failing. The agent retries three times meanwhile, and its host
/// reports once.
const SERVER_FAULT_TIMEOUT: Duration = Duration::from_secs(7);
/// How long a fault may last that a change of the owner or the end of a lease can remove.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(25);
/// Timeout for a server to start, which includes the replay of the journal.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// The same for a share that needs a file system first.
const FORMAT_TIMEOUT: Duration = Duration::from_secs(900);
/// A gateway notices a missing agent after 8 s, and reports on its host every 5 s.
const HOST_REPORT_LAG: Duration = Duration::from_secs(14);

impl Admin {
    /// Waits until the share's server has answered a request, and returns the status that says so.
    /// It fails with the cause, and removes nothing.
    pub fn wait_share_served(&self, volume: VolumeId) -> Operation<'_, ClusterStatus> {
        Box::pin(async move {
            let mut poller = self.poller();
            let mut timeout = START_TIMEOUT;
            let mut owner = None;
            let mut first_fault: Option<Instant> = None;
            loop {
                let status = poller.status().await?;
                let share = find(&status, volume)?;
                let name = &share.name;
                if owner != share.export {
                    owner.clone_from(&share.export);
                    first_fault = None;
                }
                if share.share().is_some_and(|it| it.is_blank) {
                    timeout = FORMAT_TIMEOUT;
                }
                let is_late = poller.waited() > timeout;
                match share_state(&status, share) {
                    ShareState::Served(_) => return Ok(status),
                    ShareState::Stopped => {
                        let message = format!("volume {name} is not exported as a share");
                        return Err(ErrorKind::WrongState.error(message).next("export it first"));
                    }
                    ShareState::NotServed(reason) => {
                        let lasted = first_fault.get_or_insert_with(Instant::now).elapsed();
                        if is_late || lasted > fault_timeout(&status, share, &reason) {
                            return Err(not_served(name, reason));
                        }
                    }
                    _ if is_late => {
                        let seconds = timeout.as_secs();
                        return Err(ErrorKind::TimedOut
                            .error(format!(
                                "the server of share {name} has not started in {seconds} s"
                            ))
                            .next("see the log of the share agent on its owner's host"));
                    }
                    ShareState::Starting | ShareState::Unknown => {}
                }
                poller.progress.report_volume(name, Step::StartingServer);
            }
        })
    }

    /// Waits until a share that has just got its gateways is served. It then waits until the
    /// partner's host has reported a fault, or has had the time to. Only the first wait can fail.
    pub(super) async fn wait_new_share(
        &self,
        volume: VolumeId,
        interrupt: &mut BoxFuture<'_, &str>,
    ) -> Result<ClusterStatus> {
        let deadline = Instant::now() + HOST_REPORT_LAG;
        let served = unless(interrupt, self.wait_share_served(volume)).await?;
        let reported = unless(interrupt, self.wait_partner_report(volume, deadline)).await;
        Ok(reported.unwrap_or(served))
    }

    fn wait_partner_report(
        &self,
        volume: VolumeId,
        deadline: Instant,
    ) -> Operation<'_, ClusterStatus> {
        Box::pin(async move {
            let mut poller = self.poller();
            loop {
                let status = poller.status().await?;
                let share = find(&status, volume)?;
                let Some(gateway) = share.partner().map(str::to_owned) else {
                    return Ok(status);
                };
                if is_host_unready(&status, &gateway) || Instant::now() > deadline {
                    return Ok(status);
                }
                poller
                    .progress
                    .report_volume(&share.name, Step::CheckingHost { gateway });
            }
        })
    }
}

fn find(status: &ClusterStatus, id: VolumeId) -> Result<&VolumeInfo> {
    let volume = status.view.volume(id).filter(|it| !it.is_deleted());
    volume.ok_or_else(|| ErrorKind::Interrupted.error("the share was deleted"))
}

fn fault_timeout(status: &ClusterStatus, share: &VolumeInfo, reason: &Reason) -> Duration {
    let owner = share.export.as_deref().unwrap_or_default();
    let will_yield = is_host_unready(status, owner) && ready_share_partner(status, share).is_ok();
    match reason.code {
        ReasonCode::ShareNotServed | ReasonCode::KeyMissing if !will_yield => SERVER_FAULT_TIMEOUT,
        _ => FAILOVER_TIMEOUT,
    }
}

fn not_served(name: &str, reason: Reason) -> Error {
    let error = ErrorKind::Unavailable.error(format!("volume {name}: {}", reason.cause));
    match reason.next {
        Some(next) => error.next(next),
        None => error.step(NextStep::CheckStatus),
    }
}
