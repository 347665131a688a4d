//! The access entries that a worker has left under an earlier initiator name, as after a
//! reinstallation.

use cli_api::volumes::Volume;

use super::Controller;
use super::attach::worker_label;
use crate::Answer;
use crate::names::{self, Worker};

/// The initiators that were admitted for this worker, other than the one that it has now.
pub(super) fn former_names(volume: &Volume, worker: &Worker) -> Vec<String> {
    let node = names::short_node_name(&worker.node);
    let current = worker.initiator(volume.protocol.into());
    let is_former = |initiator: &&String| {
        current.as_ref() != Some(*initiator)
            && volume.labels.get(&worker_label(initiator)) == Some(&node)
    };
    volume
        .initiators
        .iter()
        .filter(is_former)
        .cloned()
        .collect()
}

impl Controller {
    /// Fences the worker's former names, which would keep it from the volume. Returns the volume
    /// without them.
    pub(super) async fn revoke_former_names(
        &self,
        mut volume: Volume,
        worker: &Worker,
    ) -> Answer<Volume> {
        for initiator in former_names(&volume, worker) {
            let key = worker_label(&initiator);
            self.api.revoke(&volume.name, &initiator).await?;
            self.api.remove_label(&volume.name, &key).await?;
            tracing::info!(
                volume = volume.name,
                worker = worker.node,
                initiator,
                "former initiator name revoked"
            );
            volume.initiators.retain(|other| *other != initiator);
            volume.labels.remove(&key);
        }
        Ok(volume)
    }
}
