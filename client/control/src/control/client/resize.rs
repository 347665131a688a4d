//! The request that grows a volume.

use super::*;

impl ControlClient {
    /// Asks for a volume to have `size` bytes. The size changes once the nodes have extended their
    /// storage; until then the volume's `resize` shows the request. Repeating the call stops the
    /// wait for nodes that have gone down since.
    ///
    /// # Errors
    /// The size is smaller than the volume, a pool lacks room, or no member answers.
    pub fn resize_volume(&self, volume: VolumeId, size: u64) -> Reply<'_, VolumeInfo> {
        Box::pin(async move {
            let request = self.new_request().await?;
            let message = pb::ResizeVolumeRequest {
                request: Some(request.into()),
                volume: volume.into(),
                size,
            };
            let reply = call!(self, AdminClient::resize_volume(message)).await?;
            self.volume_reply(reply)
        })
    }
}
