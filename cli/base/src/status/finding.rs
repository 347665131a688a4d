//! One problem with the volumes that it affects, and the merging of the findings that have one
//! cause.

use std::collections::BTreeMap;
use std::fmt::{self, Display};

use proto_base::id::NodeId;
use proto_base::text::printable;
use proto_cluster::cluster::{Reason, ReasonCode};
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
    /// Identifies the cause, where its wording differs between volumes.
    key: Option<String>,
    /// The plural of the object's kind, if a crowded screen may count the findings with this code.
    pub objects: Option<&'static str>,
    /// It may only mean that a report is still on its way.
    pub is_provisional: bool,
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
            key: None,
            objects: None,
            is_provisional: false,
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

    /// The finding as people read it: what is affected and the cause, and the next step. Paths and
    /// initiator names in it can neither break the line nor control the terminal.
    pub fn worded(&self) -> Reason {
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
        let next = self.reason.next.as_deref().map(printable);
        Reason {
            code: self.reason.code,
            cause: printable(&parts.join(": ")),
            next,
        }
    }

    /// Identifies the cause from one status to the next, if it has an origin or a key.
    pub fn identity(&self) -> Option<String> {
        Some(match &self.origin {
            Some(Origin::Member(id)) => format!("member/{}", id.0),
            Some(Origin::Gateway(name)) => format!("gateway/{name}"),
            Some(Origin::Pool(node, name)) => format!("pool/{}/{name}", node.0),
            None => format!("{}/{}", self.reason.code, self.key.as_ref()?),
        })
    }

    pub fn as_json(&self) -> Value {
        let Reason { code, cause, next } = self.worded();
        let volumes = volumes(&self.impacts);
        json!({ "health": self.health.to_string(), "code": code, "cause": cause, "next": next, "volumes": volumes })
    }

    /// Takes over the volumes of a later finding with the same cause.
    fn absorb(&mut self, other: &Self) {
        self.health = self.health.max(other.health);
        self.impacts.extend(other.impacts.iter().cloned());
        self.objects = None;
    }
}

impl Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.worded().fmt(f)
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
    }
    // Only a volume's own finding tells the gateway's role, and that the volume can be moved.
    if let (Some(Origin::Gateway(_)), Some(effect), true) =
        (&first.origin, rest.first(), first.impacts.is_empty())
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
