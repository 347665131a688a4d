//! The findings as alerts for notifiers and `status --check`, and the warnings about notifiers.

use proto_cluster::cluster::{Alert, AlertHealth, ClusterStatus, ReasonCode};

use super::finding::Finding;
use super::health::examine_with;
use super::report::Report;
use super::{Areas, Health};

/// Further causes are counted in one alert.
const MAX_ALERTS: usize = 32;
/// Longer keys and texts are truncated to this many bytes.
const MAX_KEY_BYTES: usize = 160;
const MAX_TEXT_BYTES: usize = 500;

/// Warns about each notifier whose messages do not arrive.
pub(super) fn add(status: &ClusterStatus, report: &mut Report) {
    for notifier in &status.view.security.notifiers {
        let Some(problem) = notifier.problem(&status.view) else {
            continue;
        };
        let name = &notifier.spec.name;
        let cause = format!("notifier {name} cannot deliver its messages: {problem}");
        let next = format!(
            "repair the receiver and run `cluster test-notifier {name}`, or remove the notifier"
        );
        let finding = report.problem(Health::Healthy, ReasonCode::NotifierFailing, cause, next);
        finding.with_key(notifier.spec.id).counted_as("notifiers");
    }
}

/// One alert for each cause, the worst first.
pub fn alerts(status: &ClusterStatus, areas: &Areas) -> Vec<Alert> {
    let mut alerts: Vec<Alert> = Vec::new();
    let mut causes = examine_with(status, areas).causes().into_iter();
    while let Some(finding) = causes.next() {
        let alert = alert(&finding);
        if alerts.len() == MAX_ALERTS {
            alerts.push(Alert {
                key: "more".into(),
                code: ReasonCode::Other.to_string(),
                cause: format!("there are {} more findings", causes.len() + 1),
                next: Some("run `cluster status --all`".into()),
                ..alert
            });
            break;
        }
        if alerts.iter().all(|known| known.key != alert.key) {
            alerts.push(alert);
        }
    }
    alerts
}

fn alert(finding: &Finding) -> Alert {
    let worded = finding.worded();
    let key = finding
        .identity()
        .unwrap_or_else(|| format!("{}/{}", worded.code, without_figures(&finding.reason.cause)));
    Alert {
        key: shortened(proto_base::text::printable(&key), MAX_KEY_BYTES),
        health: match finding.health {
            Health::Healthy => AlertHealth::Healthy,
            Health::Degraded => AlertHealth::Degraded,
            Health::Waiting => AlertHealth::Waiting,
            Health::NoQuorum => AlertHealth::NoQuorum,
        },
        code: worded.code.to_string(),
        cause: shortened(worded.cause, MAX_TEXT_BYTES),
        next: worded.next.map(|next| shortened(next, MAX_TEXT_BYTES)),
    }
}

fn shortened(mut text: String, max_bytes: usize) -> String {
    text.truncate(text.floor_char_boundary(max_bytes));
    text
}

/// Drops each number and the word after it, its unit, because they change while a fault lasts.
/// Names keep their digits.
fn without_figures(cause: &str) -> String {
    let mut words = Vec::new();
    let mut follows_number = false;
    for word in cause.split_whitespace() {
        let is_number = word
            .trim_start_matches('(')
            .starts_with(|c: char| c.is_ascii_digit());
        if !is_number && !follows_number {
            words.push(word);
        }
        follows_number = is_number;
    }
    words.join("-")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::example;

    #[test]
    fn a_key_ignores_figures_but_not_names() {
        let key = without_figures("node-1 has 900 MiB free (3 %)");
        assert_eq!(key, without_figures("node-1 has 1.2 GiB free (4 %)"));
        assert_ne!(key, without_figures("node-2 has 900 MiB free (3 %)"));
    }

    #[test]
    fn a_member_that_is_down_is_an_alert_with_a_next_step() {
        let mut status = example::status();
        status.members[2].up = false;
        let found = alerts(&status, &Areas::default());
        let down = found.iter().find(|alert| alert.key == "member/3").unwrap();
        assert_eq!(
            (down.code.as_str(), down.next.is_some()),
            ("member-down", true)
        );
    }
}
