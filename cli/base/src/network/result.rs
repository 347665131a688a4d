//! Assembles the daemons' answers into the result of a check, without I/O.

use std::time::Duration;

use proto_cluster::cluster::{ClusterStatus, ClusterView, Principal, Reason, ReasonCode};
use proto_cluster::network::{BrokenLink, Endpoint, LinkFault, Measurement, Port};
use proto_cluster::wall_clock::MAX_CLOCK_SKEW_MS;
use serde::Serialize;
use utoipa::ToSchema;

use super::bandwidth::{Laggard, laggards, rate_words};
use super::diagnosis::{Cause, fault_words};
use super::{Hosts, diagnose};
use crate::render;
use crate::status::{daemon_name, list};

/// TCP repeats a lost connection request after this long.
const RETRANSMISSION_US: u64 = 1_000_000;
pub(super) const OK: &str = "ok";
pub(super) const UNKNOWN: &str = "unknown";

/// The state of the links between all hosts.
#[derive(Serialize, ToSchema)]
pub struct NetworkCheck {
    /// Every link was tested, and there is no finding.
    pub ok: bool,
    /// No quorum has confirmed the list of hosts.
    pub stale: bool,
    pub hosts: Vec<CheckedHost>,
    pub links: Vec<CheckedLink>,
    pub findings: Vec<NetworkFinding>,
    /// Oddities that break no link, such as different MTUs.
    pub notes: Vec<String>,
}

#[derive(Serialize, ToSchema)]
pub struct CheckedHost {
    pub name: String,
    pub daemons: Vec<String>,
    /// How far its clock is ahead of that of the host that ran the check.
    pub clock_ahead_ms: Option<i64>,
}

/// The connections from one daemon to one port of another.
#[derive(Serialize, ToSchema)]
pub struct CheckedLink {
    /// The host that connects.
    pub from: String,
    pub to: String,
    pub from_daemon: String,
    pub to_daemon: String,
    /// `control` or `data`.
    #[schema(value_type = String)]
    pub port: Port,
    pub address: String,
    /// `ok`, `timeout`, `refused`, `no-route`, `unresolved`, `mtu`, `failed` or `unknown`.
    pub state: &'static str,
    pub round_trip_us: Option<u64>,
    /// The largest IP packet that arrived.
    pub packet_bytes: Option<u32>,
    /// Measured on request, for one link of each pair of hosts.
    pub bytes_per_second: Option<u64>,
}

#[derive(Serialize, ToSchema)]
pub struct NetworkFinding {
    #[schema(value_type = String)]
    pub code: ReasonCode,
    pub cause: String,
    pub next: Option<String>,
}

/// What one daemon has answered.
pub(super) struct Answer {
    pub from: Principal,
    pub clock_ahead_ms: Option<i64>,
    pub measurements: Vec<Measurement>,
    /// Why something is missing.
    pub error: Option<String>,
}

pub(super) fn broken_links(from: &Principal, measurements: &[Measurement]) -> Vec<BrokenLink> {
    let broken = measurements.iter().filter_map(|it| {
        Some(BrokenLink {
            fault: it.fault?,
            from: from.clone(),
            to: it.to.daemon.clone(),
            port: it.to.port,
        })
    });
    broken.collect()
}

pub(super) fn summarise(status: &ClusterStatus, hosts: &Hosts, answers: &[Answer]) -> NetworkCheck {
    let view = &status.view;
    let mut links = Vec::new();
    let mut broken = Vec::new();
    let mut reasons = Vec::new();
    for answer in answers {
        let own = links_of(view, hosts, answer);
        if is_stopped(answer, answers) {
            let name = daemon_name(view, &answer.from);
            let cause = format!("{name} is probably stopped: it refuses every connection");
            let next = "start it; if it is running, check the firewall of its host";
            reasons.push(Reason::new(ReasonCode::Unanswered, cause).with_next(next));
        } else {
            reasons.extend(gap(view, answer, &own));
        }
        broken.extend(broken_links(&answer.from, &answer.measurements));
        links.extend(own);
    }
    for stopped in answers.iter().filter(|it| is_stopped(it, answers)) {
        broken.retain(|link: &BrokenLink| link.to != stopped.from);
    }
    // One probe cannot tell a lossy or slow link, so those findings come from the continuous ones.
    broken.extend_from_slice(&status.network.lossy);
    broken.extend_from_slice(&status.network.slow);
    let laggards = laggards(answers);
    let slow = laggards.iter().filter(|it| it.is_fault());
    broken.extend(slow.map(|it| it.link.clone()));
    let mut notes = notes(&links);
    notes.extend(laggards.first().and_then(|it| bandwidth_note(hosts, it)));
    for Cause {
        mut reason,
        links,
        is_uniform,
        ..
    } in diagnose(hosts, &broken)
    {
        if is_uniform {
            notes.push(reason.cause);
            continue;
        }
        let is_silent = |it: &Answer| it.clock_ahead_ms.is_none();
        let to_silent =
            |link: &&BrokenLink| answers.iter().any(|it| it.from == link.to && is_silent(it));
        if reason.code != ReasonCode::MtuMismatch && links.iter().all(to_silent) {
            reason.next = reason
                .next
                .map(|next| format!("start the daemons that are stopped, or {next}"));
        }
        reasons.push(reason);
    }
    let checked = hosts.list.iter().map(|host| CheckedHost {
        name: host.name.clone(),
        daemons: host
            .daemons
            .iter()
            .map(|it| daemon_name(view, &it.daemon))
            .collect(),
        clock_ahead_ms: answers
            .iter()
            .filter(|it| hosts.name_of(&it.from) == Some(&host.name))
            .find_map(|it| it.clock_ahead_ms),
    });
    let hosts: Vec<CheckedHost> = checked.collect();
    reasons.extend(clock_skew(&hosts));
    NetworkCheck {
        // A member that has not received the metadata yet lists no host.
        ok: reasons.is_empty() && !hosts.is_empty(),
        stale: status.stale,
        notes,
        hosts,
        links,
        findings: reasons
            .into_iter()
            .map(|Reason { code, cause, next }| NetworkFinding { code, cause, next })
            .collect(),
    }
}

