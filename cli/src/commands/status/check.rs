//! The line and the exit status of `status --check`, by the conventions of monitoring plugins.

use std::ffi::OsString;

use proto_base::text::printable;
use proto_cluster::cluster::{Alert, AlertHealth, ClusterStatus, Pool};

use crate::failure::{Failure, Outcome};
use crate::{gateway, render};

/// A monitoring plugin's result. The discriminant is the exit status.
#[derive(Clone, Copy)]
enum PluginState {
    Ok = 0,
    Warning = 1,
    Critical = 2,
    Unknown = 3,
}

impl PluginState {
    fn name(self) -> &'static str {
        match self {
            Self::Ok => "OK",
            Self::Warning => "WARNING",
            Self::Critical => "CRITICAL",
            Self::Unknown => "UNKNOWN",
        }
    }
}

/// What the line reports. Each list has the worst alert first.
#[derive(Default)]
pub(crate) struct Facts {
    alerts: Vec<Alert>,
    muted: Vec<Alert>,
    /// The performance data that only a leader knows.
    figures: Vec<String>,
}

impl Facts {
    pub(super) fn of(status: &ClusterStatus, alerts: Vec<Alert>) -> Self {
        let (muted, alerts) = alerts
            .into_iter()
            .partition(|alert| status.mute_of(alert).is_some());
        let figures = if status.stale {
            Vec::new()
        } else {
            figures(status)
        };
        Self {
            alerts,
            muted,
            figures,
        }
    }

    fn summary(&self) -> (PluginState, String) {
        let all = self.alerts.iter().chain(&self.muted);
        let health = all
            .map(|alert| alert.health)
            .max()
            .unwrap_or(AlertHealth::Healthy);
        let mut summary = health.to_string();
        let mut state = PluginState::Ok;
        if let [worst, others @ ..] = self.alerts.as_slice() {
            state = if worst.health >= AlertHealth::Waiting {
                PluginState::Critical
            } else {
                PluginState::Warning
            };
            summary += &format!(": {}", with_next(&worst.cause, worst.next.as_deref()));
            if !others.is_empty() {
                summary += &format!(" (and {} more)", others.len());
            }
        }
        if !self.muted.is_empty() {
            summary += &format!(" ({} muted)", self.muted.len());
        }
        (state, summary)
    }

    fn performance_data(&self) -> String {
        let warnings = self
            .alerts
            .iter()
            .filter(|alert| alert.health == AlertHealth::Healthy)
            .count();
        let problems = self.alerts.len() - warnings;
        let mut data = vec![format!(
            "problems={problems} warnings={warnings} muted={}",
            self.muted.len()
        )];
        data.extend_from_slice(&self.figures);
        data.join(" ")
    }
}

/// Each figure has the form `LABEL=VALUE;WARNING;CRITICAL;MINIMUM;MAXIMUM`.
fn figures(status: &ClusterStatus) -> Vec<String> {
    let view = &status.view;
    let members = status.members.iter().filter(|member| member.up).count();
    let gateways = view
        .gateways
        .iter()
        .filter(|it| gateway::is_up(status, &it.name))
        .count();
    let volumes = view
        .volumes
        .iter()
        .filter(|volume| !volume.is_deleted())
        .count();
    let bytes = |of: fn(&Pool) -> u64| view.pools.iter().map(of).fold(0, u64::saturating_add);
    vec![
        format!("members_up={members};;;0;{}", view.members.len()),
        format!("gateways_up={gateways};;;0;{}", view.gateways.len()),
        format!("volumes={volumes}"),
        format!(
            "free={}B;;;0;{}",
            bytes(|pool| pool.free),
            bytes(|pool| pool.capacity)
        ),
    ]
}

/// Whether a command line, which may be invalid, asks for `status --check`.
pub(crate) fn is_requested(args: &[OsString]) -> bool {
    let is_flag =
        |arg: &OsString| arg == "--check" || arg.as_encoded_bytes().starts_with(b"--check=");
    if !args.iter().any(is_flag) {
        return false;
    }
    let root = crate::command();
    let verb = args
        .iter()
        .skip(1)
        .find_map(|arg| root.find_subcommand(arg));
    verb.is_some_and(|verb| verb.get_name() == "status")
}

pub(crate) fn usage_failure(error: &clap::Error) -> Failure {
    let text = error.to_string();
    let cause = text
        .lines()
        .next()
        .unwrap_or_default()
        .trim_start_matches("error: ");
    Failure::usage(cause).next("see `cluster status --help`")
}

/// Prints the line and ends the process. A `Failure` alone would have status 1 or 2, and would go
/// to standard error.
pub(crate) fn exit(facts: Outcome<Facts>) -> ! {
    let (code, line) = verdict(facts);
    render::line(line);
    crate::log::finish();
    std::process::exit(code)
}

/// Returns the exit status and the line.
fn verdict(facts: Outcome<Facts>) -> (i32, String) {
    let (state, summary) = match &facts {
        Ok(facts) => facts.summary(),
        Err(failure) => (
            PluginState::Unknown,
            with_next(failure.cause(), failure.advice().as_deref()),
        ),
    };
    // A bar begins the performance data.
    let mut line = format!(
        "MD99 {} - {}",
        state.name(),
        printable(&summary).replace('|', "/")
    );
    if let Ok(facts) = facts {
        line += &format!(" | {}", facts.performance_data());
    }
    (state as i32, line)
}

fn with_next(cause: &str, next: Option<&str>) -> String {
    next.map_or_else(|| cause.to_owned(), |next| format!("{cause}; next: {next}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_finding_decides_the_status_and_the_line() {
        let alert = |health| Alert {
            health,
            cause: "a|b".into(),
            next: Some("fix it".into()),
            ..Alert::no_quorum()
        };
        let warning = alert(AlertHealth::Healthy);
        let degraded = alert(AlertHealth::Degraded);
        for (alerts, code, line) in [
            (
                Ok(vec![]),
                0,
                "MD99 OK - HEALTHY | problems=0 warnings=0 muted=0",
            ),
            (
                Ok(vec![warning.clone()]),
                1,
                "MD99 WARNING - HEALTHY: a/b; next: fix it | problems=0 warnings=1 muted=0",
            ),
            (
                Ok(vec![degraded, warning]),
                1,
                "MD99 WARNING - DEGRADED: a/b; next: fix it (and 1 more) | problems=1 warnings=1 muted=0",
            ),
            (
                Ok(vec![alert(AlertHealth::Waiting)]),
                2,
                "MD99 CRITICAL - WAITING: a/b; next: fix it | problems=1 warnings=0 muted=0",
            ),
            (
                Err(Failure::new("no\nanswer")),
                3,
                "MD99 UNKNOWN - no?answer",
            ),
        ] {
            let facts = alerts.map(|alerts| Facts {
                alerts,
                ..Facts::default()
            });
            assert_eq!(verdict(facts), (code, line.to_owned()));
        }
    }
}
