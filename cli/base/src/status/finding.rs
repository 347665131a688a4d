//! One problem with the volumes that it affects, and the merging of the findings that have one
//! cause.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::{self, Display};

use proto_base::id::NodeId;
use proto_base::text::printable;
use proto_cluster::cluster::{AlertScope, AlertSource, Pool, Principal, Reason, ReasonCode};
use proto_cluster::wall_clock::utc;
use serde_json::{Value, json};

use super::Health;

/// A sentence names at most this many objects, and counts the rest.
const MAX_NAMES: usize = 4;

/// An object whose fault other findings follow from.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Origin {
    Member(NodeId),
    Gateway(String),
    Pool(NodeId, String),
    /// The faulty links of a host, or of a pair of hosts.
    Links(ReasonCode, String),
}

/// Something that the live views draw in the colour of its worst finding.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Component {
    Member(NodeId),
    Gateway(String),
    Pool(NodeId, String),
    Volume(String),
}

/// What a cause does to one volume.
#[derive(Clone, Debug)]
pub(super) enum Impact {
    /// The volume's state, such as `is waiting`.
    State(String),
    /// `count` of its `total` replicas are in a state such as `missing`.
    Replicas {
        state: &'static str,
        count: usize,
        total: usize,
    },
    /// One mirror's state, such as `is waiting`, and the words for several mirrors in that state.
    Mirror {
        index: usize,
        state: String,
        plural: &'static str,
    },
    /// The cause says it.
    Implied,
}

impl Impact {
    pub fn state(state: impl Display) -> Self {
        Self::State(state.to_string())
    }

    /// Impacts with equal words share a clause.
    fn words(&self) -> &str {
        match self {
            Self::State(state) => state,
            Self::Replicas { state, .. } | Self::Mirror { plural: state, .. } => state,
            Self::Implied => "",
        }
    }
}

/// One problem or warning.
#[derive(Clone, Debug)]
pub(super) struct Finding {
    pub health: Health,
    pub reason: Reason,
    /// By the volume's name. Empty if the finding is about a daemon, a pool or the cluster.
    impacts: Vec<(String, Impact)>,
    /// The object that this finding is about, or with `impacts` the object that causes them.
    origin: Option<Origin>,
    /// The daemons and pools that it is about, besides its origin.
    components: Vec<Component>,
    /// Identifies the cause, where its wording differs between volumes.
    key: Option<String>,
    /// The plural of the object's kind, if a crowded screen may count the findings with this code.
    pub objects: Option<&'static str>,
    /// It may only mean that a report is still on its way.
    pub is_provisional: bool,
    /// Tells it from other findings with its code and its volumes.
    subject: Option<String>,
    /// Its sources, and the marks of the findings that it has absorbed.
    scope: AlertScope,
    /// Its source is down, so it repeats the last report.
    pub is_last_known: bool,
    /// A node's maintenance explains it.
    pub is_planned: bool,
    pub muted_until_unix_ms: Option<u64>,
}

