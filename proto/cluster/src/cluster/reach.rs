//! Which initiators can reach a gateway's portal, and the choice of gateways that follows from it.
//!
//! A loopback portal serves only its gateway's host, and the host part of a gateway's control
//! address identifies that host. Any other portal counts as reachable from every host: the metadata
//! knows nothing of routes and firewalls.

use std::net::IpAddr;

use super::{ClusterView, GatewayInfo, IpNet, VolumeInfo, address_host};

/// The initiators that can log in at a portal, or at every portal of a volume.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach<'a> {
    /// Initiators on any host.
    Network,
    /// Only initiators on this gateway's host.
    HostOf(&'a GatewayInfo),
}

/// Why no initiator can use all portals of a volume.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unreachable {
    #[error(
        "no initiator can reach both {owner} and {partner}: they are on different hosts, and have loopback portals"
    )]
    SeparateHosts { owner: String, partner: String },
    #[error(
        "{gateway} cannot take the floating address {address}, because its portal is on loopback"
    )]
    LoopbackPortal { gateway: String, address: IpAddr },
    #[error(
        "the floating address {address} is on loopback, so it cannot move between the hosts of {owner} and {partner}"
    )]
    LoopbackFloating {
        owner: String,
        partner: String,
        address: IpAddr,
    },
}

impl Unreachable {
    /// The operator's next step.
    pub fn remedy(&self) -> String {
        match self {
            Self::SeparateHosts {
                partner: gateway, ..
            }
            | Self::LoopbackPortal { gateway, .. } => {
                format!(
                    "give {gateway} a network portal: run `cluster set-portal ADDRESS` on its host"
                )
            }
            Self::LoopbackFloating { .. } => {
                "choose an unused address on the gateways' network".into()
            }
        }
    }
}

/// Whether a host name or an IP address always means the host that uses it (RFC 6761 §6.3).
fn is_loopback(host: &str) -> bool {
    match host.parse::<IpAddr>() {
        Ok(ip) => ip.to_canonical().is_loopback(),
        Err(_) => host
            .trim_end_matches('.')
            .rsplit('.')
            .next()
            .is_some_and(|top| top.eq_ignore_ascii_case("localhost")),
    }
}

#[doc(hidden)]
impl GatewayInfo {
    /// The host part of the control address. A remote gateway has no address of its own.
    pub fn host(&self) -> Option<&str> {
        (!self.is_remote()).then(|| address_host(&self.control_addr))
    }

    /// The initiators that can log in at the portal.
    pub fn reach(&self) -> Reach<'_> {
        if self.is_remote() || is_loopback(address_host(&self.portal)) {
            Reach::HostOf(self)
        } else {
            Reach::Network
        }
    }

    /// A gateway with a loopback control address can share a volume only within its host, so that
    /// host is assumed.
    fn shares_host_with(&self, other: &Self) -> bool {
        let hosts = self.host().zip(other.host());
        hosts.is_some_and(|(a, b)| a.eq_ignore_ascii_case(b) || is_loopback(a) || is_loopback(b))
    }
}

impl<'a> Reach<'a> {
    /// The initiators that can log in at every portal of a volume with these gateways and this
    /// floating address.
    ///
    /// # Errors
    /// If there are none.
    pub fn of(
        owner: &'a GatewayInfo,
        partner: Option<&'a GatewayInfo>,
        floating: Option<IpNet>,
    ) -> Result<Self, Unreachable> {
        let distant = partner.filter(|partner| !owner.shares_host_with(partner));
        let names = distant.map(|partner| (owner.name.clone(), partner.name.clone()));
        let mut confined = [Some(owner), partner]
            .into_iter()
            .flatten()
            .filter(|it| it.reach() != Self::Network);
        match (floating.map(|net| net.addr()), confined.next(), names) {
            (_, _, Some((owner, partner))) if confined.next().is_some() => {
                Err(Unreachable::SeparateHosts { owner, partner })
            }
            (Some(address), _, Some((owner, partner))) if address.is_loopback() => {
                Err(Unreachable::LoopbackFloating {
                    owner,
                    partner,
                    address,
                })
            }
            (Some(address), _, None) if address.is_loopback() => Ok(Self::HostOf(owner)),
            (Some(address), Some(gateway), _) => Err(Unreachable::LoopbackPortal {
                gateway: gateway.name.clone(),
                address,
            }),
            (_, confined, _) => Ok(confined.map_or(Self::Network, Self::HostOf)),
        }
    }

