//! The line and the exit status of `status --check`, by the conventions of monitoring plugins.

use proto_base::text::printable;
use proto_cluster::cluster::{Alert, AlertHealth};

use crate::failure::Outcome;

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

/// Returns the exit status and the line. `alerts` has the worst first.
pub(super) fn verdict(alerts: Outcome<Vec<Alert>>) -> (i32, String) {
    let (state, summary) = match alerts.as_deref() {
        Err(failure) => (
            PluginState::Unknown,
            with_next(failure.cause(), failure.advice().as_deref()),
        ),
        Ok([]) => (PluginState::Ok, AlertHealth::Healthy.to_string()),
        Ok([worst, others @ ..]) => {
            let state = if worst.health >= AlertHealth::Waiting {
                PluginState::Critical
            } else {
                PluginState::Warning
            };
            let more = if others.is_empty() {
                String::new()
            } else {
                format!(" (and {} more)", others.len())
            };
            (
                state,
                format!(
                    "{}: {}{more}",
                    worst.health,
                    with_next(&worst.cause, worst.next.as_deref())
                ),
            )
        }
    };
    let name = state.name();
    // A bar would begin the performance data.
    (
        state as i32,
        format!("MD99 {name} - {}", printable(&summary).replace('|', "/")),
    )
}

fn with_next(cause: &str, next: Option<&str>) -> String {
    next.map_or_else(|| cause.to_owned(), |next| format!("{cause}; next: {next}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::Failure;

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
            (Ok(vec![]), 0, "MD99 OK - HEALTHY"),
            (
                Ok(vec![warning.clone()]),
                1,
                "MD99 WARNING - HEALTHY: a/b; next: fix it",
            ),
            (
                Ok(vec![degraded, warning]),
                1,
                "MD99 WARNING - DEGRADED: a/b; next: fix it (and 1 more)",
            ),
            (
                Ok(vec![alert(AlertHealth::Waiting)]),
                2,
                "MD99 CRITICAL - WAITING: a/b; next: fix it",
            ),
            (
                Err(Failure::new("no\nanswer")),
                3,
                "MD99 UNKNOWN - no?answer",
            ),
        ] {
            assert_eq!(verdict(alerts), (code, line.to_owned()));
        }
    }
}
