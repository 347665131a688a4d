//! The verdict about each host's links. `status` shows it, and every choice of a gateway or a node
//! uses it. It says nothing about whether a daemon is up.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use proto_base::id::NodeId;
use proto_cluster::cluster::{ClusterView, MirrorInfo, Principal, Reach, VolumeInfo};
use proto_cluster::network::{BrokenLink, LinkFault, Network};

use crate::hosts::{Host, Hosts, gateway_host};

/// The state of a host's links, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// No fault is known.
    Sound,
    /// Its links work, but at least one is slow or loses packets.
    Slow,
    /// Its link to one other host is broken, and either end may be at fault.
    LinkBroken,
    /// Its links to several hosts are broken.
    CutOff,
}

/// The kinds of faults that are explained separately, worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultClass {
    /// Connections fail.
    Cut,
    /// Large packets vanish.
    Narrow,
    /// The link is slow or loses packets. Each of the two causes the other.
    Impaired,
    /// Every link among three or more hosts is slow, so none is worse than the others.
    SlowEverywhere,
}

impl FaultClass {
    fn of(fault: LinkFault) -> Self {
        match fault {
            LinkFault::Mtu { .. } => Self::Narrow,
            LinkFault::Lossy | LinkFault::Slow => Self::Impaired,
            _ => Self::Cut,
        }
    }
}

/// A faulty link with the names of its hosts.
pub struct Edge<'a> {
    pub from: &'a str,
    pub to: &'a str,
    pub link: &'a BrokenLink,
}

/// One host or one link at fault.
pub struct LinkCause<'a> {
    pub class: FaultClass,
    /// The host at fault, or one end of the link.
    pub host: &'a str,
    /// The other ends of its faulty links.
    pub peers: Vec<&'a str>,
    pub edges: Vec<Edge<'a>>,
}

impl<'a> LinkCause<'a> {
    /// The host, or the two ends of the link.
    pub fn blamed(&self) -> Vec<&'a str> {
        match self.peers[..] {
            [peer] => vec![self.host, peer],
            _ => vec![self.host],
        }
    }

    pub fn verdict(&self) -> Verdict {
        match (self.class, self.peers.len()) {
            (FaultClass::SlowEverywhere, _) => Verdict::Sound,
            (FaultClass::Impaired, _) => Verdict::Slow,
            (_, 1) => Verdict::LinkBroken,
            _ => Verdict::CutOff,
        }
    }

    fn explains(&self, edge: &Edge) -> bool {
        let is_an_end = |host: &&str| [edge.from, edge.to].contains(host);
        self.blamed().iter().all(is_an_end)
    }
}

/// Explains faulty links by the fewest causes. A host is at fault if it has faulty links to several
/// hosts. Otherwise the link is.
pub fn causes<'a>(
    hosts: &'a Hosts,
    faulty: impl IntoIterator<Item = &'a BrokenLink>,
) -> Vec<LinkCause<'a>> {
    let all = faulty.into_iter().filter_map(|link| {
        Some(Edge {
            from: hosts.name_of(&link.from)?,
            to: hosts.name_of(&link.to)?,
            link,
        })
    });
    let mut all: Vec<Edge> = all.collect();
    let mut causes: Vec<LinkCause> = Vec::new();
    for class in [FaultClass::Cut, FaultClass::Narrow, FaultClass::Impaired] {
        let mut edges: Vec<Edge> = all
            .extract_if(.., |edge| FaultClass::of(edge.link.fault) == class)
            .collect();
        if class == FaultClass::Impaired {
            // A link that is partly broken loses packets too.
            edges.retain(|edge| !causes.iter().any(|cause| cause.explains(edge)));
            causes.extend(slow_everywhere(hosts, &mut edges));
        }
        while let Some((host, peers)) = most_affected(&edges) {
            let own = edges.extract_if(.., |edge| edge.from == host || edge.to == host);
            causes.push(LinkCause {
                class,
                host,
                peers,
                edges: own.collect(),
            });
        }
    }
    causes
}

/// Takes the slow links out of `edges`, if there is no other kind of link.
fn slow_everywhere<'a>(hosts: &'a Hosts, edges: &mut Vec<Edge<'a>>) -> Option<LinkCause<'a>> {
    let is_slow = |edge: &Edge| edge.link.fault == LinkFault::Slow;
    let slow = edges.iter().filter(|edge| is_slow(edge));
    let pairs: BTreeSet<_> = slow
        .map(|edge| (edge.from.min(edge.to), edge.from.max(edge.to)))
        .collect();
    let ends = hosts.list.iter().filter(|host| host.moves_data());
    let names: Vec<&str> = ends.map(|host| host.name.as_str()).collect();
    if names.len() < 3 || 2 * pairs.len() < names.len() * (names.len() - 1) {
        return None;
    }
    Some(LinkCause {
        class: FaultClass::SlowEverywhere,
        host: names[0],
        peers: names[1..].to_vec(),
        edges: edges.extract_if(.., |edge| is_slow(edge)).collect(),
    })
}

