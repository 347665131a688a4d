//! Converts open replicas to layout 7.

use std::time::{Duration, Instant};

use proto_base::id::{ReplicaId, VolumeId};

use super::{Command, DataPlane, ReplicaProblem, THREAD_TIMEOUT};
use crate::replica::ConversionState;

/// How often a running conversion is checked. It writes 4 MiB, and syncs a few times.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[doc(hidden)]
impl DataPlane {
    /// `None` unless the replica is open.
    ///
    /// # Errors
    /// Its data thread does not answer.
    pub async fn conversion_state(
        &self,
        volume: VolumeId,
        replica: ReplicaId,
    ) -> Result<Option<ConversionState>, ReplicaProblem> {
        self.ask(volume, |done| Command::ConversionState { replica, done })
            .await
    }

    /// Converts a replica while it serves, and returns its state once that has ended or failed.
    ///
    /// # Errors
    /// Its disk or its data thread does not answer. The conversion may still complete.
    pub async fn convert_replica(
        &self,
        volume: VolumeId,
        replica: ReplicaId,
    ) -> Result<Option<ConversionState>, ReplicaProblem> {
        self.ask(volume, |done| Command::Convert { replica, done })
            .await?;
        let began = Instant::now();
        while began.elapsed() < THREAD_TIMEOUT {
            let state = self.conversion_state(volume, replica).await?;
            if state != Some(ConversionState::Running) {
                return Ok(state);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(ReplicaProblem::Hangs)
    }
}
