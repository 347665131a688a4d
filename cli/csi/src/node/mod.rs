//! The node service.
//!
//! Staging logs in to a volume and mounts its file system at the staging path. A raw block volume's
//! device node is bound to a file in that directory instead. Publishing binds either one into a
//! pod's directory. `share` has these steps for a share.

mod contents;
mod filesystem;
mod mount_point;
mod paths;
mod propagation;
mod publish;
mod share;
mod stage;
mod unstage;
mod usage;
mod write_protection;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use cli_host::disk::Disk;
use cli_host::mounts::MountInfo;
use tonic::Status;

use crate::api::Api;
use crate::calls::service;
use crate::locks::Locks;
use crate::names::{MAX_NODE_ID_BYTES, Worker};
use crate::transport::{self, Host, Transport};
use crate::{Answer, Map, pb};

/// How long a call waits for an answer of the API that it can do without.
const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Node {
    api: Arc<Api>,
    host: Host,
    locks: Locks,
    shares: share::Shares,
    /// The names of connected volumes by their lower case, where the API did not know that.
    exact_names: Mutex<Map>,
}

service!(pb::node_server::Node, Node {
    node_get_capabilities(NodeGetCapabilitiesRequest) -> NodeGetCapabilitiesResponse = capabilities;
    node_get_info(NodeGetInfoRequest) -> NodeGetInfoResponse = info;
    node_stage_volume(NodeStageVolumeRequest) -> NodeStageVolumeResponse = stage;
    node_unstage_volume(NodeUnstageVolumeRequest) -> NodeUnstageVolumeResponse = unstage;
    node_publish_volume(NodePublishVolumeRequest) -> NodePublishVolumeResponse = publish;
    node_unpublish_volume(NodeUnpublishVolumeRequest) -> NodeUnpublishVolumeResponse = unpublish;
    node_get_volume_stats(NodeGetVolumeStatsRequest) -> NodeGetVolumeStatsResponse = stats;
    node_expand_volume(NodeExpandVolumeRequest) -> NodeExpandVolumeResponse = expand;
});

impl Node {
    pub fn new(api: Arc<Api>, host: Host, driver: &str) -> Self {
        let shares = share::Shares::new(driver);
        shares.reopen();
        Self {
            api,
            host,
            locks: Locks::default(),
            shares,
            exact_names: Mutex::default(),
        }
    }

    async fn capabilities(
        &self,
        _: pb::NodeGetCapabilitiesRequest,
    ) -> Answer<pb::NodeGetCapabilitiesResponse> {
        use pb::node_service_capability::Rpc;
        use pb::node_service_capability::rpc::Type;
        let all = [
            Type::StageUnstageVolume,
            Type::GetVolumeStats,
            Type::VolumeCondition,
            Type::ExpandVolume,
            Type::SingleNodeMultiWriter,
        ];
        let capabilities = all.map(|it| pb::NodeServiceCapability {
            rpc: Some(Rpc { r#type: it.into() }),
        });
        Ok(pb::NodeGetCapabilitiesResponse {
            capabilities: capabilities.into(),
        })
    }

    async fn info(&self, _: pb::NodeGetInfoRequest) -> Answer<pb::NodeGetInfoResponse> {
        // The kubelet asks each new driver. An earlier release may have staged volumes without the
        // guard.
        if transport::has_connections() || !self.shares.all().is_empty() {
            transport::guard_shutdown(&self.host).await;
        }
        let iqn = transport::initiator_name(&self.host).await;
        let node_id = Worker {
            node: self.host.node.clone(),
            iqn,
        }
        .to_string();
        if node_id.len() > MAX_NODE_ID_BYTES {
            return Err(Status::failed_precondition(format!(
                "the worker's id {node_id} has more than {MAX_NODE_ID_BYTES} bytes; shorten its initiator name"
            )));
        }
        Ok(pb::NodeGetInfoResponse { node_id })
    }

    /// The connection and the device behind a mount, if the mount is of this volume.
    fn source_of(&self, volume: &str, mount: &MountInfo) -> Option<(Box<dyn Transport>, Disk)> {
        transport::connected(&self.host, volume)
            .into_iter()
            .find_map(|transport| {
                let disk = transport
                    .disks()
                    .into_iter()
                    .find(|disk| disk.provides(mount))?;
                Some((transport, disk))
            })
    }
}
