//! Requests to the `Rotation` service, which replaces the CA.

use proto_grpc::pb::rotation_client::RotationClient;

use super::*;

#[doc(hidden)]
impl ControlClient {
    /// Moves this identity to the new CA, if the last view showed a rotation. Commands have no
    /// background task for that.
    pub(super) async fn follow_rotation(&self) {
        if self.tls().is_behind_rotation() {
            Box::pin(self.tls().renew_if_due(&self.members())).await;
        }
    }

    /// Begins a rotation, unless one runs or has begun since the caller saw `generation`.
    pub fn begin_rotation(&self, generation: u32) -> Reply<'_, u64> {
        Box::pin(async move {
            let request = pb::RotationRequest { generation };
            Ok(self.done(
                self.ask_node(
                    |c| async move { RotationClient::new(c).begin_rotation(request).await },
                )
                .await?,
            ))
        })
    }

    /// Stops trusting the CAs before `generation`.
    pub fn finish_rotation(&self, generation: u32) -> Reply<'_, u64> {
        Box::pin(async move {
            let request = pb::RotationRequest { generation };
            Ok(self.done(
                self.ask_node(
                    |c| async move { RotationClient::new(c).finish_rotation(request).await },
                )
                .await?,
            ))
        })
    }
}
