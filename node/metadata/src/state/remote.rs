//! Gateways that accept no inbound connection, as raft stores them.

use proto_base::id::VolumeId;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use serde::{Deserialize, Serialize};

use super::{Answer, Change, Metadata};

/// A change of this part of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RemoteCommand {
    /// Starts or ends a volume's export on a remote gateway. An export on another gateway is left
    /// alone.
    SetExport {
        volume: VolumeId,
        gateway: String,
        exported: bool,
    },
}

impl Metadata {
    pub(super) fn apply_remote(
        &mut self,
        command: RemoteCommand,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        let RemoteCommand::SetExport {
            volume,
            gateway,
            exported,
        } = command;
        if self.remote_lease_ms(&gateway).is_none() {
            return Err(Conflict::NotRemoteGateway { gateway }.into());
        }
        let known = self.volumes.live(volume)?;
        if let Some(other) = known.export.as_ref().filter(|other| **other != gateway) {
            return Err(Conflict::ExportedByOther {
                volume: known.name.clone(),
                gateway: other.clone(),
            }
            .into());
        }
        self.export_volume(volume, exported.then_some(gateway), change)
            .map(|_| Answer::Done)
    }

    /// The lease of a new session of this gateway, if it is remote.
    pub(super) fn remote_lease_ms(&self, gateway: &str) -> Option<u32> {
        let is_remote = self
            .gateways()
            .get(gateway)
            .is_some_and(GatewayInfo::is_remote);
        (is_remote && self.feature_level >= FeatureLevel::REMOTE_GATEWAYS)
            .then_some(REMOTE_LEASE_MS as u32)
    }
}
