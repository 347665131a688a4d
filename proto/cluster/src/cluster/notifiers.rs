//! Notifiers: where messages about the cluster's health go, and what was reported to each receiver.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use proto_base::id::NodeId;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::events::words;
use super::{BadValue, ClusterView, Refused};
use crate::check::BadMessage;
use crate::check::check_name;

/// A further notifier is refused.
pub const MAX_NOTIFIERS: usize = 8;
/// How long a fault or a recovery must last before it is reported.
pub const NOTIFIER_DELAYS_MS: RangeInclusive<u64> = 3_000..=3_600_000;
pub const DEFAULT_NOTIFIER_DELAY_MS: u64 = 20_000;
/// The time between two heartbeats.
pub const NOTIFIER_HEARTBEATS_MS: RangeInclusive<u64> = 1_000..=7 * 86_400_000;
/// A longer URL is refused.
pub const MAX_WEBHOOK_URL_BYTES: usize = 2048;

words! {
    /// The body of a webhook's requests.
    WebhookFormat {
        Json = "json",
        Slack = "slack",
        Ntfy = "ntfy",
    }
}

words! {
    /// The health that an alert implies, from best to worst. A warning leaves the cluster healthy.
    AlertHealth {
        Healthy = "HEALTHY",
        Degraded = "DEGRADED",
        Waiting = "WAITING",
        NoQuorum = "NO QUORUM",
    }
}

/// A webhook's URL. Everything but its scheme, host and port is secret, and appears in no error and
/// in no `Debug` output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct WebhookUrl(String);

impl WebhookUrl {
    /// [`NotifierSpec::check`] validates it.
    pub fn new(url: String) -> Self {
        Self(url)
    }

    /// The whole URL, for the request itself.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// The scheme, the host and the port.
    pub fn origin(&self) -> String {
        self.parse().map_or_else(
            |_| "an invalid URL".into(),
            |(scheme, address)| format!("{scheme}://{address}"),
        )
    }

    /// Returns the scheme, and the host with its port.
    fn parse(&self) -> Result<(&str, &str), &'static str> {
        if self.0.len() > MAX_WEBHOOK_URL_BYTES {
            return Err("is longer than 2048 bytes");
        }
        if !self
            .0
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && byte != b'\\')
        {
            return Err("has a space, a backslash or a character outside ASCII; percent-encode it");
        }
        let parts = self
            .0
            .split_once("://")
            .filter(|(scheme, _)| matches!(*scheme, "http" | "https"));
        let (scheme, rest) = parts.ok_or("must begin with https:// or http://")?;
        let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
        let address = authority.rsplit('@').next().unwrap_or_default();
        let host = match address.rsplit_once(':') {
            Some(_) if address.ends_with(']') => address,
            Some((host, port)) if port.parse::<u16>().is_ok_and(|port| port > 0) => host,
            Some(_) => return Err("has a port that is not a number from 1 to 65535"),
            None => address,
        };
        let is_valid = match host
            .strip_prefix('[')
            .and_then(|host| host.strip_suffix(']'))
        {
            Some(ip) => ip.parse::<std::net::Ipv6Addr>().is_ok(),
            None => {
                !host.is_empty()
                    && host
                        .bytes()
                        .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
            }
        };
        if is_valid {
            Ok((scheme, address))
        } else {
            Err("has no valid host, as in https://example.org/hook")
        }
    }
}

impl fmt::Debug for WebhookUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.origin())
    }
}

/// Where a notifier's messages go.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotifierTarget {
    /// The leader sends the requests.
    Webhook {
        url: WebhookUrl,
        format: WebhookFormat,
    },
    /// This member runs a program. Only a file on its host names that program.
    Command { member: NodeId },
}

/// A notifier's settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotifierSpec {
    pub id: Uuid,
    pub name: String,
    pub target: NotifierTarget,
    /// Within [`NOTIFIER_DELAYS_MS`].
    pub delay_ms: u64,
    /// Within [`NOTIFIER_HEARTBEATS_MS`].
    pub heartbeat_ms: Option<u64>,
}

impl NotifierSpec {
    /// # Errors
    /// The first invalid setting.
    pub fn check(&self) -> Result<(), Refused> {
        check_name("notifier name", &self.name)?;
        if let NotifierTarget::Webhook { url, .. } = &self.target {
            url.parse()
                .map_err(|why| BadMessage::new("the webhook's URL", why))?;
        }
        if !NOTIFIER_DELAYS_MS.contains(&self.delay_ms) {
            return Err(BadValue::NotifierDelay.into());
        }
        if self
            .heartbeat_ms
            .is_some_and(|ms| !NOTIFIER_HEARTBEATS_MS.contains(&ms))
        {
            return Err(BadValue::NotifierHeartbeat.into());
        }
        Ok(())
    }
}

/// One cause among the findings of `status`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alert {
    /// Stays the same while the fault lasts, even if the wording changes.
    pub key: String,
    pub health: AlertHealth,
    /// A reason code. It is text, so that a member stores the codes of later releases unchanged.
    pub code: String,
    pub cause: String,
    pub next: Option<String>,
}

impl Alert {
    /// The key and the code of [`Self::no_quorum`].
    pub const NO_QUORUM: &str = "no-quorum";

