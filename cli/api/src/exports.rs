//! A volume's export, and what a host needs to connect to it.

use proto_cluster::cluster;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use uuid::Uuid;

use crate::compatibility::Word;
use crate::values::Name;

/// How hosts reach a volume: over iSCSI or over NVMe/TCP.
#[derive(Clone, Copy, Deserialize, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    Iscsi,
    Nvme,
}

impl From<Protocol> for cluster::Protocol {
    fn from(protocol: Protocol) -> Self {
        match protocol {
            Protocol::Iscsi => Self::Iscsi,
            Protocol::Nvme => Self::Nvme,
        }
    }
}

impl From<cluster::Protocol> for Protocol {
    fn from(protocol: cluster::Protocol) -> Self {
        match protocol {
            cluster::Protocol::Iscsi => Self::Iscsi,
            cluster::Protocol::Nvme => Self::Nvme,
        }
    }
}

/// The gateways that are to serve a volume. A setting that is left out keeps its value.
#[derive(Default, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Export {
    /// For an unexported volume, the default is the running gateway with the fewest exports. A named gateway stays the
    /// owner until the names on the access list change.
    pub gateway: Option<Name>,
    /// True lets the cluster move the owner to its host again.
    pub auto_gateway: Option<bool>,
    /// True adds a partner gateway, which takes over if the first is lost. False removes it.
    pub ha: Option<bool>,
    /// Another protocol is refused while a host is connected. It drops the volume's reservations.
    pub protocol: Option<Protocol>,
    /// An address that the owner holds, as `ADDR/PREFIX`, for initiators without multipath. `none` drops it.
    pub floating_ip: Option<String>,
    /// Refuse or allow writes, before the volume is served.
    pub read_only: Option<bool>,
    /// Serve the volume although its last import did not finish.
    pub force: Option<bool>,
}

/// A host that is about to log in to a volume.
#[derive(Default, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Near {
    /// Its names and IP addresses. One of them must be the name or the address of its gateway, or the name of its node.
    #[schema(min_items = 1, max_items = 64)]
    pub host: Vec<String>,
    /// Its IQN or NQN.
    pub initiator: String,
    /// A running guest moves to this host from the volume's other host. Both must be on the access list.
    pub migrating: Option<bool>,
    /// A volume that moves gets a partner gateway, if it has none.
    pub ha: Option<bool>,
    /// The caller unlocks an encrypted volume on its new gateways.
    pub unlocks: Option<bool>,
}

/// What an initiator needs to log in to a volume. The volume is LUN 0, or namespace 1.
#[derive(Deserialize, Serialize, ToSchema)]
pub struct Connection {
    pub protocol: Protocol,
    /// The target's name while the protocol is `iscsi`.
    pub iqn: String,
    /// The subsystem's name, or null for iSCSI.
    pub nqn: Option<String>,
    /// The namespace's NGUID as 32 hexadecimal digits, or null for iSCSI.
    pub nguid: Option<String>,
    /// The portals of the protocol. Empty if the volume is not exported.
    pub portals: Vec<Portal>,
    /// The running gateways that could serve it to the same hosts. Empty if it should stay where it is: in a live restore,
    /// on a remote gateway, or with a floating address.
    #[serde(default)]
    #[schema(required)]
    pub possible_gateways: Vec<String>,
    /// The unit serial number (VPD page 80h).
    #[serde(serialize_with = "uuid::serde::simple::serialize")]
    #[schema(value_type = String)]
    pub serial: Uuid,
    /// The NAA designator as `scsi_id` prints it.
    #[serde(default)]
    #[schema(required)]
    pub wwid: String,
    /// Only the initiators on the access list may log in.
    #[serde(default)]
    #[schema(required)]
    pub restricted: bool,
    /// The URL for qemu and libiscsi, or null if no running gateway exports the volume over iSCSI.
    pub url: Option<String>,
    /// The command that connects a Linux host.
    #[serde(default)]
    #[schema(required)]
    pub command: String,
}

/// An address at which initiators reach a volume.
#[derive(Deserialize, Serialize, ToSchema)]
pub struct Portal {
    pub gateway: String,
    /// `HOST:PORT`.
    pub address: String,
    /// The portal group tag.
    pub tag: u16,
    /// `owner`, `partner` or `floating`.
    #[schema(value_type = String)]
    pub role: Word<PortalRole>,
    /// Whether its gateway is running. If no portal is up, export the volume again, which moves it.
    #[serde(default = "assume_up")]
    #[schema(required)]
    pub up: bool,
}

/// An earlier server does not say whether a portal is up, so a client must try the portal.
fn assume_up() -> bool {
    true
}

/// What a portal is to its volume.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum PortalRole {
    Owner,
    Partner,
    Floating,
}

impl From<cluster::PortalRole> for PortalRole {
    fn from(role: cluster::PortalRole) -> Self {
        match role {
            cluster::PortalRole::Owner => Self::Owner,
            cluster::PortalRole::Partner => Self::Partner,
            cluster::PortalRole::Floating => Self::Floating,
        }
    }
}
