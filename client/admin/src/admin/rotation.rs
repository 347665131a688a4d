//! Replaces the cluster's CA. The daemons switch by themselves, so the operation only begins, waits
//! and finishes.

use std::time::Duration;

use proto_base::supervisor::Supervisor;
use proto_cluster::cluster::{CaRotation, ClusterStatus, Principal};
use proto_cluster::level::FeatureLevel;

use super::error::require_level;
use super::{Admin, Error, ErrorKind, Operation, Result, Step, state};

/// How long a running daemon may take to switch.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(60);
/// The leader cannot tell whether a program with an admin identity runs, so such programs get this
/// long.
const ADMIN_GRACE: Duration = Duration::from_secs(3);
/// A member that counts as down may only have stalled, so it gets this long before it is locked
/// out.
const MEMBER_GRACE: Duration = Duration::from_secs(5);

impl Admin {
    /// Begins a rotation of the CA or continues the running one, and waits until every running
    /// daemon has switched. With `finish`, it then drops the old CA, which locks out the identities
    /// that are still pending.
    pub fn rotate_ca(&self, finish: bool) -> Operation<'_, CaRotation> {
        Box::pin(async move {
            let failed = |error| Error::control("replacing the CA", &error);
            let status = self.status().await?;
            check_ready(&status)?;
            self.control
                .begin_rotation(rotation_of(&status).generation)
                .await
                .map_err(failed)?;
            let rotation = self.wait_switched().await?;
            if !finish {
                return Ok(rotation);
            }
            self.control
                .finish_rotation(rotation.generation)
                .await
                .map_err(failed)?;
            Ok(rotation_of(&self.status().await?))
        })
    }

    async fn wait_switched(&self) -> Result<CaRotation> {
        let mut poller = self.poller();
        let own = self.control.tls().principal();
        loop {
            let status = poller.status().await?;
            let rotation = rotation_of(&status);
            let is_awaited = |pending: &&Principal| match pending {
                Principal::Node(id) | Principal::Witness(id) => {
                    state::is_member_up(&status, *id) != Some(false)
                        || poller.waited() < MEMBER_GRACE
                }
                Principal::Gateway(name) => state::may_be_up(&status, name),
                Principal::Admin(_) => {
                    own.as_ref() == Some(*pending) || poller.waited() < ADMIN_GRACE
                }
            };
            let identities: Vec<_> = rotation
                .pending
                .iter()
                .filter(is_awaited)
                .map(Principal::to_string)
                .collect();
            if identities.is_empty() {
                return Ok(rotation);
            }
            if poller.waited() >= SWITCH_TIMEOUT {
                let message = format!(
                    "{} did not switch to the new CA; both CAs stay valid",
                    identities.join(", ")
                );
                let search = Supervisor::current().search_command("cannot renew");
                let next = format!(
                    "find the cause there with `{search}`, then repeat `cluster rotate-ca`"
                );
                return Err(ErrorKind::TimedOut.error(message).next(next));
            }
            poller
                .progress
                .report("new CA".into(), Step::SwitchingCertificates { identities });
        }
    }
}

fn rotation_of(status: &ClusterStatus) -> CaRotation {
    status.view.security.rotation.clone().unwrap_or_default()
}

fn check_ready(status: &ClusterStatus) -> Result {
    if !status.view.security.secure {
        return Err(ErrorKind::WrongState
            .error("this cluster has no CA")
            .next("turn TLS on with `cluster enable-tls`"));
    }
    require_level(&status.view, FeatureLevel::CA_ROTATION, "replacing the CA")?;
    for gateway in status
        .gateways
        .iter()
        .filter(|gateway| state::is_up(status, &gateway.name))
    {
        if gateway
            .software
            .as_ref()
            .is_some_and(|software| software.level < FeatureLevel::CA_ROTATION)
        {
            let message = format!("gateway {} is too old to switch to a new CA", gateway.name);
            return Err(ErrorKind::NeedsUpgrade
                .error(message)
                .next("upgrade it, then repeat `cluster rotate-ca`"));
        }
    }
    Ok(())
}
