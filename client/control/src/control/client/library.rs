//! Requests to the `Library` service.

use proto_grpc::pb::library_client::LibraryClient;

use super::*;

#[doc(hidden)]
impl ControlClient {
    /// Makes the gateways close the volume and leave it to the library client `client`.
    pub fn claim_volume<'a>(&'a self, volume: VolumeId, client: &'a str) -> Reply<'a, u64> {
        Box::pin(async move {
            let message = self.claim_request(volume, client).await?;
            let done = call!(self, LibraryClient::claim_volume(message)).await?;
            Ok(self.done(done))
        })
    }

    /// Ends the claim of `client`, and its session if it has one.
    pub fn drop_claim<'a>(&'a self, volume: VolumeId, client: &'a str) -> Reply<'a, u64> {
        Box::pin(async move {
            let message = self.claim_request(volume, client).await?;
            let done = call!(self, LibraryClient::drop_claim(message)).await?;
            Ok(self.done(done))
        })
    }

    async fn claim_request(
        &self,
        volume: VolumeId,
        client: &str,
    ) -> Result<pb::ClaimRequest, ControlError> {
        let request = Some(self.new_request().await?.into());
        Ok(pb::ClaimRequest {
            request,
            volume: volume.into(),
            client: client.into(),
        })
    }

    /// Lets the gateways serve a volume whose import did not finish. Returns the revision.
    ///
    /// # Errors
    /// [`Refusal::InUse`] while the volume is borrowed; otherwise see [`ControlError`].
    pub fn accept_incomplete(&self, volume: VolumeId) -> Reply<'_, u64> {
        Box::pin(async move { self.set_incomplete(volume, None, false).await })
    }

    /// Records whether the volume holds an unfinished import. `epoch` is the session of the import.
    pub fn set_incomplete(
        &self,
        volume: VolumeId,
        epoch: Option<Epoch>,
        incomplete: bool,
    ) -> Reply<'_, u64> {
        Box::pin(async move {
            let request = Some(self.new_request().await?.into());
            let epoch = epoch.map(|epoch| epoch.0);
            let message = pb::SetIncompleteRequest {
                request,
                volume: volume.into(),
                epoch,
                incomplete,
            };
            let done = call!(self, LibraryClient::set_incomplete(message)).await?;
            Ok(self.done(done))
        })
    }
}
