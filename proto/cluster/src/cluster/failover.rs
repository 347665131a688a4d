//! A volume's second gateway and its floating address.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

pub use ipnet::IpNet;
use proto_base::address;
use proto_base::id::Epoch;
use serde::{Deserialize, Serialize};

use super::{ClusterView, VolumeInfo, is_default};

/// The portal group tag of a floating address. The gateways have the tags 1 and 2.
pub const FLOATING_TAG: u16 = 3;
/// The initiator timeout of a volume that sets none.
pub const DEFAULT_INITIATOR_TIMEOUT_SECS: u32 = 9;
/// The initiator timeouts that a volume may set.
pub const INITIATOR_TIMEOUTS_SECS: RangeInclusive<u32> = 3..=120;

/// A volume's second gateway and its floating address. The first gateway is [`VolumeInfo::export`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverOptions {
    /// The gateway that forwards commands to the owner, and takes over if the owner is lost.
    #[serde(default, skip_serializing_if = "is_default")]
    pub partner: Option<String>,
    /// The owner has portal group tag 2 and the partner has tag 1, instead of the reverse.
    #[serde(default, skip_serializing_if = "is_default")]
    pub swapped: bool,
    /// The epoch that a take-over has named. The new owner may replace that session while its lease
    /// is valid.
    #[serde(default, skip_serializing_if = "is_default")]
    pub replaces: Option<Epoch>,
    /// See [`Self::initiator_timeout`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub initiator_timeout_secs: Option<u32>,
    /// An address that the owner holds.
    #[serde(default, skip_serializing_if = "is_default")]
    pub floating_ip: Option<IpNet>,
}

impl FailoverOptions {
    /// The owner's portal group tag.
    pub fn owner_tag(&self) -> u16 {
        1 + u16::from(self.swapped)
    }

    /// The partner's portal group tag.
    pub fn partner_tag(&self) -> u16 {
        2 - u16::from(self.swapped)
    }

    /// No command of an initiator starts once the initiator has been silent for this long. The
    /// initiator must take longer to give up a path.
    pub fn initiator_timeout(&self) -> Duration {
        Duration::from_secs(
            self.initiator_timeout_secs
                .unwrap_or(DEFAULT_INITIATOR_TIMEOUT_SECS)
                .into(),
        )
    }

    /// The options after `change`, with the same gateways.
    pub(super) fn changed(&self, change: &FailoverChange) -> Self {
        let FailoverChange {
            owner: _,
            partner: _,
            no_partner: _,
            initiator_timeout_secs,
            floating_ip,
            no_floating_ip,
        } = change;
        Self {
            partner: self.partner.clone(),
            swapped: self.swapped,
            replaces: self.replaces,
            initiator_timeout_secs: initiator_timeout_secs.or(self.initiator_timeout_secs),
            floating_ip: if *no_floating_ip {
                None
            } else {
                floating_ip.or(self.floating_ip)
            },
        }
    }
}

/// A change of [`FailoverOptions`]. The default changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailoverChange {
    /// Exports the volume on this gateway, in one step with a change of the partner.
    #[serde(skip_serializing_if = "is_default")]
    pub owner: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub partner: Option<String>,
    /// Drops the partner.
    #[serde(skip_serializing_if = "is_default")]
    pub no_partner: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub initiator_timeout_secs: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    pub floating_ip: Option<IpNet>,
    /// Drops the floating address.
    #[serde(skip_serializing_if = "is_default")]
    pub no_floating_ip: bool,
}

/// What a portal is to its volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum PortalRole {
    /// Active/optimised.
    Owner,
    /// Active/non-optimised.
    Partner,
    /// The floating address, which the owner holds.
    Floating,
}

/// An address at which initiators reach a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct VolumePortal {
    pub gateway: String,
    /// `host:port`.
    pub address: String,
    /// The portal group tag, which is also the relative target port id and the target port group
    /// id.
    pub tag: u16,
    pub role: PortalRole,
}

impl VolumeInfo {
    /// The second gateway, while the volume is exported.
    pub fn partner(&self) -> Option<&str> {
        if self.export.is_some() {
            self.options.failover.partner.as_deref()
        } else {
            None
        }
    }

    /// The gateways that initiators log in to: the owner, then the partner.
    pub fn gateways(&self) -> impl Iterator<Item = &str> {
        self.export.as_deref().into_iter().chain(self.partner())
    }

    /// Whether `gateway` is the owner or the partner.
    pub fn is_served_by(&self, gateway: &str) -> bool {
        self.gateways().any(|name| name == gateway)
    }

    /// The portal group tag of the owner or the partner. It stays the same for as long as the
    /// gateway is either.
    pub fn tag_of(&self, gateway: &str) -> Option<u16> {
        let tags = [
            self.options.failover.owner_tag(),
            self.options.failover.partner_tag(),
        ];
        self.gateways()
            .zip(tags)
            .find_map(|(name, tag)| (name == gateway).then_some(tag))
    }

    /// The target port groups in the order of their tags, each with whether it is active/optimised.
    pub fn port_groups(&self) -> Vec<(u16, bool)> {
        let failover = &self.options.failover;
        let mut groups = vec![(failover.owner_tag(), true)];
        groups.extend(
            failover
                .partner
                .as_ref()
                .map(|_| (failover.partner_tag(), false)),
        );
        groups.extend(failover.floating_ip.map(|_| (FLOATING_TAG, true)));
        groups.sort_unstable();
        groups
    }
}

impl ClusterView {
    /// The portals of a volume's protocol: the owner's, the partner's, then the floating one. Empty
    /// if the volume is not exported.
    pub fn portals(&self, volume: &VolumeInfo) -> Vec<VolumePortal> {
        let failover = &volume.options.failover;
        let portal = |name: Option<&str>, tag, role| {
            let gateway = self.gateway(name?)?;
            let address = gateway.portal_for(volume.protocol())?.to_owned();
            Some(VolumePortal {
                gateway: gateway.name.clone(),
                address,
                tag,
                role,
            })
        };
        let owner = portal(
            volume.export.as_deref(),
            failover.owner_tag(),
            PortalRole::Owner,
        );
        let partner = portal(
            volume.partner(),
            failover.partner_tag(),
            PortalRole::Partner,
        );
        let floating = owner
            .as_ref()
            .zip(failover.floating_ip)
            // A share's address leads to its NFS server.
            .filter(|_| volume.share().is_none())
            .and_then(|(owner, ip)| {
                let address =
                    SocketAddr::new(ip.addr(), address::split(&owner.address)?.1).to_string();
                Some(VolumePortal {
                    address,
                    tag: FLOATING_TAG,
                    role: PortalRole::Floating,
                    ..owner.clone()
                })
            });
        [owner, partner, floating].into_iter().flatten().collect()
    }
}
