//! The TLS mode, certificates and join tokens.

use serde::{Deserialize, Serialize};

/// The TLS mode, certificates and join tokens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecurityView {}
