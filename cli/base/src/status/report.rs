//! Collects what the parts of `status` have to say: findings, lines and JSON keys.

use std::cmp::Reverse;
use std::fmt::Display;

use proto_cluster::cluster::{AlertSource, Mute, Reason, ReasonCode};
use serde_json::{Map, Value};

use super::Health;
use super::finding::{self, Finding};

/// Everything that `status` says besides its tables.
#[derive(Debug, Default)]
pub(super) struct Report {
    /// A cause precedes its effects.
    pub findings: Vec<Finding>,
    pub lines: Vec<String>,
    pub details: Vec<String>,
    pub keys: Map<String, Value>,
    /// The mutes that have not expired.
    pub mutes: Vec<Mute>,
}

impl Report {
    /// Adds a finding. With [`Health::Healthy`] it is a warning.
    pub fn problem(
        &mut self,
        health: Health,
        code: ReasonCode,
        cause: impl Display,
        next: impl Display,
    ) -> &mut Finding {
        self.add(
            health,
            Reason::new(code, cause.to_string()).with_next(next.to_string()),
        )
    }

    /// Adds a reason that a daemon sent. `fallback` is the next step unless the reason has a
    /// remedy.
    pub fn relay(
        &mut self,
        health: Health,
        reason: Reason,
        fallback: impl Display,
    ) -> &mut Finding {
        self.add(
            health,
            if reason.has_remedy() {
                reason
            } else {
                reason.with_next(fallback.to_string())
            },
        )
    }

    pub fn add(&mut self, health: Health, reason: Reason) -> &mut Finding {
        self.findings.push(Finding::new(health, reason));
        self.findings.last_mut().expect("pushed above")
    }

    /// Runs `add`, whose findings all rest on `source`.
    pub fn resting_on(&mut self, source: &AlertSource, add: impl FnOnce(&mut Self)) {
        let first = self.findings.len();
        add(self);
        for finding in &mut self.findings[first..] {
            finding.resting_on([source.clone()]);
        }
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
        self.findings
            .iter()
            .map(|finding| finding.health)
            .max()
            .unwrap_or(Health::Healthy)
    }

    /// One finding for each cause, the worst first.
    pub fn causes(&self) -> Vec<Finding> {
        let mut causes = finding::merge(&self.findings);
        if !self.mutes.is_empty() {
            for finding in &mut causes {
                let alert = super::alerts::alert(finding);
                let mute = self.mutes.iter().find(|mute| mute.covers(&alert));
                finding.muted_until_unix_ms = mute.map(Mute::until_unix_ms);
            }
        }
        causes.sort_by_key(|finding| {
            (
                Reverse(finding.health),
                finding.muted_until_unix_ms.is_some(),
            )
        });
        causes
    }

    /// At most `limit` of the causes. If there are more, those with one code are counted, and the
    /// last counts the rest.
    pub fn condensed(&self, limit: usize) -> Vec<Finding> {
        let causes = self.causes();
        if causes.len() <= limit {
            return causes;
        }
        let kind = |finding: &Finding| {
            finding.objects.map(|objects| {
                (
                    objects,
                    finding.health,
                    finding.reason.code,
                    finding.muted_until_unix_ms,
                )
            })
        };
        let mut groups: Vec<(Finding, usize)> = Vec::new();
        for finding in causes {
            match groups
                .iter_mut()
                .find(|(first, _)| first.objects.is_some() && kind(first) == kind(&finding))
            {
                Some((_, count)) => *count += 1,
                None => groups.push((finding, 1)),
            }
        }
        let hidden = if groups.len() > limit {
            groups.split_off(limit - 1)
        } else {
            Vec::new()
        };
        let counted = groups.into_iter().map(|(mut first, count)| {
            if let Some(objects) = first.objects
                && count > 1
            {
                first.reason.cause += &format!(" (and {} more {objects})", count - 1);
            }
            first
        });
        let count: usize = hidden.iter().map(|(_, count)| count).sum();
        let rest = hidden.first().map(|(worst, _)| {
            let reason = Reason::new(
                ReasonCode::Other,
                format!("{count} more findings are not shown"),
            );
            Finding::new(worst.health, reason.with_next("run `cluster status --all`"))
        });
        counted.chain(rest).collect()
    }
}
