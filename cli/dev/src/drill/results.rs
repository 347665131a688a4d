//! What a drill found: the document behind `--json`, the table, and the exit status.

use serde::Serialize;

use super::scenario::Scenario;
use super::shares::{self, ShareResult};
use super::timeline::Sample;
use crate::failure::{Failure, Outcome};
use crate::{render, size};

/// A whole drill.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Results {
    /// The cluster's name.
    pub cluster: String,
    /// The version of md99 that ran the drill.
    pub version: &'static str,
    /// `dir`, `ssh`, `command` or `manual`.
    pub backend: &'static str,
    /// When it began.
    pub began_unix_ms: u64,
    /// How long it took.
    pub seconds: f64,
    /// The size of the scratch volume.
    pub scratch_bytes: u64,
    /// The replicas of each of its mirrors.
    pub scratch_replicas: u32,
    /// Other volumes that were served during the drill.
    pub affected_volumes: Vec<String>,
    /// The scenarios that were started. The drill stops at the first that fails.
    pub scenarios: Vec<ScenarioResult>,
    /// The scenarios that were left out.
    pub skipped: Vec<Skipped>,
    /// A signal ended the drill.
    pub interrupted: bool,
    /// What went wrong outside a scenario, including while cleaning up.
    pub errors: Vec<String>,
}

/// A scenario that did not run.
#[derive(Clone, Debug, Serialize)]
pub struct Skipped {
    /// The scenario.
    pub scenario: Scenario,
    /// Why it did not run.
    pub reason: String,
}

/// One scenario. A figure is `None` if the scenario ended before it was measured.
#[derive(Clone, Debug, Serialize)]
pub struct ScenarioResult {
    /// The scenario.
    pub scenario: Scenario,
    /// The daemons that were taken down.
    pub victims: Vec<String>,
    /// How the fault was injected.
    pub method: &'static str,
    /// The longest that one command waited.
    pub longest_stall_ms: f64,
    /// Commands per second before the fault.
    pub iops_before: Option<f64>,
    /// Commands per second from the fault until its removal began.
    pub iops_during: Option<f64>,
    /// Commands per second once the cluster was healthy again.
    pub iops_after: Option<f64>,
    /// Bytes of the scratch volume that were copied between replicas.
    pub resync_bytes: Option<u64>,
    /// From the removal of the fault until the cluster was healthy.
    pub resync_seconds: Option<f64>,
    /// The load before the fault.
    pub load_before: Option<Sample>,
    /// The load from the first command after the fault's removal until the cluster was healthy.
    pub load_during_resync: Option<Sample>,
    /// Whether every read returned the right bytes and all replicas were equal.
    pub data_correct: Option<bool>,
    /// Why the scenario failed.
    pub error: Option<String>,
    /// What happened when.
    pub events: Vec<Event>,
    /// The load over time.
    pub timeline: Vec<Sample>,
    /// The shares that were exported before the fault.
    #[doc(hidden)]
    pub shares: Vec<ShareResult>,
}

/// A step of a scenario.
#[derive(Clone, Debug, Serialize)]
pub struct Event {
    /// Seconds since the scenario began.
    pub at_s: f64,
    pub kind: EventKind,
    /// What happened, such as "node-1 killed".
    pub text: String,
}

/// The kinds of [`Event`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum EventKind {
    /// A fault was injected.
    Fault,
    /// All faults were removed.
    Mended,
    /// The cluster was healthy again.
    Healthy,
    /// An administrative command succeeded during the fault.
    Operation,
}

impl ScenarioResult {
    /// A scenario of which nothing is measured yet.
    pub fn new(scenario: Scenario, method: &'static str) -> Self {
        Self {
            scenario,
            victims: Vec::new(),
            method,
            longest_stall_ms: 0.0,
            iops_before: None,
            iops_during: None,
            iops_after: None,
            resync_bytes: None,
            resync_seconds: None,
            load_before: None,
            load_during_resync: None,
            data_correct: None,
            error: None,
            events: Vec::new(),
            timeline: Vec::new(),
            shares: Vec::new(),
        }
    }

    /// Whether it ran to its end and every byte was right.
    pub fn passed(&self) -> bool {
        self.error.is_none() && self.data_correct == Some(true)
    }

    /// The longest stall, the three IOPS figures, resync bytes and resync time, as text.
    pub fn figures(&self) -> [String; 6] {
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".into());
        let iops = |iops: Option<f64>| or_dash(iops.map(|iops| format!("{iops:.0}")));
        [
            milliseconds(self.longest_stall_ms),
            iops(self.iops_before),
            iops(self.iops_during),
            iops(self.iops_after),
            or_dash(self.resync_bytes.map(size::show)),
            or_dash(self.resync_seconds.map(|seconds| format!("{seconds:.1} s"))),
        ]
    }

