//! Collects what the parts of `status` have to say: findings, lines and JSON keys.

use std::cmp::Reverse;
use std::fmt::{self, Display};

use serde_json::{Map, Value};

use super::Health;

/// Separates a finding's cause from its next step, also in the sentences that daemons report.
pub(super) const NEXT: &str = "; next: ";

/// One problem or warning.
#[derive(Clone, Debug)]
pub(super) struct Finding {
    pub health: Health,
    /// The object, its state and the cause.
    pub what: String,
    pub next: Option<String>,
    /// The plural of the object's kind, and a key that is equal for findings with one cause.
    likeness: Option<(&'static str, String)>,
    /// It may only mean that a report is still on its way.
    pub is_provisional: bool,
}

impl Finding {
    /// Lets a crowded screen show the findings with this `key` as one line.
    pub fn like(&mut self, objects: &'static str, key: impl Display) -> &mut Self {
        self.likeness = Some((objects, key.to_string()));
        self
    }

    pub fn provisional_if(&mut self, is_provisional: bool) -> &mut Self {
        self.is_provisional = is_provisional;
        self
    }
}

impl Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.what)?;
        self.next.iter().try_for_each(|next| write!(f, "{NEXT}{next}"))
    }
}

/// Everything that `status` says besides its tables.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub findings: Vec<Finding>,
    pub lines: Vec<String>,
    pub details: Vec<String>,
    pub keys: Map<String, Value>,
}

impl Report {
    /// Adds a finding. With [`Health::Healthy`] it is a warning.
    pub fn problem(&mut self, health: Health, what: impl Display, next: impl Display) -> &mut Finding {
        self.push(health, &what.to_string(), Some(&next.to_string()))
    }

    /// Adds a sentence that a daemon wrote. `fallback` is the next step unless the sentence has one.
    pub fn relay(&mut self, health: Health, sentence: &str, fallback: impl Display) -> &mut Finding {
        match sentence.rsplit_once(NEXT) {
            Some((what, next)) => self.problem(health, what, next),
            None if sentence.contains('`') => self.push(health, sentence, None),
            None => self.problem(health, sentence, fallback),
        }
    }

    fn push(&mut self, health: Health, what: &str, next: Option<&str>) -> &mut Finding {
        // Paths and initiator names must not break the line or control the terminal.
        let printable = |text: &str| text.replace(char::is_control, "?");
        let (what, next) = (printable(what), next.map(printable));
        self.findings.push(Finding { health, what, next, likeness: None, is_provisional: false });
        self.findings.last_mut().expect("pushed above")
    }

    /// Adds a line under the header of every view.
    pub fn line(&mut self, text: impl Display) {
        self.lines.push(text.to_string());
    }

    /// Adds text that only `--all` shows.
    pub fn detail(&mut self, text: impl Display) {
        self.details.push(text.to_string());
    }

    /// Adds a top-level key to the JSON.
    pub fn json(&mut self, key: &str, value: Value) {
        self.keys.insert(key.to_owned(), value);
    }

    /// The worst health among the findings.
    pub fn health(&self) -> Health {
        self.findings.iter().map(|finding| finding.health).max().unwrap_or(Health::Healthy)
    }

    /// Puts the worst findings first. Equally bad ones keep their order, in which causes precede their effects.
    pub fn sort(&mut self) {
        self.findings.sort_by_key(|finding| Reverse(finding.health));
    }

    /// The findings in at most `limit` lines.
    pub fn digest(&self, limit: usize) -> Vec<String> {
        self.condensed(limit).iter().map(Finding::to_string).collect()
    }

    /// At most `limit` findings. If there are more, those with one cause are merged, and the last counts the rest.
    pub fn condensed(&self, limit: usize) -> Vec<Finding> {
        if self.findings.len() <= limit {
            return self.findings.clone();
        }
        let mut groups: Vec<(&Finding, usize)> = Vec::new();
        for finding in &self.findings {
            let is_like = |first: &Finding| first.health == finding.health && first.likeness == finding.likeness;
            match groups.iter_mut().find(|(first, _)| first.likeness.is_some() && is_like(first)) {
                Some((_, count)) => *count += 1,
                None => groups.push((finding, 1)),
            }
        }
        let hidden = if groups.len() > limit { groups.split_off(limit - 1) } else { Vec::new() };
        let merged = groups.into_iter().map(|(first, count)| match &first.likeness {
            Some((objects, _)) if count > 1 => {
                let what = format!("{} (and {} more {objects})", first.what, count - 1);
                Finding { what, ..first.clone() }
            }
            _ => first.clone(),
        });
        let count: usize = hidden.iter().map(|(_, count)| count).sum();
        let rest = hidden.first().map(|(worst, _)| Finding {
            what: format!("{count} more findings are not shown"),
            next: Some("run `cluster status --all`".to_owned()),
            ..(*worst).clone()
        });
        merged.chain(rest).collect()
    }
}