/// The host with faulty links to the most other hosts, and those hosts.
fn most_affected<'a>(edges: &[Edge<'a>]) -> Option<(&'a str, Vec<&'a str>)> {
    let mut peers = BTreeMap::<&str, BTreeSet<&str>>::new();
    for edge in edges {
        peers.entry(edge.from).or_default();
        if edge.from != edge.to {
            peers.entry(edge.from).or_default().insert(edge.to);
            peers.entry(edge.to).or_default().insert(edge.from);
        }
    }
    let (host, peers) = peers
        .into_iter()
        .min_by_key(|(_, peers)| Reverse(peers.len()))?;
    Some((host, Vec::from_iter(peers)))
}

/// What speaks against each daemon's host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdicts {
    /// The daemons that are not on a sound host.
    links: BTreeMap<Principal, Verdict>,
    /// The gateways whose hosts are in maintenance or shut down.
    leaving: BTreeSet<String>,
}

/// Judges every host by the [`causes`] of the faulty links.
pub fn judge(view: &ClusterView, network: &Network) -> Verdicts {
    let mut verdicts = Verdicts::default();
    for gateway in &view.gateways {
        let daemon = Principal::Gateway(gateway.name.clone());
        if view.is_gateway_in_maintenance(gateway)
            || view.membership.shutting_down.contains(&daemon)
        {
            verdicts.leaving.insert(gateway.name.clone());
        }
    }
    if network.faulty().next().is_none() {
        return verdicts;
    }
    let hosts = Hosts::of(view);
    for cause in causes(&hosts, network.faulty()) {
        let names = cause.blamed();
        let blamed = || hosts.list.iter().filter(|it| names.contains(&&*it.name));
        // No data passes the link to a witness, and no replica needs a gateway's port.
        let is_witness_link = !blamed().all(Host::moves_data);
        let spares_members = cause.class == FaultClass::Cut
            && cause
                .edges
                .iter()
                .all(|it| it.link.to.member_id().is_none());
        for host in blamed().filter(|host| !(is_witness_link && host.moves_data())) {
            for daemon in host.daemons.iter().map(|it| &it.daemon) {
                if !(spares_members && daemon.member_id().is_some()) {
                    let verdict = verdicts
                        .links
                        .entry(daemon.clone())
                        .or_insert(Verdict::Sound);
                    *verdict = cause.verdict().max(*verdict);
                }
            }
        }
    }
    verdicts
}

impl Verdicts {
    /// The verdict about the daemon's host.
    pub fn of(&self, daemon: &Principal) -> Verdict {
        self.links.get(daemon).copied().unwrap_or(Verdict::Sound)
    }

    pub fn node(&self, id: NodeId) -> Verdict {
        self.of(&Principal::Node(id))
    }

    pub fn gateway(&self, name: &str) -> Verdict {
        self.of(&Principal::Gateway(name.to_owned()))
    }

    /// Whether the gateway's host is in maintenance or shuts down.
    pub fn is_leaving(&self, gateway: &str) -> bool {
        self.leaving.contains(gateway)
    }

    /// Keeps the best candidates, and never empties the list. Only a host that is cut off is worse
    /// than a host that is about to stop.
    pub fn keep_best_gateways(&self, names: &mut Vec<impl AsRef<str>>) {
        let rank = |name: &str| {
            let verdict = self.gateway(name);
            (verdict == Verdict::CutOff, self.is_leaving(name), verdict)
        };
        let best = names.iter().map(|it| rank(it.as_ref())).min();
        names.retain(|it| Some(rank(it.as_ref())) == best);
    }

    /// The proper subsets of `nodes` on which to try a new volume first, best first. Each has room
    /// to spread `replicas` over as many zones as all of `nodes` would.
    pub fn preferred_nodes(
        &self,
        view: &ClusterView,
        nodes: &[NodeId],
        replicas: usize,
    ) -> Vec<Vec<NodeId>> {
        let spread = |nodes: &[NodeId]| {
            let is_first = |at: &usize| {
                let mut earlier = nodes[..*at].iter();
                !earlier.any(|it| view.healing.share_zone(*it, nodes[*at]))
            };
            (0..nodes.len()).filter(is_first).take(replicas).count()
        };
        let mut sets = Vec::new();
        for uses_maintenance in [false, true] {
            for worst in [Verdict::Sound, Verdict::Slow, Verdict::LinkBroken] {
                let mut set = nodes.to_vec();
                set.retain(|it| self.node(*it) <= worst);
                set.retain(|it| uses_maintenance || !view.healing.maintenance.contains(it));
                if (replicas..nodes.len()).contains(&set.len())
                    && spread(&set) == spread(nodes)
                    && !sets.contains(&set)
                {
                    sets.push(set);
                }
            }
        }
        sets
    }
}

