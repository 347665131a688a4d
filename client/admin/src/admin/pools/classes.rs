//! Sets the class of a pool, and waits for a volume to move to its class.

use std::time::Duration;

use proto_cluster::cluster::{ClusterStatus, PoolClass, VolumeInfo};
use proto_cluster::level::FeatureLevel;
use tokio::time::Instant;

use crate::admin::error::require_level;
use crate::admin::healing::is_finished;
use crate::admin::membership::{failed, removable_member};
use crate::admin::{Admin, ErrorKind, Operation, Remaining, Step};

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How long to wait for an obstacle to clear, and at the end for nodes to free the old replicas.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

impl Admin {
    /// Sets the class of a pool, of a volume group or of one of its disks. [`PoolClass::Auto`]
    /// restores the detected class. The node may be down.
    pub fn set_pool_class<'a>(
        &'a self,
        node: &'a str,
        pool: &'a str,
        class: PoolClass,
    ) -> Operation<'a> {
        Box::pin(async move {
            let view = self.status().await?.view;
            require_level(&view, FeatureLevel::POOL_CLASSES, "a class")?;
            let id = removable_member(&view, node)?.id;
            let Err(error) = self.control.set_pool_class(id, pool, class).await else {
                return Ok(());
            };
            Err(failed(&format!("setting the class of pool {pool}"), &error))
        })
    }

    /// Waits until the volume's replicas are in its class, or until none of the rest can move.
    /// Returns what is left.
    pub fn wait_class<'a>(
        &'a self,
        volume: &'a VolumeInfo,
        measure: fn(&ClusterStatus, &VolumeInfo) -> Remaining,
    ) -> Operation<'a, Remaining> {
        Box::pin(async move {
            let mut poller = self.poller().every(POLL_INTERVAL);
            let mut moved_at = Instant::now();
            loop {
                let status = poller
                    .status()
                    .await
                    .map_err(|error| error.and("; the move continues"))?;
                let Some(current) = status.view.volume(volume.id).filter(|it| !it.is_deleted())
                else {
                    return Err(
                        ErrorKind::Interrupted.error(format!("volume {} was deleted", volume.name))
                    );
                };
                let remaining = measure(&status, current);
                if remaining.replicas > 0 && !remaining.is_waiting {
                    moved_at = Instant::now();
                }
                if (remaining.replicas == 0 && is_finished(&status))
                    || moved_at.elapsed() > IDLE_TIMEOUT
                {
                    return Ok(remaining);
                }
                if remaining.replicas > 0 {
                    poller
                        .progress
                        .report_volume(&current.name, Step::MovingReplicas(remaining));
                }
            }
        })
    }
}