/// Findings with equal causes are merged.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SharedCause<'a> {
    Origin(&'a Origin),
    Reason(Health, ReasonCode, &'a str),
}

impl Finding {
    pub fn new(health: Health, reason: Reason) -> Self {
        Self {
            health,
            reason,
            impacts: Vec::new(),
            origin: None,
            components: Vec::new(),
            key: None,
            objects: None,
            is_provisional: false,
            subject: None,
            scope: AlertScope::default(),
            is_last_known: false,
            is_planned: false,
            muted_until_unix_ms: None,
        }
    }

    pub fn affecting(&mut self, volume: &str, impact: Impact) -> &mut Self {
        self.impacts.push((volume.to_owned(), impact));
        self.counted_as("volumes")
    }

    pub fn with_origin(&mut self, origin: impl Into<Option<Origin>>) -> &mut Self {
        self.origin = origin.into();
        self
    }

    pub fn with_key(&mut self, key: impl Display) -> &mut Self {
        self.key = Some(key.to_string());
        self
    }

    pub fn counted_as(&mut self, objects: &'static str) -> &mut Self {
        self.objects = (self.reason.code != ReasonCode::Other).then_some(objects);
        self
    }

    pub fn provisional_if(&mut self, is_provisional: bool) -> &mut Self {
        self.is_provisional = is_provisional;
        self
    }

    /// Names the reports that it rests on. A finding that follows from raft's state alone has none.
    pub fn resting_on(&mut self, sources: impl IntoIterator<Item = AlertSource>) -> &mut Self {
        self.scope.sources.extend(sources);
        self
    }

    /// Names its object, so that a new wording is not taken for a recovery.
    pub fn about(&mut self, subject: impl Display) -> &mut Self {
        self.subject = Some(subject.to_string());
        self
    }

    /// Names the daemons that have the fault, which need not be those that report it.
    pub fn at_daemons<'a>(
        &mut self,
        daemons: impl IntoIterator<Item = &'a Principal>,
    ) -> &mut Self {
        for daemon in daemons {
            match daemon {
                Principal::Node(id) | Principal::Witness(id) => _ = self.at_member(*id),
                Principal::Gateway(name) => self.components.push(Component::Gateway(name.clone())),
                Principal::Admin(_) => {}
            }
        }
        self
    }

    pub fn at_member(&mut self, member: NodeId) -> &mut Self {
        self.components.push(Component::Member(member));
        self
    }

    /// Everything that has this fault or suffers from it. A pool's fault is its node's too.
    pub fn components(&self) -> Vec<Component> {
        let mut all = self.components.clone();
        match &self.origin {
            Some(Origin::Member(id)) => all.push(Component::Member(*id)),
            Some(Origin::Gateway(name)) => all.push(Component::Gateway(name.clone())),
            Some(Origin::Pool(node, name)) => {
                all.push(Component::Pool(*node, name.clone()));
                all.push(Component::Member(*node));
            }
            Some(Origin::Links(..)) | None => {}
        }
        let volumes = volumes(&self.impacts).into_iter();
        all.extend(volumes.map(|name| Component::Volume(name.to_owned())));
        all
    }

    pub fn about_pool(&mut self, pool: &Pool) -> &mut Self {
        let component = Component::Pool(pool.node, pool.name.clone());
        self.components.push(component);
        self.at_member(pool.node);
        self.about(format!("{}/{}", pool.node, pool.name))
            .resting_on([AlertSource::Member(pool.node)])
    }

    /// Makes every change of its cause news. The cause must have no figure that changes often.
    pub fn mark_cause(&mut self) {
        self.scope
            .marks
            .insert(AlertScope::mark(&self.reason.cause));
    }

    pub fn planned_if(&mut self, is_planned: bool) -> &mut Self {
        self.is_planned = is_planned;
        self
    }

    /// Its sources, and a mark for its object and for each of its volumes.
    pub fn scope(&self) -> AlertScope {
        let mut scope = self.scope.clone();
        let fault = first_stage(self.reason.code);
        let origin = self.origin.as_ref().and_then(|_| self.identity());
        let subject = self.subject.clone().or(origin).unwrap_or_default();
        let mut objects = volumes(&self.impacts);
        // A node's finding about one volume says nothing about its other volumes.
        if !subject.is_empty() && (objects.is_empty() || self.origin.is_some()) {
            objects.push("");
        }
        for object in objects {
            scope
                .marks
                .insert(AlertScope::mark(&format!("{fault} {subject} {object}")));
        }
        scope
    }

    /// The finding as people read it: what is affected and the cause, and the next step. Paths and
    /// initiator names in it can neither break the line nor control the terminal.
    pub fn worded(&self) -> Reason {
        let mut reason = self.worded_without_mute();
        if let Some(until) = self.muted_until_unix_ms {
            reason.cause = format!("muted until {}: {}", utc(until), reason.cause);
        }
        reason
    }

    pub fn worded_without_mute(&self) -> Reason {
        let mut clauses: Vec<Vec<&(String, Impact)>> = Vec::new();
        for impact in &self.impacts {
            match clauses
                .iter_mut()
                .find(|clause| clause[0].1.words() == impact.1.words())
            {
                Some(clause) => clause.push(impact),
                None => clauses.push(vec![impact]),
            }
        }
        let affected = clauses
            .iter()
            .map(|impacts| clause(impacts))
            .collect::<Vec<_>>()
            .join(", and ");
        let parts: Vec<&str> = [&*affected, &self.reason.cause]
            .into_iter()
            .filter(|part| !part.is_empty())
            .collect();
        let age = if self.is_last_known {
            " (last known state)"
        } else {
            ""
        };
        let next = self.reason.next.as_deref().map(printable);
        Reason {
            code: self.reason.code,
            cause: printable(&parts.join(": ")) + age,
            next,
        }
    }

    /// Identifies the cause from one status to the next, if it has an origin or a key.
    pub fn identity(&self) -> Option<String> {
        Some(match &self.origin {
            Some(Origin::Member(id)) => format!("member/{}", id.0),
            Some(Origin::Gateway(name)) => format!("gateway/{name}"),
            Some(Origin::Pool(node, name)) => format!("pool/{}/{name}", node.0),
            Some(Origin::Links(code, hosts)) => format!("{code}/{hosts}"),
            None => format!("{}/{}", self.reason.code, self.key.as_ref()?),
        })
    }

    pub fn as_json(&self) -> Value {
        let Reason { code, cause, next } = self.worded();
        let volumes = volumes(&self.impacts);
        json!({
            "id": super::alerts::alert(self).id(),
            "health": self.health.to_string(),
            "code": code,
            "cause": cause,
            "next": next,
            "volumes": volumes,
            "muted_until_unix_ms": self.muted_until_unix_ms,
        })
    }

    /// Takes over the volumes of a later finding with the same cause.
    fn absorb(&mut self, other: &Self) {
        self.health = self.health.max(other.health);
        self.impacts.extend(other.impacts.iter().cloned());
        self.objects = None;
        if other.impacts.is_empty() {
            self.scope.marks.extend(other.scope().marks);
        }
    }
}