    /// Raft stores this text when it applies [`NotifierReport::Outage`], so a new wording needs a
    /// new feature level.
    pub fn no_quorum() -> Self {
        Self {
            key: Self::NO_QUORUM.into(),
            health: AlertHealth::NoQuorum,
            code: Self::NO_QUORUM.into(),
            cause: "the quorum is lost, so I/O and cluster changes are blocked".into(),
            next: Some(
                "run `systemctl start md99-node` on stopped nodes, start the witnesses, and check the network".into(),
            ),
        }
    }
}

/// A notifier with its state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notifier {
    pub spec: NotifierSpec,
    /// The faults that were reported to the receiver, and whose recovery was not.
    pub open: Vec<Alert>,
    /// The latest losses of the quorum that were reported.
    pub outages: Vec<Uuid>,
    /// Why the last delivery failed.
    pub failure: Option<String>,
    pub tests_asked: u64,
    pub tests_done: u64,
}

impl Notifier {
    pub fn new(spec: NotifierSpec) -> Self {
        Self {
            spec,
            open: Vec::new(),
            outages: Vec::new(),
            failure: None,
            tests_asked: 0,
            tests_done: 0,
        }
    }

    /// The form that may leave a member.
    #[must_use]
    pub fn without_secret(mut self) -> Self {
        if let NotifierTarget::Webhook { url, .. } = &mut self.spec.target {
            *url = WebhookUrl(url.origin());
        }
        self
    }

    /// The description that lists give.
    pub fn listed(&self, view: &ClusterView) -> ListedNotifier {
        let (kind, target, format) = match &self.spec.target {
            NotifierTarget::Webhook { url, format } => ("webhook", url.origin(), *format),
            NotifierTarget::Command { member } => {
                let name = view
                    .member(*member)
                    .map_or("a removed member", |member| member.name.as_str());
                ("command", name.to_owned(), WebhookFormat::Json)
            }
        };
        ListedNotifier {
            name: self.spec.name.clone(),
            kind,
            target,
            format,
            delay_ms: self.spec.delay_ms,
            heartbeat_ms: self.spec.heartbeat_ms,
            open: self.open.iter().map(|alert| alert.key.clone()).collect(),
            failure: self.problem(view),
        }
    }

    /// Why its messages do not arrive.
    pub fn problem(&self, view: &ClusterView) -> Option<String> {
        match self.spec.target {
            NotifierTarget::Command { member } if view.member(member).is_none() => {
                Some("the member that ran its command was removed".into())
            }
            _ => self.failure.clone(),
        }
    }
}

/// A notifier as lists show it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ListedNotifier {
    pub name: String,
    /// `webhook` or `command`.
    pub kind: &'static str,
    /// The URL's origin, or the member that runs the command.
    pub target: String,
    pub format: WebhookFormat,
    pub delay_ms: u64,
    pub heartbeat_ms: Option<u64>,
    /// The keys of the open alerts.
    pub open: Vec<String>,
    pub failure: Option<String>,
}

/// An admin's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotifierRequest {
    Add(NotifierSpec),
    Remove { id: Uuid },
    Test { id: Uuid },
}

/// What a member did for a notifier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotifierReport {
    /// The receiver accepted these faults, and the recoveries with these keys.
    Delivered {
        raised: Vec<Alert>,
        resolved: Vec<String>,
    },
    /// This loss of the quorum was reported to the receiver. Several members may report the same
    /// one.
    Outage(Uuid),
    /// The outcome of another attempt. It answers every test up to this number.
    Attempted { failure: Option<String>, test: u64 },
}

impl ClusterView {
    /// The notifier with this id.
    #[doc(hidden)]
    pub fn notifier(&self, id: Uuid) -> Option<&Notifier> {
        self.security
            .notifiers
            .iter()
            .find(|notifier| notifier.spec.id == id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(url: &str) -> NotifierSpec {
        let target = NotifierTarget::Webhook {
            url: WebhookUrl::new(url.into()),
            format: WebhookFormat::Json,
        };
        NotifierSpec {
            id: Uuid::nil(),
            name: "ops".into(),
            target,
            delay_ms: 3_000,
            heartbeat_ms: None,
        }
    }

    #[test]
    fn only_the_origin_of_a_url_is_shown() {
        for (url, origin) in [
            ("https://example.org/SECRET", "https://example.org"),
            (
                "https://me:SECRET@example.org:8443?SECRET",
                "https://example.org:8443",
            ),
            ("http://[::1]#SECRET", "http://[::1]"),
            ("http://[::1]:80/a@SECRET", "http://[::1]:80"),
        ] {
            let notifier = Notifier::new(spec(url));
            assert_eq!(notifier.spec.check(), Ok(()));
            assert_eq!(notifier.listed(&ClusterView::default()).target, origin);
            let shown = format!("{notifier:?}")
                + &serde_json::to_string(&notifier.without_secret()).unwrap();
            assert!(!shown.contains("SECRET"), "{shown}");
        }
    }

    #[test]
    fn a_malformed_url_is_refused_without_being_quoted() {
        let long = format!("https://example.org/{}", "SECRET".repeat(400));
        for url in [
            "SECRET",
            "ftp://a/SECRET",
            "https:///SECRET",
            "http://me:SECRET/x@a",
            "http://a/ SECRET",
            &long,
        ] {
            let refusal = spec(url).check().unwrap_err().explain().cause();
            assert!(
                refusal.contains("URL") && !refusal.contains("SECRET"),
                "{refusal}"
            );
        }
    }
}
