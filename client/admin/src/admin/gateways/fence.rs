//! Fences a gateway that has lost its lease.
//!
//! A lease withholds only replies (R3). A gateway that is frozen or cut off from the leader still
//! passes writes to the replicas, until a newer session has attached to them (R1).

use std::time::Duration;

use client_session::api::{Client, VolumeHandle};
use proto_cluster::cluster::{ClusterStatus, GatewayInfo, SessionState, VolumeInfo};
use tokio::time::timeout;

use super::{NoAnswer, PROBE_TIMEOUT, Unanswered};
use crate::admin::{Admin, ErrorKind, Operation, Result, state};

/// Timeout for a session of this process to open and to attach to the replicas.
const FENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the replicas accept no further write from `gateway`.
fn is_fenced(status: &ClusterStatus, volume: &VolumeInfo, gateway: &str) -> bool {
    match &volume.session.state {
        SessionState::Never => true,
        SessionState::Open { gateway: owner } => {
            owner != gateway && state::is_serving(status, volume)
        }
        // A session may have closed without reaching a replica.
        SessionState::Closed { clean, .. } => *clean,
    }
}

impl Admin {
    /// Succeeds once a gateway that [is gone](super::is_gone) cannot write for the hosts of an
    /// earlier access list. It adopts the current list with its next session.
    pub(in crate::admin) fn fence_gateway<'a>(
        &'a self,
        status: &'a ClusterStatus,
        volume: &'a VolumeInfo,
        gateway: &'a GatewayInfo,
    ) -> Operation<'a> {
        Box::pin(async move {
            let name = &gateway.name;
            // A remote gateway ignores access lists.
            if gateway.is_remote() || is_fenced(status, volume, name) {
                return Ok(());
            }
            let answer = timeout(PROBE_TIMEOUT, self.ask_sessions(gateway, None)).await;
            if matches!(
                answer,
                Ok(Err(Unanswered {
                    cause: NoAnswer::Stopped,
                    ..
                }))
            ) {
                return Ok(());
            }
            // Borrowing the volume would disconnect the hosts of that gateway, whose own session
            // fences as well.
            if let Some(other) = volume
                .gateways()
                .find(|other| state::may_be_up(status, other))
            {
                return Err(ErrorKind::Unavailable.error(format!("{other} has not taken over yet")));
            }
            let Ok(attached) = timeout(FENCE_TIMEOUT, self.attach_replicas(volume, name)).await
            else {
                return Err(ErrorKind::TimedOut
                    .error(format!("this host cannot fence {name} at the replicas")));
            };
            // The session has written nothing, so a failure loses nothing.
            let _ = attached?.close().await;
            Ok(())
        })
    }

    /// Opens a session that needs no key, and returns it once it has fenced `gateway`.
    async fn attach_replicas(&self, volume: &VolumeInfo, gateway: &str) -> Result<VolumeHandle> {
        // The session belongs to the identity. It only enforces a change that the members have
        // accepted.
        let control = self.control.with_token(None);
        let open = async {
            Client::from_control(&control)
                .await?
                .open_caretaker(&volume.name)
                .await
        };
        let session = open.await.map_err(|error| {
            ErrorKind::Unavailable.error(format!("cannot fence {gateway}: {error}"))
        })?;
        let mut poller = self.volume_poller(&volume.name);
        loop {
            let status = poller.status().await?;
            if is_fenced(&status, state::volume(&status, &volume.name)?, gateway) {
                return Ok(session);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::tests::cluster;

    #[test]
    fn a_session_that_has_not_reached_the_replicas_fences_nothing() {
        let mut status = cluster(&[("a", "10.0.0.1", "10.0.0.1")]);
        for (state, expected) in [
            (SessionState::Never, true),
            (
                SessionState::Open {
                    gateway: "a".into(),
                },
                false,
            ),
            (
                SessionState::Open {
                    gateway: "b".into(),
                },
                false,
            ),
            (
                SessionState::Closed {
                    gateway: "b".into(),
                    clean: false,
                },
                false,
            ),
            (
                SessionState::Closed {
                    gateway: "a".into(),
                    clean: true,
                },
                true,
            ),
        ] {
            status.view.volumes[0].session.state = state;
            let volume = &status.view.volumes[0];
            assert_eq!(
                is_fenced(&status, volume, "a"),
                expected,
                "{:?}",
                volume.session.state
            );
        }
    }
}
