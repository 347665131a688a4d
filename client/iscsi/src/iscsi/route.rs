//! Where a target is served: the portal group of a login, the addresses that discovery lists, and
//! redirects.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use proto_base::address;
use proto_cluster::cluster::{
    ClusterView, FLOATING_TAG, PortalRole, Protocol, VolumeInfo, VolumePortal,
};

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
    /// Another gateway serves the target, and logins are redirected to this TargetAddress.
    Elsewhere(String),
}

impl Route {
    /// The routes of all exported iSCSI volumes as `gateway` sees them, by target name.
    pub fn all(view: &ClusterView, gateway: &str) -> BTreeMap<String, Self> {
        let target_address = |portal: &VolumePortal| format!("{},{}", portal.address, portal.tag);
        let routes = view
            .volumes
            .iter()
            .filter(|volume| volume.protocol() == Protocol::Iscsi)
            .filter_map(|volume| {
                let mut portals = view.portals(volume);
                portals.retain(|portal| portal.role != PortalRole::Floating);
                let route = match portals.iter().find(|portal| portal.gateway == gateway) {
                    Some(own) => {
                        let own_ip =
                            address::split(&own.address).and_then(|(host, _)| host.parse().ok());
                        Self::Here {
                            tag: own.tag,
                            other: portals
                                .iter()
                                .find(|portal| portal.gateway != gateway)
                                .map(target_address),
                            floating: volume
                                .options
                                .failover
                                .floating_ip
                                .map(|ip| ip.addr())
                                .filter(|ip| Some(*ip) != own_ip),
                        }
                    }
                    None => Self::Elsewhere(target_address(successor(volume, &portals, gateway)?)),
                };
                Some((view.iqn(&volume.name), route))
            });
        routes.collect()
    }

    /// The floating address, if a connection to the address `local` came through it. A cloud
    /// translates floating addresses to `nat_addresses`.
    pub(super) fn floating_at(&self, local: IpAddr, nat_addresses: &[IpAddr]) -> Option<IpAddr> {
        let Self::Here { floating, .. } = self else {
            return None;
        };
        floating.filter(|floating| *floating == local || nat_addresses.contains(&local))
    }

    /// The portal group of a connection to the address `local`.
    pub(super) fn tag(&self, local: IpAddr, nat_addresses: &[IpAddr]) -> Option<u16> {
        let Self::Here { tag, .. } = self else {
            return None;
        };
        Some(if self.floating_at(local, nat_addresses).is_some() {
            FLOATING_TAG
        } else {
            *tag
        })
    }

    /// The TargetAddress to which a login at `local` is redirected. Gateways on different hosts can
    /// have the same loopback portal, and a redirect to that portal would return here without end.
    pub(super) fn redirect(&self, local: SocketAddr) -> Option<&str> {
        let Self::Elsewhere(address) = self else {
            return None;
        };
        let portal = address
            .split(',')
            .next()
            .and_then(|portal| portal.parse().ok());
        (portal != Some(local)).then_some(address)
    }
}

/// The portal for the hosts of a gateway that does not serve the volume. It is the owner's, except
/// that a partner which a live migration has replaced names its replacement. The migration's source
/// thereby keeps a path to each gateway.
fn successor<'a>(
    volume: &VolumeInfo,
    portals: &'a [VolumePortal],
    gateway: &str,
) -> Option<&'a VolumePortal> {
    let migration = volume.options.locality.migration.as_ref();
    migration
        .filter(|it| it.former_partner == gateway)
        .and_then(|it| portals.iter().find(|portal| portal.gateway == it.partner))
        .or(portals.first())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_is_not_redirected_to_the_portal_that_it_reached() {
        let route = Route::Elsewhere("127.0.0.1:3260,1".into());
        assert_eq!(route.redirect("127.0.0.1:3260".parse().unwrap()), None);
        assert_eq!(
            route.redirect("127.0.0.1:3261".parse().unwrap()),
            Some("127.0.0.1:3260,1")
        );
    }
}
