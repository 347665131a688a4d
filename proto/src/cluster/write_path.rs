//! How a volume's writes reach its replicas.

use serde::{Deserialize, Serialize};

/// How a volume's writes reach its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WritePathOptions {}

/// A change of [`WritePathOptions`]. The default changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WritePathChange {}
