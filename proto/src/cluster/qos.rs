//! A volume's limits on IOPS and bandwidth.

use serde::{Deserialize, Serialize};

/// A volume's limits on IOPS and bandwidth.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QosOptions {}

/// A change of [`QosOptions`]. The default changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QosChange {}