    /// Whether an initiator on the caller's host can log in. `is_here` says whether a gateway runs
    /// on that host.
    pub fn includes(self, is_here: impl Fn(&GatewayInfo) -> bool) -> bool {
        match self {
            Self::Network => true,
            Self::HostOf(gateway) => is_here(gateway),
        }
    }
}

/// What the caller knows when it chooses a volume's gateways. A remote gateway is never chosen.
#[doc(hidden)]
#[derive(Clone, Copy)]
pub struct GatewayChoice<'a> {
    pub view: &'a ClusterView,
    /// The names of the running gateways.
    pub up: &'a [&'a str],
    /// The names of the gateways on the caller's host.
    pub here: &'a [&'a str],
    /// The volume's floating address.
    pub floating: Option<IpNet>,
}

impl<'a> GatewayChoice<'a> {
    /// The best owner: a gateway that the caller's host can reach, and then the one with the fewest
    /// exports. `None` if no gateway is up. If no gateway is usable with the floating address,
    /// [`Reach::of`] refuses the result.
    pub fn owner(self) -> Option<&'a GatewayInfo> {
        let exports = |name: &str| {
            self.view
                .volumes
                .iter()
                .filter(|it| it.export.as_deref() == Some(name))
                .count()
        };
        self.candidates()
            .min_by_key(|it| (self.distance(it, None), exports(&it.name), &it.name))
    }

    /// The best second gateway for `owner`. `None` if no other gateway is up. If no pair is usable,
    /// [`Reach::of`] refuses the result. In order of importance:
    ///
    /// 1. The caller's host can reach both portals, or at least some host can.
    /// 2. The partner shuts out no initiator that can reach the owner.
    /// 3. It is on another host.
    /// 4. It serves the fewest volumes.
    pub fn partner(self, owner: &GatewayInfo) -> Option<&'a GatewayInfo> {
        let served = |name: &str| {
            self.view
                .volumes
                .iter()
                .filter(|it| it.is_served_by(name))
                .count()
        };
        self.candidates()
            .filter(|it| it.name != owner.name)
            .min_by_key(|it| {
                let narrows = owner.reach() == Reach::Network && it.reach() != Reach::Network;
                (
                    self.distance(owner, Some(it)),
                    narrows,
                    it.host() == owner.host(),
                    served(&it.name),
                    &it.name,
                )
            })
    }

    fn candidates(self) -> impl Iterator<Item = &'a GatewayInfo> {
        self.view
            .gateways
            .iter()
            .filter(move |it| !it.is_remote() && self.up.contains(&it.name.as_str()))
    }

    fn distance(self, owner: &GatewayInfo, partner: Option<&GatewayInfo>) -> Distance {
        match Reach::of(owner, partner, self.floating) {
            Ok(reach) if reach.includes(|it| self.here.contains(&it.name.as_str())) => {
                Distance::Reachable
            }
            Ok(_) => Distance::OtherHostOnly,
            Err(_) => Distance::Unusable,
        }
    }
}

/// How a set of portals looks from the caller's host, best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Distance {
    Reachable,
    OtherHostOnly,
    Unusable,
}