/// Whether a daemon has not answered the command, and has refused all probes.
fn is_stopped(daemon: &Answer, answers: &[Answer]) -> bool {
    let all = answers.iter().flat_map(|it| &it.measurements);
    let mut probes = all.filter(|it| it.to.daemon == daemon.from).peekable();
    daemon.clock_ahead_ms.is_none()
        && probes.peek().is_some()
        && probes.all(|it| it.fault == Some(LinkFault::Refused))
}

fn notes(links: &[CheckedLink]) -> Vec<String> {
    let working = || links.iter().filter(|it| it.state == OK && it.from != it.to);
    let data = || working().filter(|it| it.port == Port::Data);
    let mut notes = Vec::new();
    if let Some(narrowest) = data().min_by_key(|it| it.packet_bytes)
        && let Some(least) = narrowest.packet_bytes
        && let Some(most) = data().filter_map(|it| it.packet_bytes).max()
        && least < most
    {
        let CheckedLink { from, to, .. } = narrowest;
        notes.push(format!("the MTUs differ: {from} sends {to} packets of {least} bytes, and other data links carry {most}"));
    }
    if let Some(slow) = working().find(|it| it.round_trip_us >= Some(RETRANSMISSION_US)) {
        let CheckedLink { from, to, .. } = slow;
        notes.push(format!(
            "{from} took over a second to connect to {to}, so that link may be losing packets"
        ));
    }
    notes
}

fn bandwidth_note(hosts: &Hosts, slowest: &Laggard) -> Option<String> {
    Some(format!(
        "{} sends {} only {}, and the fastest link carries {}",
        hosts.name_of(&slowest.link.from)?,
        hosts.name_of(&slowest.link.to)?,
        rate_words(slowest.bytes_per_second),
        rate_words(slowest.best_bytes_per_second),
    ))
}

fn links_of(view: &ClusterView, hosts: &Hosts, answer: &Answer) -> Vec<CheckedLink> {
    let links = Endpoint::probed_by(view, &answer.from)
        .into_iter()
        .map(|to| {
            let found = answer.measurements.iter().find(|it| it.to == to);
            CheckedLink {
                from: hosts.name_of(&answer.from).unwrap_or_default().to_owned(),
                to: hosts.name_of(&to.daemon).unwrap_or_default().to_owned(),
                from_daemon: daemon_name(view, &answer.from),
                to_daemon: daemon_name(view, &to.daemon),
                port: to.port,
                address: to.addr,
                state: found.map_or(UNKNOWN, |it| it.fault.map_or(OK, fault_words)),
                round_trip_us: found.and_then(|it| it.round_trip_us),
                packet_bytes: found.and_then(|it| it.packet_bytes),
                bytes_per_second: found.and_then(|it| it.bytes_per_second),
            }
        });
    links.collect()
}

/// Why a daemon has not tested all its links.
fn gap(view: &ClusterView, answer: &Answer, links: &[CheckedLink]) -> Option<Reason> {
    let name = daemon_name(view, &answer.from);
    let untested = links.iter().filter(|link| link.state == UNKNOWN);
    let untested: Vec<&str> = untested.map(|link| link.address.as_str()).collect();
    let (why, next) = match &answer.error {
        Some(why) => (
            why.clone(),
            "if it is running, repeat the check on its host",
        ),
        None if untested.is_empty() => return None,
        None => (
            format!("its metadata lacks {}", list(&untested)),
            "repeat the check when it has caught up with the leader",
        ),
    };
    let cause = format!("{name} has not tested its links: {why}");
    Some(Reason::new(ReasonCode::Unanswered, cause).with_next(next))
}

fn clock_skew(hosts: &[CheckedHost]) -> Option<Reason> {
    let clocks = || {
        hosts
            .iter()
            .filter_map(|host| Some((host.clock_ahead_ms?, &host.name)))
    };
    let (slow_ms, slow) = clocks().min()?;
    let (fast_ms, fast) = clocks().max()?;
    let skew_ms = fast_ms.abs_diff(slow_ms);
    if skew_ms <= MAX_CLOCK_SKEW_MS {
        return None;
    }
    let skew = render::span(Duration::from_millis(skew_ms));
    let cause = format!("the clock of {fast} is {skew} ahead of that of {slow}");
    let next = "correct the wrong clock, for example with `timedatectl set-ntp true`";
    Some(Reason::new(ReasonCode::ClockSkew, cause).with_next(next))
}