    /// What the resync did to the latency, as text.
    pub fn resync_latency(&self) -> Option<String> {
        let before = self.load_before?;
        let during = self.load_during_resync?;
        Some(format!(
            "mean {:.1} ms ({:.1} ms before the fault), highest {} ({} before)",
            during.mean_ms,
            before.mean_ms,
            milliseconds(during.max_ms),
            milliseconds(before.max_ms)
        ))
    }

    /// The verdict on the data, as text.
    pub fn data(&self) -> &'static str {
        match self.data_correct {
            Some(true) => "correct",
            Some(false) => "WRONG",
            None => "not verified",
        }
    }
}

/// A duration in ms or s.
pub fn milliseconds(ms: f64) -> String {
    if ms < 999.5 {
        format!("{ms:.0} ms")
    } else {
        format!("{:.1} s", ms / 1e3)
    }
}

impl Results {
    /// The command's outcome.
    ///
    /// # Errors
    /// Exit status 1 unless every scenario passed and the cluster was restored.
    pub fn verdict(&self) -> Outcome {
        let failed =
            self.scenarios
                .iter()
                .filter(|result| !result.passed())
                .map(|result| {
                    let why = result.error.clone().unwrap_or_else(|| {
                        format!("the data was {}", result.data().to_lowercase())
                    });
                    format!("{}: {why}", result.scenario)
                });
        let problems: Vec<String> = failed.chain(self.errors.iter().cloned()).collect();
        if problems.is_empty() {
            Ok(())
        } else {
            Err(Failure::new(problems.join("\n")))
        }
    }

    /// The document of `--json`.
    pub fn json(&self) -> serde_json::Value {
        let mut value = serde_json::to_value(self).expect("plain values");
        value["passed"] = self.verdict().is_ok().into();
        for (at, result) in self.scenarios.iter().enumerate() {
            value["scenarios"][at]["passed"] = result.passed().into();
        }
        value
    }

    /// The table for a terminal.
    pub fn text(&self) -> String {
        let header = [
            "SCENARIO",
            "LONGEST STALL",
            "IOPS BEFORE",
            "DURING",
            "AFTER",
            "RESYNC",
            "RESYNC TIME",
            "DATA",
            "VICTIMS",
        ];
        let rows = self.scenarios.iter().map(|result| {
            let ending = [result.data().to_owned(), result.victims.join(", ")];
            [result.scenario.to_string()]
                .into_iter()
                .chain(result.figures())
                .chain(ending)
                .collect()
        });
        let mut lines = vec![render::table_of(&header, rows)];
        lines.extend(
            self.skipped
                .iter()
                .map(|skipped| format!("skipped {}: {}", skipped.scenario, skipped.reason)),
        );
        lines.extend(self.share_table());
        if self.verdict().is_ok() {
            lines.push("\npassed: every byte was right".into());
        }
        lines.join("\n")
    }

    /// One row for each scenario and share, or `None` without shares.
    fn share_table(&self) -> Option<String> {
        let mut rows = Vec::new();
        for result in &self.scenarios {
            for share in &result.shares {
                let mut row = vec![result.scenario.to_string()];
                row.extend(share.cells());
                rows.push(row);
            }
        }
        if rows.is_empty() {
            return None;
        }
        let header = [
            "SCENARIO",
            "SHARE",
            "NOT SERVED",
            "UNKNOWN",
            "MOVED",
            "AT THE END",
        ];
        let table = render::table_of(&header, rows);
        Some(format!("\n{table}\n{}", shares::CAVEAT))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_verified_data_without_an_error_exits_0() {
        for (data_correct, error, status) in [
            (Some(true), None, None),
            (Some(false), None, Some(1)),
            (None, None, Some(1)),
            (Some(true), Some("timed out".to_owned()), Some(1)),
        ] {
            let result = ScenarioResult {
                data_correct,
                error,
                ..ScenarioResult::new(Scenario::KillNode, "SIGKILL")
            };
            let results = Results {
                scenarios: vec![result],
                ..Results::default()
            };
            assert_eq!(
                results.verdict().err().map(|failure| failure.status()),
                status,
                "{data_correct:?}"
            );
            assert_eq!(results.json()["passed"], status.is_none());
            assert_eq!(
                results.text().contains("every byte was right"),
                status.is_none()
            );
        }
    }
}
