//! The result of a check as matrices.

use std::collections::BTreeMap;

use proto_cluster::network::Port;

use super::bandwidth::rate_words;
use super::result::{CheckedLink, NetworkCheck, OK, UNKNOWN};
use crate::render;

/// A matrix with more columns continues below.
const MAX_COLUMNS: usize = 6;

impl NetworkCheck {
    pub fn text(&self) -> String {
        let mut parts = vec![
            "Each row connects to each column. A cell has the round trip and the largest packet."
                .to_owned(),
        ];
        for (title, port) in [("CONTROL", Port::Control), ("DATA", Port::Data)] {
            parts.extend(self.matrix(title, |link| link.port == port, path_cell));
        }
        parts.extend(self.matrix(
            "BANDWIDTH",
            |link| link.bytes_per_second.is_some(),
            bandwidth_cell,
        ));
        let hosts = self.hosts.iter().map(|host| {
            let clock = host
                .clock_ahead_ms
                .map_or(UNKNOWN.into(), |ms| format!("{ms:+} ms"));
            [host.name.clone(), clock, host.daemons.join(", ")]
        });
        parts.push(render::table(["HOST", "CLOCK", "DAEMONS"], hosts));
        let findings = self.findings.iter().map(|finding| match &finding.next {
            Some(next) => format!("  - {}\n    next: {next}", finding.cause),
            None => format!("  - {}", finding.cause),
        });
        parts.push(if self.ok {
            "Every link works.".to_owned()
        } else {
            findings.collect::<Vec<_>>().join("\n")
        });
        parts.extend(self.notes.iter().map(|note| format!("note: {note}")));
        parts.join("\n\n")
    }

    /// A cell shows the worst of the links between two hosts' daemons.
    fn matrix(
        &self,
        title: &str,
        is_shown: impl Fn(&CheckedLink) -> bool,
        cell: fn(&CheckedLink) -> String,
    ) -> Vec<String> {
        let mut links: Vec<&CheckedLink> =
            self.links.iter().filter(|link| is_shown(link)).collect();
        links.sort_by_key(|link| (link.state != OK, link.state != UNKNOWN, link.round_trip_us));
        let mut worst = BTreeMap::new();
        for link in links {
            worst.insert((link.from.as_str(), link.to.as_str()), link);
        }
        let names = || self.hosts.iter().map(|host| host.name.as_str());
        let sources: Vec<&str> = names()
            .filter(|name| worst.keys().any(|(from, _)| from == name))
            .collect();
        let targets: Vec<&str> = names()
            .filter(|name| worst.keys().any(|(_, to)| to == name))
            .collect();
        let tables = targets.chunks(MAX_COLUMNS).map(|columns| {
            let rows = sources.iter().map(|&from| {
                let links = columns.iter().map(|&to| worst.get(&(from, to)).copied());
                let cells = links.map(|link| link.map_or("-".into(), cell));
                [from.to_owned()].into_iter().chain(cells).collect()
            });
            render::table_of(&[&[title], columns].concat(), rows)
        });
        tables.collect()
    }
}

fn path_cell(link: &CheckedLink) -> String {
    match (link.state, link.round_trip_us, link.packet_bytes) {
        (OK, Some(us), Some(bytes)) => format!("{:.2} ms, {bytes}", us as f64 / 1e3),
        (UNKNOWN, ..) => UNKNOWN.into(),
        (_, _, Some(bytes)) => format!("DROPS ABOVE {bytes}"),
        (state, ..) => state.to_uppercase(),
    }
}

fn bandwidth_cell(link: &CheckedLink) -> String {
    rate_words(link.bytes_per_second.unwrap_or_default())
}
