//! Shares: volumes whose owner's host serves their files over NFS. See `docs/design/shares.md`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use ipnet::IpNet;
use proto_base::address;
use proto_base::host::with_port_offset;
use serde::{Deserialize, Serialize};

use super::{ClusterStatus, ClusterView, Principal, Reason, ReasonCode, VolumeInfo, is_default};

/// The port of a share with a floating address.
pub const NFS_PORT: u16 = 2049;
/// Each share has one of these ports. A further share is refused.
pub const SHARE_PORTS: Range<u16> = 20_490..21_514;
/// Most networks in a share's list. A further one is refused.
pub const MAX_SHARE_NETWORKS: usize = 256;
/// A smaller volume would be taken up by the journal and the server's records.
pub const MIN_SHARE_BYTES: u64 = 64 << 20;
/// The start of the host NQN under which a server mounts its share's volume.
pub const SHARE_HOST_PREFIX: &str = "nqn.2026-11.io.md99.share:";

/// The settings of a share. Its floating address is that of its volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareOptions {
    /// The networks that may mount it. An empty list admits no client.
    #[serde(default, skip_serializing_if = "is_default")]
    pub allow: BTreeSet<IpNet>,
    /// A client's root keeps its rights, instead of being squashed to `nobody`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub trust_root: bool,
    /// The port on its owner's host while it has no floating address. Raft assigns it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub port: u16,
    /// Only a server has had the volume since its creation, and no client has. Raft sets it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_blank: bool,
    /// The floating address that a server has found unused before taking it. Raft sets it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub checked_ip: Option<IpAddr>,
}

impl ShareOptions {
    pub fn admits(&self, client: IpAddr) -> bool {
        let client = client.to_canonical();
        self.allow.iter().any(|network| network.contains(&client))
    }

    /// The settings that a user chooses, in words.
    pub(super) fn summary(&self) -> String {
        let networks: Vec<_> = self.allow.iter().map(IpNet::to_string).collect();
        let root = if self.trust_root {
            "trusted"
        } else {
            "squashed"
        };
        format!("for [{}] with root {root}", networks.join(", "))
    }
}

/// A change of a share. The default changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareChange {
    /// Turns a closed volume into a share, or back. It keeps its contents.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_shared: Option<bool>,
    /// Networks to add to the list.
    #[serde(default, skip_serializing_if = "is_default")]
    pub allow: BTreeSet<IpNet>,
    /// Networks to remove from the list, which need not be on it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub revoke: BTreeSet<IpNet>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub trust_root: Option<bool>,
}

impl ShareChange {
    pub(super) fn applied_to(&self, share: Option<&ShareOptions>) -> Option<ShareOptions> {
        if !self.is_shared.unwrap_or(share.is_some()) {
            return None;
        }
        let mut share = share.cloned().unwrap_or_default();
        share.allow.retain(|network| !self.revoke.contains(network));
        share.allow.extend(&self.allow);
        share.trust_root = self.trust_root.unwrap_or(share.trust_root);
        Some(share)
    }
}

/// What a share's owner asks raft to record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShareStep {
    /// The volume has its file system, and no other host answers at the floating address.
    Prepared { checked_ip: Option<IpAddr> },
    /// The partner becomes the owner, because the owner's host cannot run a server or shuts down.
    /// From feature level 7, the owner of a block volume may ask for this too.
    Yield,
}

/// A share whose server has just answered an NFS request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServedShare {
    /// The addresses that are connected.
    pub clients: u32,
    /// The file system's capacity for files.
    pub size_bytes: u64,
    pub used_bytes: u64,
}

impl VolumeInfo {
    #[doc(hidden)]
    pub fn share(&self) -> Option<&ShareOptions> {
        self.options.share.as_ref()
    }
}

impl ClusterView {
    /// Where clients reach a share, as `host:port`: its floating address, or else the owner's host
    /// and then the partner's. Only the owner accepts connections.
    #[doc(hidden)]
    pub fn share_addresses(&self, volume: &VolumeInfo) -> Vec<String> {
        let Some(share) = volume.share() else {
            return Vec::new();
        };
        if let Some(ip) = volume.options.failover.floating_ip {
            return vec![SocketAddr::new(ip.addr(), NFS_PORT).to_string()];
        }
        let at_gateway = |name| {
            let portal = &self.gateway(name)?.portal;
            with_port_offset(portal, address::split(portal)?.1, share.port)
        };
        volume.gateways().filter_map(at_gateway).collect()
    }
}

impl ClusterStatus {
    /// Why a gateway's host cannot serve one of its shares. `None` if the host has not reported.
    #[doc(hidden)]
    pub fn share_host_faults(&self, gateway: &str) -> Option<Vec<&Reason>> {
        let daemon = Principal::Gateway(gateway.to_owned());
        let host = self.hosts.iter().find(|host| host.daemon == daemon)?;
        let is_fault = |reason: &&Reason| reason.code == ReasonCode::ShareHostUnready;
        Some(host.reasons.iter().filter(is_fault).collect())
    }
}
