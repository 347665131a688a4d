//! The `Disks` gRPC service, and the health of the node's disks for its metrics.

use proto_cluster::cluster::{BadValue, MemberRefusal, NotReady};
use proto_cluster::disk_health::DiskHealth;
use proto_grpc::pb::disks_server::Disks;

use super::*;

/// The longest name of a disk or a device.
const MAX_NAME_BYTES: usize = 255;

impl Services {
    /// The disks under the node's pools. A witness has none.
    #[doc(hidden)]
    pub fn disk_health(&self) -> Vec<DiskHealth> {
        self.replica_host()
            .and_then(|host| host.disks())
            .map(|disks| disks.health())
            .unwrap_or_default()
    }
}

#[tonic::async_trait]
impl Disks for Services {
    async fn get_loads(&self, _: Rpc<pb::DiskLoadsRequest>) -> Answer<pb::DiskLoads> {
        let disks = self.replica_host().and_then(|host| host.disks());
        Ok(Response::new(
            disks.map(|disks| disks.own_loads()).unwrap_or_default(),
        ))
    }

    async fn replace_disk(&self, rpc: Rpc<pb::ReplaceDiskRequest>) -> Answer<pb::DiskReplacement> {
        let pb::ReplaceDiskRequest {
            node,
            disk,
            device,
            watch,
        } = rpc.into_inner();
        for (field, name) in [("the old disk", &disk), ("the new device", &device)] {
            if name.is_empty()
                || name.len() > MAX_NAME_BYTES
                || proto_base::text::printable(name) != *name
            {
                return Err(to_status(BadValue::DiskName {
                    field,
                    most_bytes: MAX_NAME_BYTES,
                }));
            }
        }
        if !device.starts_with('/') {
            return Err(to_status(BadValue::RelativeDevice));
        }
        if NodeId(node) != self.config.id {
            return Err(to_status(MemberRefusal::AtAddressOfOtherNode {
                node: self.config.name.clone(),
            }));
        }
        let Some(disks) = self.replica_host().and_then(|host| host.disks()) else {
            return Err(to_status(NotReady::PoolsNotOpen));
        };
        let progress = if watch {
            disks.progress(&disk, &device)
        } else {
            // The task outlives a caller that is interrupted.
            let started = tokio::spawn(disks.start(disk, device)).await;
            started.unwrap_or_else(|_| Err(NotReady::NodeStopping.into()))
        };
        let progress = progress.map_err(to_status)?;
        Ok(Response::new(pb::DiskReplacement {
            finished: progress.is_finished,
            stage: progress.stage,
            obstacle: progress.obstacle.unwrap_or_default(),
        }))
    }
}
