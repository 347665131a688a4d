//! What happened in the cluster, and when.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::ReasonCode;
use crate::wall_clock;

/// A longer text in an event is truncated to this many bytes.
pub const MAX_EVENT_TEXT: usize = 400;
/// The request header in which a client names its user and host. Nothing verifies it.
pub const USER_HEADER: &str = "md99-user";

macro_rules! words {
    ($(#[$doc:meta])* $name:ident { $($(#[$note:meta])* $variant:ident = $word:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum $name {
            $($(#[$note])* #[serde(rename = $word)] $variant,)*
        }
        impl $name {
            /// The names of all values.
            pub const WORDS: &[&str] = &[$($word),*];
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(match self { $(Self::$variant => $word),* })
            }
        }
        impl FromStr for $name {
            type Err = String;
            fn from_str(word: &str) -> Result<Self, String> {
                match word {
                    $($word => Ok(Self::$variant),)*
                    _ => Err(format!("is not one of {}", Self::WORDS.join(", "))),
                }
            }
        }
    };
}
pub(super) use words;

words! {
    /// How much attention an event needs.
    Severity {
        Info = "info",
        /// Redundancy or availability has decreased.
        Warning = "warning",
        /// Data may be lost.
        Error = "error",
    }
}

words! {
    /// What an event is about.
    EventKind {
        Election = "election",
        /// A node or witness went down, returned, joined or was removed.
        Member = "member",
        Gateway = "gateway",
        /// A volume was opened, closed or taken over.
        Session = "session",
        /// A replica left or entered its in-sync set.
        Replica = "replica",
        /// A rebuild, a move, a scrub or a damaged block.
        Repair = "repair",
        Pool = "pool",
        /// A snapshot failed or was damaged, a schedule missed one, or a clone was flattened. Needs
        /// feature level 4.
        Snapshot = "snapshot",
        /// A job on a backup repository ended or is being retried. Needs feature level 4.
        Backup = "backup",
        /// An administrative command took effect.
        Command = "command",
    }
}

/// One entry of the list of events. It holds names, because it outlives the objects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterEvent {
    /// Rises by one with each recorded event. It is 0 until the event is recorded.
    pub seq: u64,
    /// The wall clock of the member that observed the event.
    pub unix_ms: u64,
    pub severity: Severity,
    pub kind: EventKind,
    pub volume: Option<String>,
    /// A node, a witness or a gateway.
    pub node: Option<String>,
    /// The identity that gave a command.
    pub caller: Option<String>,
    pub message: String,
    /// The cause of a problem. Recorded only from
    /// [`FeatureLevel::REASON_CODES`](crate::level::FeatureLevel).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<ReasonCode>,
}

impl ClusterEvent {
    /// An event without a time or an object.
    pub fn new(severity: Severity, kind: EventKind, message: impl AsRef<str>) -> Self {
        let message = event_text(message.as_ref());
        Self {
            seq: 0,
            unix_ms: 0,
            severity,
            kind,
            volume: None,
            node: None,
            caller: None,
            message,
            code: None,
        }
    }

    #[must_use]
    pub fn of_volume(self, name: &str) -> Self {
        Self {
            volume: Some(event_text(name)),
            ..self
        }
    }

    #[must_use]
    pub fn of_node(self, name: &str) -> Self {
        Self {
            node: Some(event_text(name)),
            ..self
        }
    }

    #[must_use]
    pub fn because(self, code: ReasonCode) -> Self {
        Self {
            code: Some(code),
            ..self
        }
    }

    /// Whether the event happened between these two times. A clock that was ahead does not make it
    /// recent.
    pub fn is_between(&self, since_unix_ms: u64, now_unix_ms: u64) -> bool {
        self.unix_ms >= since_unix_ms && wall_clock::age_ms(now_unix_ms, self.unix_ms).is_some()
    }

    /// Puts events in the order in which they happened. Some are recorded a few seconds late, so
    /// their times decide, except across a clock that was set back.
    pub fn sort(events: &mut [Self]) {
        events.sort_by_key(|event| event.seq);
        let runs = events.chunk_by_mut(|earlier, later| {
            wall_clock::age_ms(later.unix_ms, earlier.unix_ms).is_some()
        });
        for run in runs {
            run.sort_by_key(|event| event.unix_ms);
        }
    }

    /// Whether every text is as [`event_text`] leaves it.
    pub fn is_valid(&self) -> bool {
        let mut texts = [&self.volume, &self.node, &self.caller]
            .into_iter()
            .flatten()
            .chain([&self.message]);
        texts.all(|text| text.len() <= MAX_EVENT_TEXT && !text.contains(char::is_control))
    }
}

/// Makes a text fit an event: one line of at most [`MAX_EVENT_TEXT`] bytes that cannot control a
/// terminal.
pub fn event_text(text: &str) -> String {
    let fitting = text
        .char_indices()
        .take_while(|(at, c)| at + c.len_utf8() <= MAX_EVENT_TEXT);
    fitting
        .map(|(_, c)| if c.is_control() { '?' } else { c })
        .collect()
}

/// Asks for the newest `limit` events whose sequence number is above `after`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventQuery {
    pub after: u64,
    pub limit: u64,
}

/// The answer to an [`EventQuery`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct EventPage {
    /// In the order of their sequence numbers.
    pub events: Vec<ClusterEvent>,
    /// Not confirmed by a quorum, so newer events may exist.
    pub stale: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_cut_between_characters_and_loses_its_control_characters() {
        let event = ClusterEvent::new(
            Severity::Info,
            EventKind::Pool,
            format!("a\x1b\n{}", "é".repeat(999)),
        );
        assert!(event.is_valid() && event.message.starts_with("a??é"));
        assert_eq!(event.message.len(), MAX_EVENT_TEXT - 1);
    }

    #[test]
    fn events_from_a_clock_that_was_ahead_keep_their_place_and_are_not_recent() {
        const YEAR: u64 = 365 * 86_400_000;
        let event = |(seq, unix_ms)| ClusterEvent {
            seq,
            unix_ms,
            ..ClusterEvent::new(Severity::Info, EventKind::Pool, "")
        };
        let mut events = [(1, 1_000), (2, YEAR), (3, 9_000), (4, 6_000), (5, 9_500)].map(event);
        ClusterEvent::sort(&mut events);
        assert_eq!(events.each_ref().map(|event| event.seq), [1, 2, 4, 3, 5]);
        assert_eq!(
            events.map(|event| event.is_between(7_000, 10_000)),
            [false, false, false, true, true]
        );
    }
}
