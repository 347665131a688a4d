//! Waits for the part of a change that only a session's owner can do.
//!
//! The leader has a gateway open a closed volume for that. If no gateway can, this process opens a
//! library session, which needs no key.

use std::collections::BTreeMap;
use std::time::Duration;

use client_control::control::ControlError;
use client_session::api::{self, Client, VolumeHandle};
use futures::future::BoxFuture;
use proto_base::id::VolumeId;
use proto_cluster::cluster::{
    ClusterStatus, GatewayStatus, NextStep, PENDING_TIMEOUT_MS, Refusal, VolumeInfo,
};
use proto_cluster::level::FeatureLevel;

pub(super) use crate::admin::gateways::check_owner;
use crate::admin::gateways::is_gone;
use crate::admin::state::{self, Owner};
use crate::admin::{Admin, ErrorKind, Event, POLL_INTERVAL, Result, Step, Warning};

/// A snapshot usually completes within a few round trips, and file systems may be frozen meanwhile.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A wait that lasts longer reports its progress, and polls at the usual interval.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// How long the gateways may take to open an unexported volume.
const GATEWAY_TIMEOUT: Duration = Duration::from_secs(5);
/// The leader cancels a pending snapshot before this.
const PENDING_TIMEOUT: Duration = Duration::from_millis(PENDING_TIMEOUT_MS + 10_000);
/// How long the replicas may take to learn of a change that the cluster has already made.
const INFORM_TIMEOUT: Duration = Duration::from_secs(20);
/// Repetitions of a request that another change has overtaken.
const MAX_RETRIES: usize = 2;

/// The volumes of one operation, and the sessions that this process has opened for them.
pub(super) struct Caretakers<'a> {
    admin: &'a Admin,
    volumes: Vec<VolumeId>,
    sessions: BTreeMap<VolumeId, VolumeHandle>,
}

impl<'a> Caretakers<'a> {
    pub(super) fn new(admin: &'a Admin, volumes: Vec<VolumeId>) -> Self {
        Self {
            admin,
            volumes,
            sessions: BTreeMap::new(),
        }
    }

