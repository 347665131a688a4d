//! Which daemon reaches which, as the daemons' own probes have found.

use proto_base::id::NodeId;
use serde::{Deserialize, Serialize};

use crate::cluster::Principal;

/// A port on which a daemon listens for other daemons.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Port {
    /// The gRPC services of a member or a gateway.
    Control,
    /// A storage node's replica server.
    Data,
}

/// Why a link is unusable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum LinkFault {
    /// Connection attempts get no answer.
    Timeout,
    /// Connection attempts are reset.
    Refused,
    /// A router or a firewall rejects the packets, or the host has no route.
    NoRoute,
    /// The host name has no address.
    Unresolved,
    /// Connections open, but packets above `passes_bytes` vanish. Both hosts allow `mtu_bytes`.
    Mtu { passes_bytes: u32, mtu_bytes: u32 },
    /// A fault that only a later release knows.
    #[serde(other)]
    Other,
}

/// The connections that one daemon opens to one port of another daemon fail, although both run.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BrokenLink {
    pub from: Principal,
    pub to: Principal,
    pub port: Port,
    pub fault: LinkFault,
}

/// What the leader knows about the links. It proves faults only: a link that is not listed may be
/// untested.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Network {
    /// The daemons whose reports reach the leader, directly or through another member.
    pub reporting: Vec<Principal>,
    /// The broken links between those daemons.
    pub broken: Vec<BrokenLink>,
}

impl Network {
    /// Whether the connections of `from` to this port of `to` are known to fail.
    pub fn is_broken(&self, from: &Principal, to: &Principal, port: Port) -> bool {
        self.broken
            .iter()
            .any(|link| link.from == *from && link.to == *to && link.port == port)
    }

    /// The daemons that are known not to reach this port of a member.
    pub fn cut_off_from(&self, member: NodeId, port: Port) -> impl Iterator<Item = &Principal> {
        self.broken
            .iter()
            .filter(move |link| link.to.member_id() == Some(member) && link.port == port)
            .map(|link| &link.from)
    }
}
