//! A volume's second gateway and its floating address.

use serde::{Deserialize, Serialize};

/// A volume's second gateway and its floating address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverOptions {}

/// A change of [`FailoverOptions`]. The default changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverChange {}
