//! Notifiers: where messages about the cluster's health go, and what was reported to each receiver.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use proto_base::id::NodeId;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::events::words;
use super::{Alert, BadValue, ClusterStatus, ClusterView, Mute, Refused, is_default};
use crate::check::BadMessage;
use crate::check::check_name;
use crate::level::FeatureLevel;

/// A further notifier is refused.
pub const MAX_NOTIFIERS: usize = 8;
/// How long a fault or a recovery must last before it is reported.
pub const NOTIFIER_DELAYS_MS: RangeInclusive<u64> = 3_000..=3_600_000;
pub const DEFAULT_NOTIFIER_DELAY_MS: u64 = 20_000;
/// The time between two heartbeats.
pub const NOTIFIER_HEARTBEATS_MS: RangeInclusive<u64> = 1_000..=7 * 86_400_000;
/// A longer URL is refused.
pub const MAX_WEBHOOK_URL_BYTES: usize = 2048;
/// A longer CA file is refused.
pub const MAX_WEBHOOK_CA_BYTES: usize = 16 << 10;

words! {
    /// Whether a notifier's messages arrive.
    NotifierState {
        Ok = "ok",
        Failing = "failing",
        /// It has not sent anything yet.
        Untested = "untested",
        /// There is no quorum.
        Unknown = "unknown",
    }
}

words! {
    /// The body of a webhook's requests.
    WebhookFormat {
        Json = "json",
        Slack = "slack",
        Ntfy = "ntfy",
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
        let is_valid = match host.strip_circumfix('[', ']') {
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
    /// The certificates, in PEM, that an HTTPS webhook trusts instead of the host's. The text is
    /// empty in a view that has left a member.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ca: Option<String>,
    /// The webhook sends only heartbeats, as GET requests.
    #[serde(default, skip_serializing_if = "is_default")]
    pub get: bool,
}

impl NotifierSpec {
    pub fn needed_level(&self) -> FeatureLevel {
        if self.ca.is_some() || self.get {
            FeatureLevel::FINDING_EVIDENCE
        } else {
            FeatureLevel::NOTIFIERS
        }
    }

    /// # Errors
    /// The first invalid setting.
    pub fn check(&self) -> Result<(), Refused> {
        check_name("notifier name", &self.name)?;
        let mut scheme = None;
        if let NotifierTarget::Webhook { url, .. } = &self.target {
            let parts = url
                .parse()
                .map_err(|why| BadMessage::new("the webhook's URL", why))?;
            scheme = Some(parts.0);
        }
        if self.get && (scheme.is_none() || self.heartbeat_ms.is_none()) {
            return Err(BadValue::NotifierGet.into());
        }
        if let Some(ca) = &self.ca {
            check_ca(ca, scheme).map_err(|why| BadMessage::new("the CA file", why))?;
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

fn check_ca(pem: &str, scheme: Option<&str>) -> Result<(), &'static str> {
    if scheme != Some("https") {
        return Err("needs a webhook whose URL begins with https://");
    }
    if pem.len() > MAX_WEBHOOK_CA_BYTES {
        return Err("is longer than 16 KiB; give only the receiver's CA");
    }
    let certificates = pem.matches("-----BEGIN CERTIFICATE-----").count();
    if certificates == 0
        || ["-----BEGIN ", "-----END "]
            .iter()
            .any(|line| pem.matches(line).count() != certificates)
    {
        return Err("must hold certificates in PEM, and no key");
    }
    Ok(())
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
    /// The receiver has accepted a message. It is recorded from feature level 6.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_delivered: bool,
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
            has_delivered: false,
        }
    }

    /// The form that may leave a member.
    #[must_use]
    pub fn without_secret(mut self) -> Self {
        if let NotifierTarget::Webhook { url, .. } = &mut self.spec.target {
            *url = WebhookUrl(url.origin());
        }
        if let Some(ca) = &mut self.spec.ca {
            ca.clear();
        }
        self
    }

    /// The description that lists give.
    pub fn listed(&self, status: &ClusterStatus) -> ListedNotifier {
        let view = &status.view;
        let (kind, target, format) = match &self.spec.target {
            NotifierTarget::Webhook { url, format } => ("webhook", url.origin(), *format),
            NotifierTarget::Command { member } => {
                let name = view
                    .member(*member)
                    .map_or("a removed member", |member| member.name.as_str());
                ("command", name.to_owned(), WebhookFormat::Json)
            }
        };
        let failure = self.problem(status);
        let state = if failure.is_some() {
            NotifierState::Failing
        } else if status.stale {
            NotifierState::Unknown
        } else if self.has_delivered || self.tests_done > 0 || !self.open.is_empty() {
            NotifierState::Ok
        } else {
            NotifierState::Untested
        };
        ListedNotifier {
            name: self.spec.name.clone(),
            kind,
            target,
            format,
            delay_ms: self.spec.delay_ms,
            heartbeat_ms: self.spec.heartbeat_ms,
            open: self.open.iter().map(|alert| alert.key.clone()).collect(),
            failure,
            state,
            has_ca: self.spec.ca.is_some(),
            get: self.spec.get,
        }
    }

    /// Why its messages do not arrive.
    pub fn problem(&self, status: &ClusterStatus) -> Option<String> {
        if let NotifierTarget::Command { member } = self.spec.target {
            let Some(member) = status.view.member(member) else {
                return Some("the member that ran its command was removed".into());
            };
            if !status.is_leader_new()
                && status.members.iter().any(|it| it.id == member.id && !it.up)
            {
                return Some(format!("{}, which runs its command, is down", member.name));
            }
        }
        self.failure.clone()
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
    pub state: NotifierState,
    pub has_ca: bool,
    pub get: bool,
}

/// An admin's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotifierRequest {
    Add(NotifierSpec),
    Remove {
        id: Uuid,
    },
    Test {
        id: Uuid,
    },
    /// It replaces a mute with the same key.
    Mute(Mute),
    Unmute {
        key: String,
    },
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
            ca: None,
            get: false,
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
            assert_eq!(WebhookUrl::new(url.into()).origin(), origin);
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

    #[test]
    fn a_ca_file_holds_only_certificates_and_needs_https() {
        let pem = |kind: &str| format!("-----BEGIN {kind}-----\nAA==\n-----END {kind}-----\n");
        let certificate = pem("CERTIFICATE");
        assert_eq!(check_ca(&certificate, Some("https")), Ok(()));
        assert!(check_ca(&certificate, Some("http")).is_err());
        for wrong in [
            String::new(),
            certificate.repeat(1000),
            certificate + &pem("PRIVATE KEY"),
        ] {
            assert!(check_ca(&wrong, Some("https")).is_err());
        }
    }
}