impl ClusterView {
    /// The initiators that can log in at every portal of `volume`. `None` if it is not exported.
    #[doc(hidden)]
    pub fn reach(&self, volume: &VolumeInfo) -> Option<Result<Reach<'_>, Unreachable>> {
        let owner = self.gateway(volume.export.as_deref()?)?;
        let partner = volume.partner().and_then(|name| self.gateway(name));
        Some(Reach::of(
            owner,
            partner,
            volume.options.failover.floating_ip,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `a` and `a2` share a host, and so do the `dev` gateways. `n1` and `n2` have network portals.
    fn view() -> ClusterView {
        let gateways = [
            ("a", "10.0.0.1:7410", "127.0.0.1:3260"),
            ("a2", "10.0.0.1:7430", "[::1]:3280"),
            ("b", "10.0.0.2:7410", "localhost:3260"),
            ("dev1", "127.0.0.1:7410", "127.0.0.1:3260"),
            ("dev2", "127.0.0.2:7411", "127.0.0.1:3261"),
            ("far", "far@10.0.0.9:7400", "127.0.0.1:3260"),
            ("n1", "10.0.0.3:7410", "10.0.0.3:3260"),
            ("n2", "10.0.0.4:7410", "nat.example.com:3260"),
        ];
        let gateway = |(name, control, portal): (&str, &str, &str)| GatewayInfo {
            name: name.into(),
            control_addr: control.into(),
            portal: portal.into(),
            nvme_portal: None,
        };
        ClusterView {
            gateways: gateways.map(gateway).into(),
            ..Default::default()
        }
    }

    #[test]
    fn a_volume_is_reachable_by_the_initiators_that_reach_all_its_portals() {
        let view = view();
        for (owner, partner, floating, expected) in [
            ("n1", "", "", "network"),
            ("n1", "n2", "10.0.0.50/24", "network"),
            ("a", "", "", "a"),
            ("far", "", "", "far"),
            ("a", "a2", "", "a"),
            ("dev1", "dev2", "", "dev1"),
            ("dev1", "dev2", "127.0.0.50/8", "dev1"),
            ("a", "n1", "", "a"),
            ("n1", "b", "", "b"),
            ("n1", "", "127.0.0.50/8", "n1"),
            ("a", "b", "", "separate hosts"),
            ("a", "b", "10.0.0.50/24", "separate hosts"),
            ("a", "", "10.0.0.50/24", "loopback portal of a"),
            ("n1", "b", "10.0.0.50/24", "loopback portal of b"),
            ("n1", "n2", "127.0.0.50/8", "loopback floating"),
        ] {
            let found = match Reach::of(
                view.gateway(owner).unwrap(),
                view.gateway(partner),
                floating.parse().ok(),
            ) {
                Ok(Reach::Network) => "network".into(),
                Ok(Reach::HostOf(gateway)) => gateway.name.clone(),
                Err(Unreachable::SeparateHosts { .. }) => "separate hosts".into(),
                Err(Unreachable::LoopbackPortal { gateway, .. }) => {
                    format!("loopback portal of {gateway}")
                }
                Err(Unreachable::LoopbackFloating { .. }) => "loopback floating".into(),
            };
            assert_eq!(found, expected, "{owner} {partner} {floating}");
        }
    }

    #[test]
    fn gateways_are_chosen_by_what_the_caller_can_reach() {
        let view = view();
        for (up, here, floating, owner, partner) in [
            ("a b", "b", "", "b", "a"),
            ("a a2 b", "a a2", "", "a", "a2"),
            ("a a2 b n1", "a a2", "", "a", "n1"),
            ("a b n1", "b", "", "b", "n1"),
            ("a n1 n2", "", "", "n1", "n2"),
            ("a b n2", "b", "10.0.0.50/24", "n2", "a"),
            ("a n1 n2", "a", "10.0.0.50/24", "n1", "n2"),
            ("dev1 dev2", "dev1 dev2", "", "dev1", "dev2"),
            // A command on a storage node can still export a volume for a client.
            ("b far", "", "", "b", ""),
        ] {
            let up: Vec<_> = up.split(' ').collect();
            let here: Vec<_> = here.split(' ').collect();
            let choice = GatewayChoice {
                view: &view,
                up: &up,
                here: &here,
                floating: floating.parse().ok(),
            };
            let chosen = choice.owner().unwrap();
            let second = choice.partner(chosen).map_or("", |it| &it.name);
            assert_eq!(
                (chosen.name.as_str(), second),
                (owner, partner),
                "{up:?} from {here:?}"
            );
        }
    }
}