impl Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.worded().fmt(f)
    }
}

/// The mildest code of a fault that has several. Its next stage is no recovery.
fn first_stage(code: ReasonCode) -> ReasonCode {
    use ReasonCode::*;
    match code {
        StateDiskFull | StateUnwritable => StateDiskNearlyFull,
        CertificateExpiring => CertificateNotRenewed,
        PoolNearlyFull | PoolFull => PoolFilling,
        SnapshotSpaceFull => SnapshotSpaceLow,
        IoStalled => IoSlow,
        ShareNotServed => ShareStarting,
        BlocksDamaged => BlocksRepaired,
        other => other,
    }
}

/// One finding for each cause, in the order in which the causes first appear.
pub(super) fn merge(findings: &[Finding]) -> Vec<Finding> {
    let mut groups: Vec<Vec<&Finding>> = Vec::new();
    let mut known = BTreeMap::<SharedCause, usize>::new();
    for finding in findings {
        let origin = finding.origin.as_ref().map(SharedCause::Origin);
        let cause = if finding.impacts.is_empty() {
            origin
        } else {
            let key = finding.key.as_ref().unwrap_or(&finding.reason.cause);
            let own = SharedCause::Reason(finding.health, finding.reason.code, key);
            Some(
                origin
                    .filter(|origin| known.contains_key(origin))
                    .unwrap_or(own),
            )
        };
        let at = cause.map_or(groups.len(), |cause| {
            *known.entry(cause).or_insert(groups.len())
        });
        groups.resize(groups.len().max(at + 1), Vec::new());
        groups[at].push(finding);
    }
    groups
        .iter()
        .map(|group| merge_group(group[0], &group[1..]))
        .collect()
}

fn merge_group(first: &Finding, rest: &[&Finding]) -> Finding {
    let mut merged = first.clone();
    for other in rest.iter() {
        merged.absorb(other);
        // A daemon or a pool recovers whatever is known about its volumes.
        if !first.impacts.is_empty() {
            merged.resting_on(other.scope.sources.iter().cloned());
            merged.is_planned &= other.is_planned;
        }
    }
    // Only a volume's own finding tells the gateway's role, and that the volume can be moved.
    let worst = rest.iter().min_by_key(|other| Reverse(other.health));
    if let (Some(Origin::Gateway(_)), Some(effect), true) =
        (&first.origin, worst, first.impacts.is_empty())
    {
        merged.reason.next.clone_from(&effect.reason.next);
        if rest
            .iter()
            .all(|other| other.reason.cause == effect.reason.cause)
        {
            merged.reason.cause.clone_from(&effect.reason.cause);
        }
    }
    merged
}

/// The impacts on one volume are adjacent.
fn volumes<'a>(impacts: impl IntoIterator<Item = &'a (String, Impact)>) -> Vec<&'a str> {
    let mut names: Vec<&str> = impacts
        .into_iter()
        .map(|(volume, _)| volume.as_str())
        .collect();
    names.dedup();
    names
}

/// Words impacts of one kind.
fn clause(impacts: &[&(String, Impact)]) -> String {
    let names = volumes(impacts.iter().copied());
    let subject = format!(
        "{} {}",
        if names.len() == 1 {
            "volume"
        } else {
            "volumes"
        },
        list(&names)
    );
    match &impacts[0].1 {
        Impact::State(state) if names.len() == 1 => format!("{subject} {state}"),
        Impact::State(state) => format!("each of {subject} {state}"),
        Impact::Replicas { state, .. } => {
            let (count, total) = impacts
                .iter()
                .fold((0, 0), |totals, (_, impact)| match impact {
                    Impact::Replicas { count, total, .. } => (totals.0 + count, totals.1 + total),
                    _ => totals,
                });
            format!("{subject}: {count} of {total} replicas {state}")
        }
        Impact::Mirror { index, state, .. } if impacts.len() == 1 => {
            format!("{subject}: mirror {index} {state}")
        }
        Impact::Mirror { plural, .. } => {
            format!("{subject}: {} mirrors {plural}; the first", impacts.len())
        }
        Impact::Implied => subject,
    }
}

/// Such as `a, b and c`, or `a, b, c and 9 more`.
pub(crate) fn list(names: &[&str]) -> String {
    match names {
        _ if names.len() > MAX_NAMES => {
            format!(
                "{} and {} more",
                names[..MAX_NAMES - 1].join(", "),
                names.len() + 1 - MAX_NAMES
            )
        }
        [others @ .., last] if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => names.concat(),
    }
}
