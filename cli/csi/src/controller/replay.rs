//! Lets the first reader of a read-only copy replay its journal. A copy of a file system in use
//! cannot be mounted without a replay, or would lack its last changes.
//!
//! That worker is admitted writable, and its read-only mount replays the journal. Other readers
//! wait until it reports the mount in the label `csi/journal`. The gateways refuse their writes.

use cli_api::volumes::Volume;
use tonic::Status;

use super::Controller;
use crate::capability::{Access, Capability};
use crate::{Answer, labels};

/// What a worker that reads a read-only copy is admitted for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reader {
    /// It must be the only worker until it has mounted the volume.
    Replaying,
    /// The journal has been replayed. `is_writable` is true if this worker did that, and has been
    /// attached since.
    Later { is_writable: bool },
}

impl Controller {
    /// `None` unless a read-only mount of such a copy is requested. Fails while the worker must
    /// wait for another.
    pub(super) async fn reader_of(
        &self,
        volume: &Volume,
        initiator: &str,
        capability: &Capability,
    ) -> Answer<Option<Reader>> {
        let name = &volume.name;
        let Some(state) = volume.labels.get(labels::JOURNAL) else {
            return Ok(None);
        };
        if !capability.is_read_only() {
            // The volume has another use now, so a writable entry no longer implies a read-only
            // mount.
            self.api.remove_label(name, labels::JOURNAL).await?;
            return Ok(None);
        }
        if capability.access == Access::Block || volume.read_only {
            return Ok(None);
        }
        let other = volume.initiators.iter().find(|other| *other != initiator);
        if state == labels::REPLAYED {
            if other.is_some() && !capability.is_multi_node() {
                return Ok(None);
            }
            let entries = self.api.access_list(name).await?.initiators;
            let is_writable = entries
                .iter()
                .any(|entry| entry.initiator == initiator && !entry.read_only);
            return Ok(Some(Reader::Later { is_writable }));
        }
        let Some(other) = other else {
            return Ok(Some(Reader::Replaying));
        };
        let holder = volume
            .labels
            .get(&super::attach::worker_label(other))
            .unwrap_or(other);
        Err(Status::unavailable(format!(
            "volume {name} waits for its first mount on {holder}, which replays its journal; see the pod there"
        )))
    }
}
