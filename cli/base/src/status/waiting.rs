//! Explains a mirror whose I/O waits, and says how that ends (R8, R12).

use std::collections::BTreeSet;
use std::time::Duration;

use client_admin::admin::state::is_absent;
use proto_cluster::cluster::*;

use super::finding::{Impact, list};
use super::health::{Health, last_report};
use super::replicas::{cause, standing};
use super::report::Report;
use super::{name, place};
use crate::render;

/// A mirror normally serves again within this time after a replica has come or gone.
const TRANSITION_MS: u64 = 2_000;

/// A waiting mirror, with its owner's report.
struct Waiting<'a> {
    status: &'a ClusterStatus,
    volume: &'a VolumeInfo,
    mirror: &'a MirrorInfo,
    reported: &'a MirrorReport,
    code: ReasonCode,
    outlook: Option<&'a Outlook>,
}

/// Adds the finding for the waiting mirror at `index` of the report.
pub(super) fn add_mirror(
    status: &ClusterStatus,
    volume: &VolumeInfo,
    session: &SessionReport,
    index: usize,
    report: &mut Report,
) {
    let reported = &session.mirrors[index];
    let code = reported.waiting_code.unwrap_or(ReasonCode::Other);
    let Some(mirror) = volume.mirror(reported.mirror) else {
        return;
    };
    if code == ReasonCode::SetChanging
        && reported
            .set_version
            .is_some_and(|version| version < mirror.in_sync.version)
    {
        // The commit has happened since the report.
        return;
    }
    let waiting = Waiting {
        status,
        volume,
        mirror,
        reported,
        code,
        outlook: session.wait_of(mirror.id).map(|wait| &wait.outlook),
    };
    let nodes: BTreeSet<_> = waiting.absent().map(|replica| replica.node).collect();
    // Mirrors share a finding only if they share its advice.
    let key = match waiting.outlook {
        Some(Outlook::Timer { ms }) => format!("{nodes:?}/{ms}"),
        Some(Outlook::SecondReplica) => format!("{nodes:?}/second"),
        Some(Outlook::Fallback { .. }) => format!("{nodes:?}/{}", waiting.holders()),
        Some(Outlook::NothingUsable) => format!("{nodes:?}/nothing/{}", waiting.holders()),
        _ => format!("{nodes:?}"),
    };
    let has_changed =
        |it: &ReplicaReport| status.now_unix_ms.abs_diff(it.since_unix_ms) < TRANSITION_MS;
    let impact = Impact::Mirror {
        index,
        state: "is waiting".into(),
        plural: "are waiting",
    };
    report
        .problem(Health::Waiting, code, waiting.cause(), waiting.advice())
        .with_key(key)
        .affecting(&volume.name, impact)
        .counted_as("mirrors")
        .provisional_if(reported.replicas.iter().any(has_changed));
}

