//! The agent's task that prepares a node's storage for a resize (R13).

use std::sync::Arc;
use std::time::Duration;

use node_metadata::Command;
use node_metadata::state::resize::ResizeCommand;
use proto_base::id::{NodeId, ReplicaId};
use tokio::task::JoinSet;

use super::agent::ReplicaHost;
use crate::control::driver::ControlHandle;
use crate::control::resize::extensions;

/// Delay before a failed extension is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Extends the storage of this node's replicas as the metadata asks, and reports the results. Runs
/// until dropped.
pub(super) async fn extend_storage(
    node: NodeId,
    handle: ControlHandle,
    host: Arc<dyn ReplicaHost>,
) {
    let mut shown = handle.shown();
    // Each replica has its own task, so that a hung disk holds up no other.
    let mut tasks = JoinSet::<ReplicaId>::new();
    let mut running = Vec::new();
    loop {
        let view = shown.borrow_and_update().view.clone();
        for (assignment, bytes) in extensions(&view, node) {
            let volume = assignment.volume;
            let replica = assignment.replica;
            let handle = handle.clone();
            let host = host.clone();
            if running.contains(&replica) {
                continue;
            }
            running.push(replica);
            let is_requested = view
                .volume(volume)
                .is_some_and(|volume| volume.resize.target.is_some());
            tasks.spawn(async move {
                let failure = host.extend(assignment, bytes).await.err();
                let mut pause = failure.is_some();
                // After the commit, a failure decides nothing, and shows among the pool's problems.
                if is_requested || failure.is_none() {
                    let report = Command::Resize(ResizeCommand::Extended {
                        volume,
                        replica,
                        bytes,
                        failure,
                    });
                    pause |= handle.carry_out(report).await.is_err();
                }
                if pause {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                replica
            });
        }
        tokio::select! {
            changed = shown.changed() => if changed.is_err() { return },
            Some(ended) = tasks.join_next() => {
                let ended = ended.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
                running.retain(|replica| *replica != ended);
            }
        }
    }
}
