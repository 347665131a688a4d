//! Requests to the `Library` service.

use proto::pb::library_client::LibraryClient;

use super::*;

impl ControlClient {
    /// Makes the gateways close the volume and leave it to the library client `client`.
    pub(crate) async fn claim_volume(&self, volume: VolumeId, client: &str) -> Result<u64, ControlError> {
        let message = self.claim_request(volume, client).await?;
        let done = self.ask(self.deadline(), |channel| {
            let message = message.clone();
            async move { LibraryClient::new(channel).claim_volume(message).await }
        });
        Ok(self.done(done.await?))
    }

    /// Ends the claim of `client`, and its session if it has one.
    pub(crate) async fn drop_claim(&self, volume: VolumeId, client: &str) -> Result<u64, ControlError> {
        let message = self.claim_request(volume, client).await?;
        let done = self.ask(self.deadline(), |channel| {
            let message = message.clone();
            async move { LibraryClient::new(channel).drop_claim(message).await }
        });
        Ok(self.done(done.await?))
    }

    async fn claim_request(&self, volume: VolumeId, client: &str) -> Result<pb::ClaimRequest, ControlError> {
        let request = Some(self.new_request().await?.into());
        Ok(pb::ClaimRequest { request, volume: volume.into(), client: client.into() })
    }

    /// Lets the gateways serve a volume whose import did not finish. Returns the revision.
    ///
    /// # Errors
    /// [`Refusal::InUse`] while the volume is borrowed; otherwise see [`ControlError`].
    #[doc(hidden)]
    pub async fn accept_incomplete(&self, volume: VolumeId) -> Result<u64, ControlError> {
        self.set_incomplete(volume, None, false).await
    }

    /// Records whether the volume holds an unfinished import. `epoch` is the session of the import.
    pub(crate) async fn set_incomplete(
        &self,
        volume: VolumeId,
        epoch: Option<Epoch>,
        incomplete: bool,
    ) -> Result<u64, ControlError> {
        let request = Some(self.new_request().await?.into());
        let epoch = epoch.map(|epoch| epoch.0);
        let message = pb::SetIncompleteRequest { request, volume: volume.into(), epoch, incomplete };
        let done = self.ask(self.deadline(), |channel| {
            let message = message.clone();
            async move { LibraryClient::new(channel).set_incomplete(message).await }
        });
        Ok(self.done(done.await?))
    }
}
