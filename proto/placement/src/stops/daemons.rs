//! The daemons that stop together, because they share a host or a zone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use proto_base::id::NodeId;
use proto_cluster::cluster::{ClusterStatus, ClusterView, GatewayInfo, Member, Role, address_host};

/// A set of members and gateways.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Daemons {
    pub members: BTreeSet<NodeId>,
    pub gateways: BTreeSet<String>,
}

impl Daemons {
    /// One member, without the other daemons of its host.
    pub fn member(id: NodeId) -> Self {
        Self {
            members: [id].into(),
            gateways: BTreeSet::new(),
        }
    }

    /// One gateway, without the other daemons of its host.
    pub fn gateway(name: &str) -> Self {
        Self {
            members: BTreeSet::new(),
            gateways: [name.to_owned()].into(),
        }
    }

    /// These members, and every other daemon on their hosts.
    pub fn on_hosts_of(view: &ClusterView, members: impl IntoIterator<Item = NodeId>) -> Self {
        let mut all = Self::default();
        for member in members.into_iter().filter_map(|id| view.member(id)) {
            all.members.insert(member.id);
            if is_development_address(view, address(member)) {
                continue;
            }
            let is_beside = |other: &&Member| view.host_of(other) == view.host_of(member);
            for other in view.members.iter().filter(is_beside) {
                all.members.insert(other.id);
                all.gateways.extend(gateways_at(view, address(other)));
            }
        }
        all
    }

    /// The gateway, and every other daemon on its host.
    pub fn on_host_of_gateway(view: &ClusterView, name: &str) -> Self {
        let mut all = Self::gateway(name);
        let host = view.gateway(name).and_then(GatewayInfo::host);
        if let Some(host) = host.filter(|host| !is_development_address(view, host)) {
            let beside = view.members.iter().filter(|it| address(it) == host);
            all.merge(Self::on_hosts_of(view, beside.map(|it| it.id)));
            all.gateways.extend(gateways_at(view, host));
        }
        all
    }

    pub fn merge(&mut self, other: Self) {
        self.members.extend(other.members);
        self.gateways.extend(other.gateways);
    }
}

/// The daemons of each zone. A member's host without a zone counts as a zone of its own. The map is
/// empty if no daemon has a zone.
pub fn zones(status: &ClusterStatus) -> BTreeMap<&str, Daemons> {
    let view = &status.view;
    let named = view.membership.zones_of(&view.members, &view.healing.zones);
    let mut zones = BTreeMap::<&str, Daemons>::new();
    if named.is_empty() && view.healing.gateway_zones.is_empty() {
        return zones;
    }
    for member in &view.members {
        let zone = named.get(&member.id).copied();
        let daemons = zones.entry(zone.unwrap_or(view.host_of(member)));
        daemons.or_default().members.insert(member.id);
    }
    for (gateway, zone) in gateway_zones(status) {
        let daemons = zones.entry(zone).or_default();
        daemons.gateways.insert(gateway.to_owned());
    }
    zones
}

/// The zone of each gateway that has one: the zone in its configuration, or else that of a member on
/// its host. The map is empty if no daemon has a zone.
pub fn gateway_zones(status: &ClusterStatus) -> BTreeMap<&str, &str> {
    let view = &status.view;
    let named = view.membership.zones_of(&view.members, &view.healing.zones);
    let mut zones = BTreeMap::new();
    if named.is_empty() && view.healing.gateway_zones.is_empty() {
        return zones;
    }
    for gateway in &view.gateways {
        let host = gateway
            .host()
            .filter(|it| !is_development_address(view, it));
        let beside = view.members.iter().find(|it| Some(address(it)) == host);
        if let Some(zone) = view.healing.gateway_zones.get(&gateway.name) {
            zones.insert(gateway.name.as_str(), zone.as_str());
        } else if let Some(member) = beside {
            let zone = named.get(&member.id).copied();
            zones.insert(gateway.name.as_str(), zone.unwrap_or(view.host_of(member)));
        }
    }
    zones
}

fn address(member: &Member) -> &str {
    address_host(&member.control_addr)
}

fn gateways_at<'a>(view: &'a ClusterView, host: &'a str) -> impl Iterator<Item = String> {
    let here = view
        .gateways
        .iter()
        .filter(move |it| it.host() == Some(host));
    here.map(|gateway| gateway.name.clone())
}

/// Whether each process at this address stands for a host. That holds for several storage nodes on
/// one loopback address, and for several members that are the whole cluster.
fn is_development_address(view: &ClusterView, host: &str) -> bool {
    let here = || view.members.iter().filter(|it| address(it) == host);
    let is_loopback = host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    let is_whole_cluster = view.members.len() > 1 && here().count() == view.members.len();
    is_whole_cluster || is_loopback && here().filter(|it| it.role == Role::Node).count() > 1
}
