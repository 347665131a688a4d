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
        self.send_resize(pb::ResizeVolumeRequest {
            volume: volume.into(),
            size,
            ..Default::default()
        })
    }

    /// Like [`Self::resize_volume`], but the scheduler first moves the replicas whose pools lack
    /// room.
    #[doc(hidden)]
    pub fn resize_volume_with_moves(&self, volume: VolumeId, size: u64) -> Reply<'_, VolumeInfo> {
        self.send_resize(pb::ResizeVolumeRequest {
            request: None,
            volume: volume.into(),
            size,
            may_move: true,
        })
    }

    fn send_resize(&self, mut message: pb::ResizeVolumeRequest) -> Reply<'_, VolumeInfo> {
        Box::pin(async move {
            message.request = Some(self.new_request().await?.into());
            let reply = call!(self, AdminClient::resize_volume(message)).await?;
            self.volume_reply(reply)
        })
    }
}