/// Whether a mirror with only so many replicas has lost most of them, or cannot write.
pub fn is_too_few(volume: &VolumeInfo, mirror: &MirrorInfo, replicas: usize) -> bool {
    replicas < volume.min_in_sync as usize || 2 * replicas < mirror.replicas.len()
}

/// Whether no other host can connect to the gateway. Portals are not probed, so the gateway's own
/// port stands for them.
fn is_gateway_unreachable(view: &ClusterView, network: &Network, gateway: &str) -> bool {
    let gateway = Principal::Gateway(gateway.to_owned());
    let inbound = || network.broken.iter().filter(|it| it.to == gateway);
    if inbound().next().is_none() {
        return false;
    }
    let hosts = Hosts::of(view);
    let failing: BTreeSet<&str> = inbound()
        .filter_map(|link| hosts.name_of(&link.from))
        .collect();
    let mut others: BTreeSet<&str> = network
        .reporting
        .iter()
        .filter_map(|daemon| hosts.name_of(daemon))
        .collect();
    others.retain(|host| Some(*host) != hosts.name_of(&gateway));
    // The fault of a single link may be at its other end.
    others.len() > 1 && others.is_subset(&failing)
}

/// Whether hosts that reach `owner` could not follow a volume to `gateway`.
pub fn strands_hosts(view: &ClusterView, network: &Network, owner: &str, gateway: &str) -> bool {
    // A loopback portal serves only its own host.
    let serves_others = view
        .gateway(gateway)
        .is_some_and(|it| it.reach() == Reach::Network);
    serves_others
        && is_gateway_unreachable(view, network, gateway)
        && !is_gateway_unreachable(view, network, owner)
}

/// How a hand-over would leave a volume worse off. The strings are the names of hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandOverRisk {
    /// Initiators could not follow the volume.
    Unreachable { host: String },
    /// The gateway would have too few replicas.
    LacksReplicas { host: String, nodes: Vec<String> },
}

impl HandOverRisk {
    /// The host of the gateway.
    pub fn host(&self) -> &str {
        let (Self::Unreachable { host } | Self::LacksReplicas { host, .. }) = self;
        host
    }
}

impl fmt::Display for HandOverRisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable { host } => write!(f, "no other host can connect to {host}"),
            Self::LacksReplicas { host, nodes } => {
                let nodes = nodes.join(" and ");
                write!(f, "{host} cannot reach the volume's data on {nodes}")
            }
        }
    }
}

/// Why a hand-over of `volume` to `gateway` would make things worse, if it would. Any gateway is
/// better than an owner that has stopped reporting.
pub fn hand_over_risk(
    view: &ClusterView,
    network: &Network,
    volume: &VolumeInfo,
    gateway: &str,
) -> Option<HandOverRisk> {
    let owner = volume.export.as_deref().filter(|it| *it != gateway)?;
    let owner_daemon = Principal::Gateway(owner.to_owned());
    if network.broken.is_empty() || !network.reporting.contains(&owner_daemon) {
        return None;
    }
    let host = gateway_host(view, gateway).to_owned();
    if strands_hosts(view, network, owner, gateway) {
        return Some(HandOverRisk::Unreachable { host });
    }
    let lost_nodes = volume.mirrors.iter().find_map(|mirror| {
        let in_sync = || mirror.replicas.iter().filter(|it| mirror.is_in_sync(it.id));
        let lost_by = |gateway| {
            let nodes = in_sync().map(|it| it.node);
            let lost = nodes.filter(|node| network.data_fault(gateway, *node).is_some());
            lost.collect::<Vec<NodeId>>()
        };
        let lost = lost_by(gateway);
        let is_worse = lost.len() > lost_by(owner).len()
            && is_too_few(volume, mirror, in_sync().count() - lost.len());
        is_worse.then_some(lost)
    })?;
    let nodes = lost_nodes
        .into_iter()
        .filter_map(|node| Some(view.member(node)?.name.clone()))
        .collect();
    Some(HandOverRisk::LacksReplicas { host, nodes })
}

#[cfg(test)]
mod tests;
