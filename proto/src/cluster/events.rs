//! What happened in the cluster, and when.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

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
}

impl ClusterEvent {
    /// An event without a time or an object.
    pub fn new(severity: Severity, kind: EventKind, message: impl AsRef<str>) -> Self {
        let message = event_text(message.as_ref());
        Self { seq: 0, unix_ms: 0, severity, kind, volume: None, node: None, caller: None, message }
    }

    #[must_use]
    pub fn of_volume(self, name: &str) -> Self {
        Self { volume: Some(event_text(name)), ..self }
    }

    #[must_use]
    pub fn of_node(self, name: &str) -> Self {
        Self { node: Some(event_text(name)), ..self }
    }

    /// Whether every text is as [`event_text`] leaves it.
    pub fn is_valid(&self) -> bool {
        let mut texts = [&self.volume, &self.node, &self.caller].into_iter().flatten().chain([&self.message]);
        texts.all(|text| text.len() <= MAX_EVENT_TEXT && !text.contains(char::is_control))
    }
}

/// Makes a text fit an event: one line of at most [`MAX_EVENT_TEXT`] bytes that cannot control a terminal.
pub fn event_text(text: &str) -> String {
    let fitting = text.char_indices().take_while(|(at, c)| at + c.len_utf8() <= MAX_EVENT_TEXT);
    fitting.map(|(_, c)| if c.is_control() { '?' } else { c }).collect()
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
        let event = ClusterEvent::new(Severity::Info, EventKind::Pool, format!("a\x1b\n{}", "é".repeat(999)));
        assert!(event.is_valid() && event.message.starts_with("a??é"));
        assert_eq!(event.message.len(), MAX_EVENT_TEXT - 1);
    }
}
