//! How a volume appears as a SCSI logical unit.

use serde::{Deserialize, Serialize};

/// How a volume appears as a SCSI logical unit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScsiOptions {}

/// A change of [`ScsiOptions`]. The default changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScsiChange {}
