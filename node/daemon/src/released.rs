//! A released method that the product no longer calls. It drops the code and the next step of a
//! refusal.

use node_control::control::core::{Reply, Request};
use proto_cluster::cluster::Refusal;

use crate::control::driver::ControlHandle;

impl ControlHandle {
    /// Asks the core. Cancelling it does not withdraw the request.
    ///
    /// # Errors
    /// The refusal; [`Refusal::Unavailable`] when the member is shutting down.
    pub async fn ask(&self, request: Request) -> Result<Reply, Refusal> {
        Ok(self.request(request).await?)
    }
}
