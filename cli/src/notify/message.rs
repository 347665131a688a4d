//! A notification and its formats. `docs/monitoring.md` documents the JSON.

use proto_cluster::cluster::{Alert, AlertHealth, WebhookFormat};
use serde_json::{Value, json};

use super::tracker::Changes;

/// A longer text is truncated. ntfy turns a body above 4 KiB into an attachment.
const MAX_TEXT_BYTES: usize = 3_800;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Change,
    Heartbeat,
    Test,
}

impl Kind {
    pub fn word(self) -> &'static str {
        match self {
            Self::Change => "change",
            Self::Heartbeat => "heartbeat",
            Self::Test => "test",
        }
    }
}

pub(super) struct Message<'a> {
    pub kind: Kind,
    pub cluster: &'a str,
    /// The member that sends it.
    pub sender: &'a str,
    pub unix_ms: u64,
    /// What the receiver knew before this message.
    pub open: &'a [Alert],
    pub changes: &'a Changes,
}

/// The parts of a webhook's request.
pub(super) struct Request {
    pub headers: Vec<(&'static str, String)>,
    pub body: String,
}

fn worst(alerts: &[Alert]) -> AlertHealth {
    alerts
        .iter()
        .map(|alert| alert.health)
        .max()
        .unwrap_or(AlertHealth::Healthy)
}

impl Message<'_> {
    pub fn health(&self) -> AlertHealth {
        worst(&self.changes.applied_to(self.open))
    }

    /// One line of ASCII, so that it fits a header.
    pub fn title(&self) -> String {
        let cluster = self
            .cluster
            .replace(|c: char| !c.is_ascii_graphic() && c != ' ', "?");
        match self.kind {
            Kind::Change => format!("md99 cluster {cluster} is {}", self.health()),
            Kind::Heartbeat => format!("Heartbeat: md99 cluster {cluster} is {}", self.health()),
            Kind::Test => format!("Test message from md99 cluster {cluster}"),
        }
    }

    pub fn text(&self) -> String {
        let mut lines = Vec::new();
        for alert in &self.changes.raised {
            let label = if alert.health == AlertHealth::Healthy {
                "Warning"
            } else {
                "Problem"
            };
            lines.push(format!("{label}: {}", alert.cause));
            lines.extend(alert.next.iter().map(|next| format!("Next: {next}")));
        }
        lines.extend(
            self.changes
                .resolved
                .iter()
                .map(|alert| format!("Resolved: {}", alert.cause)),
        );
        lines.push(format!("Sent by {}", self.sender));
        let mut text = lines.join("\n");
        text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
        text
    }

    pub fn json(&self) -> Value {
        json!({
            "kind": self.kind.word(),
            "cluster": self.cluster,
            "sender": self.sender,
            "unix_ms": self.unix_ms,
            "health": self.health(),
            "previous_health": worst(self.open),
            "title": self.title(),
            "text": self.text(),
            "raised": self.changes.raised,
            "resolved": self.changes.resolved,
            "open": self.changes.applied_to(self.open),
        })
    }

    pub fn request(&self, format: WebhookFormat) -> Request {
        let of_json = |body: Value| Request {
            headers: vec![("content-type", "application/json".into())],
            body: body.to_string(),
        };
        match format {
            WebhookFormat::Json => of_json(self.json()),
            WebhookFormat::Slack => {
                // Slack reads these three as markup, with which a name could mention a whole
                // channel.
                let text = format!("{}\n{}", self.title(), self.text());
                of_json(
                    json!({"text": text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")}),
                )
            }
            WebhookFormat::Ntfy => {
                let priority = match worst(&self.changes.raised) {
                    _ if self.kind == Kind::Heartbeat => "min",
                    AlertHealth::Healthy => "default",
                    AlertHealth::Degraded => "high",
                    AlertHealth::Waiting | AlertHealth::NoQuorum => "urgent",
                };
                let content_type = ("content-type", "text/plain; charset=utf-8".to_owned());
                let headers = vec![
                    content_type,
                    ("title", self.title()),
                    ("priority", priority.to_owned()),
                ];
                Request {
                    headers,
                    body: self.text(),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_format_has_the_cause_and_the_next_step_as_text() {
        let alert = Alert {
            cause: "<!channel> is down".into(),
            next: Some("start it".into()),
            ..Alert::no_quorum()
        };
        let changes = &Changes {
            raised: vec![alert],
            resolved: Vec::new(),
        };
        let message = Message {
            kind: Kind::Change,
            cluster: "a\r\nb",
            sender: "n1",
            unix_ms: 1,
            open: &[],
            changes,
        };

        let json: Value = serde_json::from_str(&message.request(WebhookFormat::Json).body).unwrap();
        assert_eq!(
            [&json["previous_health"], &json["health"]],
            ["HEALTHY", "NO QUORUM"]
        );
        assert_eq!(json["raised"][0]["next"], "start it");

        let slack = message.request(WebhookFormat::Slack).body;
        assert!(
            slack.contains(r"Problem: &lt;!channel&gt; is down\nNext: start it"),
            "{slack}"
        );

        let ntfy = message.request(WebhookFormat::Ntfy);
        assert_eq!(
            ntfy.body,
            "Problem: <!channel> is down\nNext: start it\nSent by n1"
        );
        assert!(
            ntfy.headers
                .contains(&("title", "md99 cluster a??b is NO QUORUM".into()))
        );
        assert!(ntfy.headers.contains(&("priority", "urgent".into())));
    }
}