    /// Sends a request once no other change is pending.
    pub(super) async fn submit<T>(
        &mut self,
        request: &(dyn Fn() -> BoxFuture<'a, std::result::Result<T, ControlError>> + Sync),
    ) -> Result<std::result::Result<T, ControlError>> {
        for _ in 0..MAX_RETRIES {
            self.wait_idle().await?;
            let answer = request().await;
            if !answer
                .as_ref()
                .is_err_and(|error| matches!(error.refusal(), Some(Refusal::WrongState { .. })))
            {
                return Ok(answer);
            }
        }
        Ok(request().await)
    }

    /// Waits until no change is pending.
    pub(super) async fn wait_idle(&mut self) -> Result<ClusterStatus> {
        self.wait(Step::CompletingSnapshot, PENDING_TIMEOUT, |volume| {
            volume.snapshots.pending.is_none()
        })
        .await
    }

    /// Waits until the replicas have the newest catalogue. The change stands without that, so a
    /// failure is a warning.
    pub(super) async fn wait_informed(&mut self, name: &str) {
        let is_stored = |volume: &VolumeInfo| volume.snapshots.stored >= volume.snapshots.catalogue;
        if self
            .wait(Step::InformingReplicas, INFORM_TIMEOUT, is_stored)
            .await
            .is_err()
        {
            self.admin
                .emit(Event::Warning(Warning::ReplicasNotInformed {
                    volume: name.to_owned(),
                }));
        }
    }

    /// Waits until every volume `is_done`, and returns that status.
    pub(super) async fn wait(
        &mut self,
        step: Step,
        timeout: Duration,
        is_done: fn(&VolumeInfo) -> bool,
    ) -> Result<ClusterStatus> {
        let mut poller = self.admin.poller().every(FIRST_POLL_INTERVAL);
        loop {
            let status = poller.status().await?;
            let mut waiting = Vec::new();
            for id in &self.volumes {
                let volume = status
                    .view
                    .volume(*id)
                    .filter(|volume| !volume.is_deleted());
                let volume =
                    volume.ok_or_else(|| ErrorKind::Interrupted.error("the volume was deleted"))?;
                if !is_done(volume) {
                    waiting.push(volume);
                }
            }
            let Some(first) = waiting.first() else {
                return Ok(status);
            };
            if poller.waited() > timeout {
                let name = &first.name;
                let session = state::owner_words(&status, first);
                let error = ErrorKind::TimedOut
                    .error(format!("volume {name} is {session}, and still {step}"));
                return Err(error.step(NextStep::CheckStatus));
            }
            if poller.waited() > QUIET_TIME {
                poller.progress.report_volume(&first.name, step.clone());
                poller = poller.every(POLL_INTERVAL);
            }
            for volume in waiting {
                if needs_stand_in(&status, volume, poller.waited()) {
                    self.open(volume).await?;
                }
            }
        }
    }

    async fn open(&mut self, volume: &VolumeInfo) -> Result {
        if self.sessions.contains_key(&volume.id) {
            return Ok(());
        }
        // The session belongs to the identity. It only completes a change that the members have
        // accepted.
        let control = self.admin.control.with_token(None);
        let open = async {
            Client::from_control(&control)
                .await?
                .open_caretaker(&volume.name)
                .await
        };
        match open.await {
            Ok(session) => drop(self.sessions.insert(volume.id, session)),
            // Another owner was quicker.
            Err(api::Error::InUse { .. }) => {}
            Err(error) => {
                let error = ErrorKind::Unavailable
                    .error(format!("cannot open volume {}: {error}", volume.name));
                return Err(error.next("start a gateway").step(NextStep::CheckStatus));
            }
        }
        Ok(())
    }

    /// Closes this process's sessions. They have written nothing, so a failure loses nothing.
    pub(super) async fn close(&mut self) {
        while let Some((_, session)) = self.sessions.pop_first() {
            let _ = session.close().await;
        }
    }
}

/// Whether no running process owns the volume, and no gateway is about to open it.
fn needs_stand_in(status: &ClusterStatus, volume: &VolumeInfo, waited: Duration) -> bool {
    if volume.lifecycle.claim.is_some() {
        return false;
    }
    let can_open = |gateway: &GatewayStatus| {
        let is_new_enough = gateway
            .software
            .as_ref()
            .is_some_and(|it| it.level >= FeatureLevel::SNAPSHOTS);
        is_new_enough
            && state::is_up(status, &gateway.name)
            && !status.view.is_remote(&gateway.name)
    };
    match state::owner(status, volume) {
        Owner::Heard(_) => false,
        Owner::Silent(_) if volume.export.is_none() => waited > GATEWAY_TIMEOUT,
        // A stand-in keeps the volume from a gateway that returns, so it takes on only brief work.
        Owner::Silent(_) => {
            volume.snapshots.pending.is_some()
                && !volume.snapshots.is_flattening()
                && volume
                    .gateways()
                    .all(|it| is_gone(status, it) && !status.view.is_remote(it))
        }
        Owner::None if volume.export.is_some() => {
            !volume.gateways().any(|it| state::may_be_up(status, it))
        }
        Owner::None => waited > GATEWAY_TIMEOUT || !status.gateways.iter().any(can_open),
    }
}

/// Refuses if the volume's gateways are down, and no stand-in would complete a snapshot for them.
pub(super) fn check_stand_in(status: &ClusterStatus, volume: &VolumeInfo) -> Result {
    let Some(owner) = volume.session.owner() else {
        return Ok(());
    };
    if status.view.is_remote(owner)
        || volume.snapshots.is_flattening()
        || volume.snapshots.restore.is_some()
    {
        return check_owner(status, volume);
    }
    Ok(())
}
