//! Requests to the `Healing` service. All need feature level 3.

use proto_grpc::pb::healing_client::HealingClient;

use super::*;

/// Calls a method of the `Healing` service, and notes the revision of its reply.
macro_rules! call_healing {
    ($client:ident.$method:ident($message:expr)) => {{
        let reply = call!($client, HealingClient::$method($message)).await?;
        $client.saw(reply.revision);
        reply
    }};
}

/// Makes the answer of a member without `RecordUnverified` final.
fn refuse_if_unknown(status: tonic::Status) -> tonic::Status {
    if status.code() != tonic::Code::Unimplemented {
        return status;
    }
    proto_tls::status::to_status(TooOld::Leader)
}

impl ControlClient {
    /// Changes the given settings of the cluster. Returns the revision.
    ///
    /// # Errors
    /// [`Refusal::Invalid`] for a value out of range; otherwise see [`ControlError`].
    pub fn set_cluster(&self, update: SettingsUpdate) -> Reply<'_, u64> {
        Box::pin(async move {
            let request = Some(self.new_request().await?.into());
            Ok(call_healing!(self.set_cluster(pb::SetClusterRequest {
                request,
                settings: Some(update.into())
            }))
            .revision)
        })
    }

    /// Holds or allows rebuilds of a node's replicas. Returns the revision.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub fn set_maintenance(&self, node: NodeId, on: bool) -> Reply<'_, u64> {
        Box::pin(async move {
            let request = Some(self.new_request().await?.into());
            Ok(
                call_healing!(self.set_maintenance(pb::SetMaintenanceRequest {
                    request,
                    node: node.0,
                    on
                }))
                .revision,
            )
        })
    }

    /// Changes the given settings of a volume. Replicas are added or removed in the background.
    /// Returns the revision.
    ///
    /// # Errors
    /// A refusal if the replicas have no room or writes would stop; otherwise see [`ControlError`].
    pub fn set_redundancy(
        &self,
        volume: VolumeId,
        replicas: Option<u32>,
        min_in_sync: Option<u32>,
    ) -> Reply<'_, u64> {
        Box::pin(async move {
            let request = Some(self.new_request().await?.into());
            let message = pb::SetRedundancyRequest {
                request,
                volume: volume.into(),
                replicas,
                min_in_sync,
            };
            Ok(call_healing!(self.set_redundancy(message)).revision)
        })
    }

    /// Starts a job for every goal, or for none. Returns the revision.
    ///
    /// # Errors
    /// A refusal that says why a goal cannot be reached; otherwise see [`ControlError`].
    pub fn start_jobs<'a>(&'a self, goals: &'a [Goal]) -> Reply<'a, u64> {
        Box::pin(async move {
            Ok(call_healing!(self.start_jobs(self.jobs_request(goals).await?)).revision)
        })
    }

    /// Cancels the jobs about the same places or replicas as `goals`. Returns the revision.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub fn cancel_jobs<'a>(&'a self, goals: &'a [Goal]) -> Reply<'a, u64> {
        Box::pin(async move {
            Ok(call_healing!(self.cancel_jobs(self.jobs_request(goals).await?)).revision)
        })
    }

    async fn jobs_request(&self, goals: &[Goal]) -> Result<pb::JobsRequest, ControlError> {
        let request = Some(self.new_request().await?.into());
        Ok(pb::JobsRequest {
            request,
            goals: goals.iter().cloned().map(Into::into).collect(),
        })
    }

    /// Carries out a step of a mirror's planned change (R2). Retry it as [`Self::change_set`]
    /// describes.
    ///
    /// # Errors
    /// As [`Self::change_set`]. [`Refusal::SetChanged`] also means that the plan does not allow the
    /// step.
    pub fn redefine(
        &self,
        request: RequestId,
        volume: VolumeId,
        mirror: MirrorId,
        epoch: Epoch,
        expected: SetVersion,
        step: Redefinition,
    ) -> Reply<'_, InSyncSet> {
        Box::pin(async move {
            let (Redefinition::Add(replica) | Redefinition::Remove(replica)) = step;
            let reply = call_healing!(self.redefine(pb::RedefineRequest {
                request: Some(request.into()),
                volume: volume.into(),
                mirror: mirror.into(),
                epoch: epoch.0,
                expected: expected.0,
                replica: replica.into(),
                remove: matches!(step, Redefinition::Remove(_)),
            }));
            let missing = || {
                self.bad(BadMessage {
                    field: "current set",
                    why: "is missing".into(),
                })
            };
            self.checked(reply.current.ok_or_else(missing)?)
        })
    }

    /// Opens the session of a volume's caretaker.
    ///
    /// # Errors
    /// [`Refusal::WrongState`] if `gateway` is no longer the caretaker; otherwise see
    /// [`ControlError`].
    pub fn open_for_maintenance<'a>(
        &'a self,
        volume: VolumeId,
        gateway: &'a str,
    ) -> Reply<'a, OpenedSession> {
        Box::pin(async move {
            let request = Some(self.new_request().await?.into());
            let message = pb::OpenForMaintenanceRequest {
                request,
                volume: volume.into(),
                gateway: gateway.into(),
            };
            self.checked(call_healing!(self.open_for_maintenance(message)))
        })
    }

    /// Records a scrub's progress or result. Returns the revision.
    ///
    /// # Errors
    /// [`Refusal::Superseded`] when `epoch` is not the open session's; otherwise see
    /// [`ControlError`].
    pub fn record_scrub(&self, volume: VolumeId, epoch: Epoch, scrub: Scrub) -> Reply<'_, u64> {
        Box::pin(async move {
            let request = Some(self.new_request().await?.into());
            let scrub = Some(scrub.into());
            let message = pb::RecordScrubRequest {
                request,
                volume: volume.into(),
                epoch: epoch.0,
                scrub,
            };
            Ok(call_healing!(self.record_scrub(message)).revision)
        })
    }

    /// Records that checksums were recomputed within `bytes`. Returns false if the leader recorded
    /// an event, but could not label the volume.
    ///
    /// # Errors
    /// See [`ControlError`]. The request may be repeated.
    #[doc(hidden)]
    pub fn record_unverified(&self, volume: VolumeId, bytes: &UnverifiedBytes) -> Reply<'_, bool> {
        let ranges = bytes.to_string();
        Box::pin(async move {
            let request = Some(self.new_request().await?.into());
            let message = pb::RecordUnverifiedRequest {
                request,
                volume: volume.into(),
                ranges,
            };
            let reply = self.ask(self.deadline(), |channel| {
                let message = message.clone();
                async move {
                    HealingClient::new(channel)
                        .record_unverified(message)
                        .await
                        .map_err(refuse_if_unknown)
                }
            });
            let reply = reply.await?;
            self.saw(reply.revision);
            Ok(reply.is_labelled)
        })
    }
}
