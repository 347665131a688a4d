//! Words the causes of faulty links.

use std::collections::BTreeSet;

use proto_cluster::cluster::{Reason, ReasonCode};
use proto_cluster::network::{BrokenLink, LinkFault};
use proto_placement::hosts::{Host, Hosts};
use proto_placement::verdict::{Edge, FaultClass, LinkCause, causes};

use crate::status::list;

/// One host or one link at fault.
pub(crate) struct Cause<'a> {
    pub reason: Reason,
    /// The host, or the two ends of the link.
    pub hosts: Vec<&'a str>,
    pub links: Vec<&'a BrokenLink>,
    /// No link is worse than the others, so the network may be meant that way.
    pub is_uniform: bool,
}

pub(crate) fn diagnose<'a>(
    hosts: &'a Hosts,
    faulty: impl IntoIterator<Item = &'a BrokenLink>,
) -> Vec<Cause<'a>> {
    let worded = causes(hosts, faulty).into_iter().map(|cause| Cause {
        reason: reason(hosts, &cause),
        hosts: cause.blamed(),
        links: cause.edges.iter().map(|edge| edge.link).collect(),
        is_uniform: cause.class == FaultClass::SlowEverywhere,
    });
    worded.collect()
}

fn reason(hosts: &Hosts, cause: &LinkCause) -> Reason {
    let names = cause.blamed();
    let blamed = hosts.list.iter().filter(|it| names.contains(&&*it.name));
    let places = distinct(blamed.map(Host::place));
    let is_slow = |edge: &Edge| edge.link.fault == LinkFault::Slow;
    match cause.class {
        FaultClass::Cut => cut_reason(hosts, cause, &places),
        FaultClass::Narrow => mtu_reason(cause),
        FaultClass::Impaired if cause.edges.iter().any(is_slow) => Reason::new(
            ReasonCode::LinkSlow,
            format!("{} too slow, which delays I/O", subject(cause, "is", "are")),
        )
        .with_next(format!(
            "check the link speed with `ethtool`, the cables and any rate limit of {places}"
        )),
        FaultClass::Impaired => Reason::new(
            ReasonCode::PacketLoss,
            format!("{} many packets, which slows I/O", subject(cause, "drops", "drop")),
        )
        .with_next(format!(
            "check the cables, the load, and the error counters in `ip -s link` on {places} and in the switches"
        )),
        FaultClass::SlowEverywhere => Reason::new(
            ReasonCode::LinkSlow,
            "every link between the hosts is slow, which delays I/O",
        )
        .with_next("check the speed of the switches, and the link speeds with `ethtool`"),
    }
}

fn mtu_reason(cause: &LinkCause) -> Reason {
    let sizes = cause.edges.iter().filter_map(|edge| match edge.link.fault {
        LinkFault::Mtu {
            passes_bytes,
            mtu_bytes,
        } => Some((passes_bytes, mtu_bytes)),
        _ => None,
    });
    let (passes_bytes, mtu_bytes) = sizes.min().unwrap_or_default();
    let drops = subject(cause, "drops", "drop");
    let cause =
        format!("{drops} packets above {passes_bytes} bytes, but the hosts' MTU is {mtu_bytes}");
    let next =
        format!("raise the MTU of the switches, or lower that of the hosts to {passes_bytes}");
    Reason::new(ReasonCode::MtuMismatch, cause).with_next(next)
}

/// The subject of a sentence about the links, and the verb that suits it.
fn subject(cause: &LinkCause, singular: &str, plural: &str) -> String {
    let host = cause.host;
    match &cause.peers[..] {
        [] => format!("{host} {singular}"),
        [peer] => format!("the link between {host} and {peer} {singular}"),
        peers => format!("the links of {host} to {} {plural}", list(peers)),
    }
}

fn cut_reason(hosts: &Hosts, cause: &LinkCause, places: &str) -> Reason {
    let host = cause.host;
    let (inbound, outbound): (Vec<&Edge>, Vec<&Edge>) =
        cause.edges.iter().partition(|edge| edge.to == host);
    let directions = [inbound, outbound]
        .into_iter()
        .filter(|edges| !edges.is_empty());
    let clauses = directions.map(|edges| {
        let ports = edges
            .iter()
            .filter_map(|edge| hosts.endpoint(&edge.link.to, edge.link.port));
        format!(
            "{} cannot connect to {} at {} ({})",
            distinct(edges.iter().map(|edge| edge.from)),
            distinct(edges.iter().map(|edge| edge.to)),
            distinct(ports.map(|port| port.addr.as_str())),
            distinct(edges.iter().map(|edge| fault_words(edge.link.fault))),
        )
    });
    let detail = clauses.collect::<Vec<_>>().join(", and ");
    match cause.peers[..] {
        [peer] => Reason::new(
            ReasonCode::LinkBroken,
            format!("the link between {host} and {peer} is broken: {detail}"),
        )
        .with_next(format!("check the firewalls and routes of {places}")),
        _ => Reason::new(
            ReasonCode::HostUnreachable,
            format!("{host} is cut off: {detail}"),
        )
        .with_next(format!("check the firewall and the routes of {places}")),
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
