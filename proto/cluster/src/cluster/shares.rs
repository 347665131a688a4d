//! Shares: volumes whose owner's host serves their files over NFS. See `docs/design/shares.md`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use ipnet::IpNet;
use proto_base::address;
use proto_base::host::with_port_offset;
use serde::{Deserialize, Serialize};

use super::{ClusterStatus, ClusterView, Principal, Reason, ReasonCode, VolumeInfo, is_default};
use crate::level::FeatureLevel;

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
    /// No client may write. This field and the following ones need feature level 7.
    #[serde(default, skip_serializing_if = "is_default")]
    pub read_only: bool,
    /// The entries of `allow` whose clients may not write.
    #[serde(default, skip_serializing_if = "is_default")]
    pub allow_read_only: BTreeSet<IpNet>,
    /// Clients may connect from unprivileged ports, as those behind NAT do.
    #[serde(default, skip_serializing_if = "is_default")]
    pub any_port: bool,
    /// The owner's host looks up each user's groups, because a call carries only 16.
    #[serde(default, skip_serializing_if = "is_default")]
    pub manage_gids: bool,
    /// The server offers NFS 4.2. It is stored, so that no mount fails over to an older gateway.
    #[serde(default, skip_serializing_if = "is_default")]
    pub nfs_4_2: bool,
}

impl ShareOptions {
    pub fn admits(&self, client: IpAddr) -> bool {
        let client = client.to_canonical();
        self.allow.iter().any(|network| network.contains(&client))
    }

    /// The narrowest entry that contains the client decides.
    pub fn may_write(&self, client: IpAddr) -> bool {
        let client = client.to_canonical();
        let containing = self.allow.iter().filter(|entry| entry.contains(&client));
        let narrowest = containing.max_by_key(|entry| entry.prefix_len());
        !self.read_only && narrowest.is_some_and(|entry| !self.allow_read_only.contains(entry))
    }

    pub(super) fn needed_level(&self) -> FeatureLevel {
        let Self {
            allow: _,
            trust_root: _,
            port: _,
            is_blank: _,
            checked_ip: _,
            read_only,
            allow_read_only,
            any_port,
            manage_gids,
            nfs_4_2,
        } = self;
        if *read_only || !allow_read_only.is_empty() || *any_port || *manage_gids || *nfs_4_2 {
            FeatureLevel::SHARE_SETTINGS
        } else {
            FeatureLevel::SHARES
        }
    }

    /// The settings that a user chooses for a new share, in words.
    pub(super) fn summary(&self) -> String {
        let describe = |entry: &IpNet| {
            if self.allow_read_only.contains(entry) {
                format!("{entry} read-only")
            } else {
                entry.to_string()
            }
        };
        let networks: Vec<_> = self.allow.iter().map(describe).collect();
        let root = if self.trust_root {
            "trusted"
        } else {
            "squashed"
        };
        let mut summary = format!("for [{}] with root {root}", networks.join(", "));
        for (is_set, words) in [
            (self.read_only, ", read-only"),
            (self.any_port, ", from any port"),
            (self.manage_gids, ", with the server's groups"),
        ] {
            if is_set {
                summary += words;
            }
        }
        summary
    }
}

/// A change of a share. The default changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareChange {
    /// Turns a closed volume into a share, or back. It keeps its contents.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_shared: Option<bool>,
    /// Networks to add to the list, or to make writable.
    #[serde(default, skip_serializing_if = "is_default")]
    pub allow: BTreeSet<IpNet>,
    /// Networks to remove from the list, which need not be on it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub revoke: BTreeSet<IpNet>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub trust_root: Option<bool>,
    /// This field and the following ones need feature level 7.
    #[serde(default, skip_serializing_if = "is_default")]
    pub read_only: Option<bool>,
    /// Networks to add to the list, or to make read-only. It overrides `allow`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub allow_read_only: BTreeSet<IpNet>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub any_port: Option<bool>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub manage_gids: Option<bool>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub nfs_4_2: Option<bool>,
}

impl ShareChange {
    pub fn needed_level(&self) -> FeatureLevel {
        let Self {
            is_shared: _,
            allow: _,
            revoke: _,
            trust_root: _,
            read_only,
            allow_read_only,
            any_port,
            manage_gids,
            nfs_4_2,
        } = self;
        let switches = [read_only, any_port, manage_gids, nfs_4_2];
        if switches.iter().any(|switch| switch.is_some()) || !allow_read_only.is_empty() {
            FeatureLevel::SHARE_SETTINGS
        } else if is_default(self) {
            FeatureLevel::BASE
        } else {
            FeatureLevel::SHARES
        }
    }

    pub(super) fn applied_to(&self, share: Option<&ShareOptions>) -> Option<ShareOptions> {
        if !self.is_shared.unwrap_or(share.is_some()) {
            return None;
        }
        let mut share = share.cloned().unwrap_or_default();
        share.allow.retain(|network| !self.revoke.contains(network));
        share.allow.extend(self.allow.union(&self.allow_read_only));
        share
            .allow_read_only
            .retain(|network| !self.revoke.contains(network) && !self.allow.contains(network));
        share.allow_read_only.extend(&self.allow_read_only);
        share.read_only = self.read_only.unwrap_or(share.read_only);
        share.any_port = self.any_port.unwrap_or(share.any_port);
        share.manage_gids = self.manage_gids.unwrap_or(share.manage_gids);
        share.nfs_4_2 = self.nfs_4_2.unwrap_or(share.nfs_4_2);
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
