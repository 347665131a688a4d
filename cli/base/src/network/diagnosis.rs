//! Explains broken links by the fewest causes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use proto_cluster::cluster::{Reason, ReasonCode};
use proto_cluster::network::{BrokenLink, LinkFault};

use super::Hosts;
use crate::status::list;

/// One host or one link at fault.
pub(crate) struct Cause<'a> {
    pub reason: Reason,
    /// The host, or the two ends of the link.
    pub hosts: Vec<&'a str>,
    pub links: Vec<&'a BrokenLink>,
}

/// A broken link with the names of its hosts.
struct Edge<'a> {
    from: &'a str,
    to: &'a str,
    addr: &'a str,
    link: &'a BrokenLink,
}

/// A host is at fault if it has broken links to several hosts. Otherwise the link is.
pub(crate) fn diagnose<'a>(
    hosts: &'a Hosts,
    faulty: impl IntoIterator<Item = &'a BrokenLink>,
) -> Vec<Cause<'a>> {
    let edges = faulty.into_iter().filter_map(|link| {
        Some(Edge {
            from: hosts.name_of(&link.from)?,
            to: hosts.name_of(&link.to)?,
            addr: &hosts.endpoint(&link.to, link.port)?.addr,
            link,
        })
    });
    let (narrow, others): (Vec<Edge>, Vec<Edge>) =
        edges.partition(|edge| matches!(edge.link.fault, LinkFault::Mtu { .. }));
    let (lossy, cut): (Vec<Edge>, Vec<Edge>) = others
        .into_iter()
        .partition(|edge| edge.link.fault == LinkFault::Lossy);
    let mut causes = Vec::new();
    for mut edges in [cut, narrow, lossy] {
        while let Some((host, peers)) = most_affected(&edges) {
            let own: Vec<Edge> = edges
                .extract_if(.., |edge| edge.from == host || edge.to == host)
                .collect();
            causes.push(Cause {
                reason: mtu_reason(host, &peers, &own)
                    .or_else(|| loss_reason(host, &peers, &own))
                    .unwrap_or_else(|| cut_reason(host, &peers, &own)),
                hosts: match peers[..] {
                    [peer] => vec![host, peer],
                    _ => vec![host],
                },
                links: own.iter().map(|edge| edge.link).collect(),
            });
        }
    }
    causes
}

/// The host with broken links to the most other hosts, and those hosts.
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

fn mtu_reason(host: &str, peers: &[&str], edges: &[Edge]) -> Option<Reason> {
    let sizes = edges.iter().filter_map(|edge| match edge.link.fault {
        LinkFault::Mtu {
            passes_bytes,
            mtu_bytes,
        } => Some((passes_bytes, mtu_bytes)),
        _ => None,
    });
    let (passes_bytes, mtu_bytes) = sizes.min()?;
    let place = drops(host, peers);
    let cause =
        format!("{place} packets above {passes_bytes} bytes, but the hosts' MTU is {mtu_bytes}");
    let next =
        format!("raise the MTU of the switches, or lower that of the hosts to {passes_bytes}");
    Some(Reason::new(ReasonCode::MtuMismatch, cause).with_next(next))
}

fn loss_reason(host: &str, peers: &[&str], edges: &[Edge]) -> Option<Reason> {
    if edges.first()?.link.fault != LinkFault::Lossy {
        return None;
    }
    let cause = format!("{} many packets, which slows I/O", drops(host, peers));
    let next =
        "check the cables, the load, and the error counters in `ip -s link` and the switches";
    Some(Reason::new(ReasonCode::PacketLoss, cause).with_next(next))
}

/// The subject and the verb of a sentence about dropped packets.
fn drops(host: &str, peers: &[&str]) -> String {
    match peers {
        [] => format!("{host} drops"),
        [peer] => format!("the link between {host} and {peer} drops"),
        _ => format!("the links of {host} to {} drop", list(peers)),
    }
}

fn cut_reason(host: &str, peers: &[&str], edges: &[Edge]) -> Reason {
    let (inbound, outbound): (Vec<&Edge>, Vec<&Edge>) =
        edges.iter().partition(|edge| edge.to == host);
    let directions = [inbound, outbound]
        .into_iter()
        .filter(|edges| !edges.is_empty());
    let clauses = directions.map(|edges| {
        format!(
            "{} cannot connect to {} at {} ({})",
            distinct(edges.iter().map(|edge| edge.from)),
            distinct(edges.iter().map(|edge| edge.to)),
            distinct(edges.iter().map(|edge| edge.addr)),
            distinct(edges.iter().map(|edge| fault_words(edge.link.fault))),
        )
    });
    let detail = clauses.collect::<Vec<_>>().join(", and ");
    match peers {
        [peer] => Reason::new(
            ReasonCode::LinkBroken,
            format!("the link between {host} and {peer} is broken: {detail}"),
        )
        .with_next("check the firewalls and routes of both hosts"),
        _ => Reason::new(
            ReasonCode::HostUnreachable,
            format!("{host} is cut off: {detail}"),
        )
        .with_next(format!("check the firewall and the routes of {host}")),
    }
}

fn distinct<'a>(words: impl Iterator<Item = &'a str>) -> String {
    list(&Vec::from_iter(BTreeSet::from_iter(words)))
}

pub(super) fn fault_words(fault: LinkFault) -> &'static str {
    match fault {
        LinkFault::Timeout => "timeout",
        LinkFault::Refused => "refused",
        LinkFault::NoRoute => "no-route",
        LinkFault::Unresolved => "unresolved",
        LinkFault::Mtu { .. } => "mtu",
        LinkFault::Lossy => "lossy",
        LinkFault::Slow => "slow",
        LinkFault::Other => "failed",
    }
}
