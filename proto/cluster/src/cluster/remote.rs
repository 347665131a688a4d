//! Remote gateways, which accept no inbound connection and may be away for a long time.

use proto_base::limits::LEASE_MS;

use super::{ClusterView, GatewayInfo, VolumeSession};

/// The lease of a remote gateway's session. It outlasts the silence that its links tolerate.
pub const REMOTE_LEASE_MS: u64 = 15_000;

impl GatewayInfo {
    /// The control address of a remote gateway that listens for calls at a member:
    /// `GATEWAY@HOST:PORT`.
    pub fn address_via(gateway: &str, member: &str) -> String {
        format!("{gateway}@{member}")
    }

    /// Whether the gateway is reached through a member.
    pub fn is_remote(&self) -> bool {
        self.control_addr.contains('@')
    }
}

impl ClusterView {
    /// Whether a remote gateway has this name.
    pub fn is_remote(&self, gateway: &str) -> bool {
        self.gateway(gateway).is_some_and(GatewayInfo::is_remote)
    }
}

impl VolumeSession {
    /// The length of each lease of this session, for the leader, the gateway and the replicas alike
    /// (R3).
    pub fn lease_ms(&self) -> u64 {
        self.remote_lease_ms.map_or(LEASE_MS, u64::from)
    }

    /// Whether a remote gateway opened it. Such a gateway answers reads from its cache, where no
    /// replica can fence it. The next session therefore opens only after this one is closed or its
    /// lease has expired (R3).
    pub fn is_remote(&self) -> bool {
        self.remote_lease_ms.is_some()
    }
}
