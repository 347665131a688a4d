//! The snapshot format: a version byte followed by the whole state as ordered JSON. The version
//! byte is the cluster's feature level. Equal states encode to equal bytes, so comparing hashes
//! shows whether two voters agree.

use std::fmt::Display;

use proto_cluster::level::FeatureLevel;

use super::INSTALL_NEWER;

/// A snapshot that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BadSnapshot {
    /// The snapshot is empty or has an unsupported version.
    #[error("metadata snapshot needs feature level {}, but this program supports 1 to {}; {INSTALL_NEWER}", found.unwrap_or(0), FeatureLevel::SUPPORTED)]
    Version {
        /// The first byte, if any.
        found: Option<u8>,
    },
    /// The snapshot is not valid JSON for the state.
    #[error("cannot parse metadata snapshot: {0}; {INSTALL_NEWER}")]
    Parse(#[from] serde_json::Error),
    /// The snapshot breaks an invariant of the state machine.
    #[error("inconsistent metadata snapshot: {why}")]
    Senseless {
        /// The broken invariant.
        why: String,
    },
}

impl BadSnapshot {
    /// The snapshot breaks the invariant that `why` describes.
    pub(super) fn senseless(why: impl Display) -> Self {
        Self::Senseless {
            why: why.to_string(),
        }
    }

    /// Names the object that breaks the invariant.
    pub(super) fn within(self, object: impl Display) -> Self {
        match self {
            Self::Senseless { why } => Self::senseless(format!("{object}: {why}")),
            other => other,
        }
    }
}
