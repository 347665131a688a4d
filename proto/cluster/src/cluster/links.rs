//! How a volume's owner uses its links to the nodes. Any value other than the default needs feature
//! level 4.

use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::is_default;

/// The silence after which a node counts as failed, unless the volume sets another time.
pub const DEFAULT_NODE_TIMEOUT_MS: u32 = 1_450;
/// The times that a volume may set. The longest is still shorter than a lease.
pub const NODE_TIMEOUTS_MS: RangeInclusive<u32> = 600..=4_000;

/// Which in-sync replicas serve reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReadFrom {
    /// One on the gateway's host, then one in its zone, until they are busy.
    #[default]
    Nearby,
    /// All alike.
    Any,
}

impl fmt::Display for ReadFrom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nearby => "nearby",
            Self::Any => "any",
        })
    }
}

/// How a volume's owner uses its links to the nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkOptions {
    #[serde(default, skip_serializing_if = "is_default")]
    pub read_from: ReadFrom,
    /// `None` stands for [`DEFAULT_NODE_TIMEOUT_MS`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub node_timeout_ms: Option<u32>,
}

/// A change of [`LinkOptions`]. The default changes nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkChange {
    #[serde(default, skip_serializing_if = "is_default")]
    pub read_from: Option<ReadFrom>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub node_timeout_ms: Option<u32>,
}

impl LinkOptions {
    /// The shortest silence after which a node counts as failed, in milliseconds.
    pub fn node_timeout(&self) -> u32 {
        self.node_timeout_ms.unwrap_or(DEFAULT_NODE_TIMEOUT_MS)
    }

    /// The options after `change`.
    #[must_use]
    pub fn changed(self, change: LinkChange) -> Self {
        let LinkChange {
            read_from,
            node_timeout_ms,
        } = change;
        Self {
            read_from: read_from.unwrap_or(self.read_from),
            node_timeout_ms: node_timeout_ms
                .or(self.node_timeout_ms)
                .filter(|ms| *ms != DEFAULT_NODE_TIMEOUT_MS),
        }
    }
}
