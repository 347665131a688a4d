//! Rebuilds, replica moves and their settings.

use serde::{Deserialize, Serialize};

/// Rebuilds, replica moves and their settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealingView {}
