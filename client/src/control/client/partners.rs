//! Requests to the `Partners` service.

use proto::cluster::Member;
use proto::pb::partners_client::PartnersClient;

use super::*;
use crate::forward::Observation;

impl ControlClient {
    /// Makes the partner `gateway` the owner instead of `from`, and lets it replace the session `replaces`. Returns
    /// the revision.
    ///
    /// # Errors
    /// [`Refusal::Superseded`] if there is a newer session; otherwise see [`ControlError`].
    pub async fn take_over(
        &self,
        volume: VolumeId,
        gateway: &str,
        from: &str,
        replaces: Epoch,
        deadline: Duration,
    ) -> Result<u64, ControlError> {
        let request = Some(self.new_request().await?.into());
        let message = pb::TakeOverRequest {
            request,
            volume: volume.into(),
            gateway: gateway.into(),
            from: from.into(),
            replaces: replaces.0,
        };
        let done = self.ask(deadline, |channel| {
            let message = message.clone();
            async move { PartnersClient::new(channel).take_over(message).await }
        });
        Ok(self.done(done.await?))
    }

    /// Asks the node at `addr` how long `gateway` has been silent on the volume's data connection. `Ok(None)` means
    /// that the gateway has no connection. There is no timeout.
    ///
    /// # Errors
    /// Why the node did not answer.
    pub async fn last_heard(&self, addr: &str, volume: VolumeId, gateway: &str) -> Result<Option<u64>, String> {
        Ok(self.ask_last_heard(addr, volume, gateway).await?.silent_ms)
    }

    /// Like [`Self::last_heard`], with the node's intact replicas.
    pub(crate) async fn observe(&self, node: &Member, volume: VolumeId, gateway: &str) -> Result<Observation, String> {
        let reply = self.ask_last_heard(&node.control_addr, volume, gateway).await?;
        let intact = reply.intact.iter().map(|id| proto::convert::replica_id("intact", id));
        let intact = intact.collect::<Result<_, _>>().map_err(|bad| bad.to_string())?;
        Ok(Observation { node: node.id, silent_ms: reply.silent_ms, intact: reply.reports_intact.then_some(intact) })
    }

    async fn ask_last_heard(&self, addr: &str, volume: VolumeId, gateway: &str) -> Result<pb::LastHeardReply, String> {
        let headers = RoutingHeaders { cluster: self.inner.cluster.get().copied(), relayed: false };
        let mut node = PartnersClient::new(InterceptedService::new(self.channel(addr)?, headers));
        let reply = node.last_heard(pb::LastHeardRequest { volume: volume.into(), gateway: gateway.into() }).await;
        reply.map(tonic::Response::into_inner).map_err(|status| transport_error(&status))
    }
}
