//! Where a target is served: the portal group of a login, the addresses that discovery lists, and redirects.

use std::collections::BTreeMap;
use std::net::IpAddr;

use proto::cluster::{ClusterView, FLOATING_TAG, PortalRole, VolumePortal};
use proto::runtime::address;

/// One gateway's knowledge of a target's portals.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    Here {
        /// This gateway's portal group tag.
        tag: u16,
        /// The other gateway's TargetAddress.
        other: Option<String>,
        /// A connection to this local address belongs to the floating portal group.
        floating: Option<IpAddr>,
    },
    /// The owner's TargetAddress.
    Elsewhere(String),
}

impl Route {
    /// The routes of all exported volumes as `gateway` sees them, by target name.
    pub fn all(view: &ClusterView, gateway: &str) -> BTreeMap<String, Self> {
        let target_address = |portal: &VolumePortal| format!("{},{}", portal.address, portal.tag);
        let routes = view.volumes.iter().filter_map(|volume| {
            let mut portals = view.portals(volume);
            portals.retain(|portal| portal.role != PortalRole::Floating);
            let route = match portals.iter().find(|portal| portal.gateway == gateway) {
                Some(own) => {
                    let own_ip = address::split(&own.address).and_then(|(host, _)| host.parse().ok());
                    Self::Here {
                        tag: own.tag,
                        other: portals.iter().find(|portal| portal.gateway != gateway).map(target_address),
                        floating: volume
                            .options
                            .failover
                            .floating_ip
                            .map(|ip| ip.addr())
                            .filter(|ip| Some(*ip) != own_ip),
                    }
                }
                None => Self::Elsewhere(target_address(portals.first()?)),
            };
            Some((view.iqn(&volume.name), route))
        });
        routes.collect()
    }

    /// The portal group of a connection to the address `local`.
    pub(super) fn tag(&self, local: IpAddr) -> Option<u16> {
        match self {
            Self::Here { floating, .. } if *floating == Some(local) => Some(FLOATING_TAG),
            Self::Here { tag, .. } => Some(*tag),
            Self::Elsewhere(_) => None,
        }
    }
}