impl Waiting<'_> {
    fn absent(&self) -> impl Iterator<Item = &ReplicaInfo> {
        let replicas = self.mirror.replicas.iter();
        replicas.filter(|replica| is_absent(self.reported, replica.id))
    }

    /// The in-sync replicas that do not answer.
    fn needed(&self) -> impl Iterator<Item = &ReplicaInfo> {
        self.absent().filter(|it| self.mirror.is_in_sync(it.id))
    }

    /// The names of their nodes, as alternatives.
    fn members_absent(&self) -> String {
        let names: Vec<String> = self
            .needed()
            .map(|replica| name(&self.status.view, replica.node))
            .collect();
        names.join(" or ")
    }

    /// Where the latest writes are: on the absent nodes, or else on the in-sync replicas that answer.
    fn holders(&self) -> String {
        if self.needed().next().is_some() {
            return self.members_absent();
        }
        let replicas = self.mirror.replicas.iter();
        let members = replicas.filter(|it| self.mirror.is_in_sync(it.id));
        let places: Vec<String> = members.map(|it| place(&self.status.view, it)).collect();
        let names: Vec<&str> = places.iter().map(String::as_str).collect();
        list(&names)
    }

    fn cause(&self) -> String {
        let Self {
            status,
            volume,
            mirror,
            ..
        } = *self;
        let explain = |replica: &ReplicaInfo| {
            let standing = standing(mirror, replica, last_report(status, volume));
            let (why, _) = cause(status, volume, replica, &standing);
            // A node that has just returned has no error to report.
            let why = why.cause.trim_end_matches([':', ' ']);
            format!("{} ({why})", place(&status.view, replica))
        };
        let needed: Vec<String> = self.needed().map(explain).collect();
        let has_no_member = matches!(
            self.outlook,
            Some(Outlook::Fallback { .. } | Outlook::NothingUsable)
        );
        if has_no_member && needed.is_empty() {
            return format!(
                "its latest writes were on {}, whose data is damaged, lost or rolled back",
                self.holders()
            );
        }
        if self.code != ReasonCode::CannotAttach || needed.is_empty() {
            let with_place = |text: String, it: &ReplicaInfo| {
                text.replace(&it.id.to_string(), &place(&status.view, it))
            };
            let words = self.reported.waiting.clone().unwrap_or_default();
            return mirror.replicas.iter().fold(words, with_place);
        }
        let cause = format!("cannot attach to replica {}", needed.join(", "));
        if has_no_member && needed.len() < mirror.replicas.len() {
            format!(
                "only {} has its latest writes: {cause}",
                self.members_absent()
            )
        } else {
            cause
        }
    }

    fn advice(&self) -> String {
        let volume = &self.volume.name;
        let recover = format!("`cluster recover-volume {volume}`");
        let show = format!("`cluster show-volume {volume}`");
        let nodes = self.members_absent();
        match (self.outlook, self.code) {
            (Some(Outlook::Timer { ms }), _) => format!(
                "do nothing: it goes on by itself after {} of waiting in all, with the replicas that answer; {show} lists them",
                render::span(Duration::from_millis(*ms))
            ),
            (Some(Outlook::SecondReplica), _) if !nodes.is_empty() => format!(
                "bring {nodes} back, because min-in-sync asks for a second replica; or see what {recover} would lose"
            ),
            (Some(Outlook::Fallback { replicas }), _) => {
                let places: Vec<String> = replicas
                    .iter()
                    .filter_map(|id| self.mirror.replica(*id))
                    .map(|replica| place(&self.status.view, replica))
                    .collect();
                let names: Vec<&str> = places.iter().map(String::as_str).collect();
                let verb = if names.len() == 1 { "has" } else { "have" };
                let loss = format!(
                    "forcing a recovery would lose every write that {} {verb} missed; {recover} says more",
                    list(&names)
                );
                if nodes.is_empty() {
                    format!("no in-sync replica is usable, and {loss}")
                } else {
                    format!("bring {nodes} back, which loses nothing; {loss}")
                }
            }
            (Some(Outlook::NothingUsable), _) if nodes.is_empty() => format!(
                "no replica that answers has usable data; bring back the others that {show} lists, or restore a backup"
            ),
            (Some(Outlook::NothingUsable), _) => format!(
                "bring {nodes} back, because no replica that answers has usable data; {show} lists the replicas"
            ),
            (Some(Outlook::Undecided), _) => {
                format!("wait a few seconds; if this lasts, {show} shows which replicas answer")
            }
            (_, ReasonCode::RegionsBlocked) if self.absent().next().is_none() => {
                format!("every replica is back; if this lasts, see what {recover} would lose")
            }
            (_, ReasonCode::CannotAttach | ReasonCode::RegionsBlocked) => {
                format!("bring that replica back, or see what {recover} would lose")
            }
            _ => format!("if this lasts, {show} shows which replicas to bring back"),
        }
    }
}
